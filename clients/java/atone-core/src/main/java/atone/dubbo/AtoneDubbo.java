package atone.dubbo;

import atone.Atone;
import atone.Hosts;
import atone.OutgoingCall;
import atone.Participant;
import java.net.URI;
import java.util.List;
import java.util.Locale;
import org.apache.dubbo.common.constants.CommonConstants;
import org.apache.dubbo.common.extension.Activate;
import org.apache.dubbo.rpc.Filter;
import org.apache.dubbo.rpc.Invocation;
import org.apache.dubbo.rpc.Invoker;
import org.apache.dubbo.rpc.Result;

/** Carries global transactions over Dubbo, which finds the two filters by itself. */
public final class AtoneDubbo {
  /** Dubbo's Triple protocol has only lowercase keys. */
  private static final String XID = key(Atone.XID_HEADER);

  private static volatile Hosts forwardTo = new Hosts(List.of());
  private static volatile Atone participant;

  private AtoneDubbo() {}

  /**
   * The Spring Boot starter calls this.
   *
   * @param forwardTo the interfaces, or the providers' hosts, that get the xid
   * @param participant null unless providers join their callers' transactions
   */
  public static void configure(Hosts forwardTo, Atone participant) {
    AtoneDubbo.forwardTo = forwardTo;
    AtoneDubbo.participant = participant;
  }

  private static String key(String header) {
    return header.toLowerCase(Locale.ROOT);
  }

  /** Adds the xid to a call. */
  @Activate(group = CommonConstants.CONSUMER)
  public static final class Consumer implements Filter {
    @Override
    public Result invoke(Invoker<?> invoker, Invocation invocation) {
      // Dubbo may pass the attachments of an incoming call on.
      invocation.getObjectAttachments().remove(XID);
      String service = invoker.getUrl().getServiceInterface();
      boolean isListed =
          Atone.isActive()
              && (isListed(service.replace('$', '.')) || isListed(invoker.getUrl().getAddress()));
      var call =
          isListed
              ? OutgoingCall.begin(service, invocation.getMethodName(), false).orElse(null)
              : null;
      if (call == null) {
        return invoker.invoke(invocation);
      }
      invocation.setObjectAttachment(XID, call.xid());
      Result sent;
      try {
        sent = invoker.invoke(invocation);
      } catch (RuntimeException error) {
        call.failed(error);
        throw error;
      }
      return sent.whenCompleteWithContext(
          (result, error) -> {
            if (error != null) {
              call.failed(error);
            } else if (result.hasException()
                && result.getObjectAttachment(key(Atone.JOINED_HEADER)) == null) {
              // Triple reports a timeout as the result.
              call.failed(result.getException());
            } else {
              call.answered(
                  !result.hasException(), name -> result.getObjectAttachment(key(name)) != null);
            }
          });
    }

    private static boolean isListed(String name) {
      return forwardTo.contains(URI.create("dubbo://" + name));
    }
  }

  /** Runs a provider's method in its caller's transaction. */
  @Activate(group = CommonConstants.PROVIDER)
  public static final class Provider implements Filter {
    @Override
    public Result invoke(Invoker<?> invoker, Invocation invocation) {
      String xid = invocation.getAttachment(XID);
      Atone atone = participant;
      if (xid == null || atone == null) {
        return invoker.invoke(invocation);
      }
      Participant joined = atone.join(xid);
      Result started;
      try (var entered = joined.enter()) {
        started = invoker.invoke(invocation);
      } catch (RuntimeException | Error error) {
        joined.fail();
        joined.close();
        throw error;
      }
      return started.whenCompleteWithContext(
          (result, error) -> {
            if (error != null || result.hasException()) {
              joined.fail();
            }
            joined.close();
            if (result != null) {
              result.setObjectAttachment(key(Atone.JOINED_HEADER), "true");
            }
            if (result != null && joined.hasConflict()) {
              result.setObjectAttachment(key(Atone.CONFLICT_HEADER), "true");
            }
          });
    }
  }
}
