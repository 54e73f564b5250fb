package atone.dubbo;

import atone.Atone;
import atone.Hosts;
import atone.OutgoingCall;
import atone.Participant;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.ObjectOutputStream;
import java.net.URI;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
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

  private static final List<String> XID_KEYS =
      Arrays.asList(XID, Atone.SEATA_HEADER, key(Atone.SEATA_HEADER));

  /** Both filters enclose those of Seata, whose order is 0 or 100. */
  private static final int ORDER = -100;

  private static volatile Hosts forwardTo = new Hosts(Collections.emptyList());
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
  @Activate(group = CommonConstants.CONSUMER, order = ORDER)
  public static final class Consumer implements Filter {
    @Override
    public Result invoke(Invoker<?> invoker, Invocation invocation) {
      // Dubbo may pass the attachments of an incoming call on.
      invocation.getObjectAttachments().keySet().removeAll(XID_KEYS);
      String service = invoker.getUrl().getServiceInterface();
      OutgoingCall call =
          Atone.isActive() && getsXid(service, invoker.getUrl().getAddress())
              ? OutgoingCall.begin(service, invocation.getMethodName(), false).orElse(null)
              : null;
      if (call == null) {
        return invoker.invoke(invocation);
      }
      invocation.setObjectAttachment(XID, call.xid());
      invocation.setObjectAttachment(Atone.SEATA_HEADER, call.xid());
      call.setContent(
          invocation.getAttachment(key(OutgoingCall.IDEMPOTENCY_HEADER)),
          () -> serialize(invocation.getArguments()));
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

    private static boolean getsXid(String service, String address) {
      // Dubbo makes calls of its own, as for a provider's metadata.
      if (service.startsWith("org.apache.dubbo.metadata.")) {
        return false;
      }
      return address != null && forwardTo.contains(URI.create("dubbo://" + address))
          || forwardTo.admitsService(URI.create("dubbo://" + service.replace('$', '.')), true);
    }

    /** Returns null if that is not possible, so that no call counts as a repeat. */
    private static byte[] serialize(Object[] arguments) {
      ByteArrayOutputStream bytes = new ByteArrayOutputStream();
      try (ObjectOutputStream stream = new ObjectOutputStream(bytes)) {
        stream.writeObject(arguments);
      } catch (IOException notSerializable) {
        return null;
      }
      return bytes.toByteArray();
    }
  }

  /** Runs a provider's method in its caller's transaction. */
  @Activate(group = CommonConstants.PROVIDER, order = ORDER)
  public static final class Provider implements Filter {
    @Override
    public Result invoke(Invoker<?> invoker, Invocation invocation) {
      String xid =
          XID_KEYS.stream()
              .map(invocation::getAttachment)
              .filter(Objects::nonNull)
              .findFirst()
              .orElse(null);
      Atone atone = participant;
      if (xid == null || atone == null) {
        return invoker.invoke(invocation);
      }
      Participant joined = atone.join(xid);
      Result started;
      try (Atone.Entered entered = joined.enter()) {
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
