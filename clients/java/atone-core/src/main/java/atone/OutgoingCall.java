package atone;

import java.net.ConnectException;
import java.net.URI;
import java.net.UnknownHostException;
import java.net.http.HttpConnectTimeoutException;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.function.Predicate;

/**
 * A call to another service within a global transaction. Until it is answered, it prevents the
 * commit, because that service may have done half of its work.
 */
public final class OutgoingCall {
  private static final Set<String> SAFE_METHODS = Set.of("GET", "HEAD", "OPTIONS");

  /** A load balancer answers so for a service that did not. */
  private static final Set<Integer> NO_ANSWER = Set.of(502, 504);

  final String host;
  private final Scope scope;
  private final String request;

  /** Earlier attempts of the same request that got no answer. */
  private final List<OutgoingCall> repeats;

  private volatile boolean hasFailed;

  private OutgoingCall(Scope scope, String host, String request, boolean onlyReads) {
    this.scope = scope;
    this.host = host;
    this.request = host + " " + request;
    repeats =
        scope.unanswered.stream()
            .filter(call -> call.hasFailed && call.request.equals(this.request))
            .toList();
    scope.writes.incrementAndGet();
    if (!onlyReads) {
      scope.unanswered.add(this);
    }
  }

  /** Empty outside a global transaction. Calls with the same host and request repeat each other. */
  public static Optional<OutgoingCall> begin(String host, String request, boolean onlyReads) {
    return Optional.ofNullable(Scope.current())
        .map(scope -> new OutgoingCall(scope, host, request, onlyReads));
  }

  /** The same for HTTP. It is also empty if the host is not listed. */
  public static Optional<OutgoingCall> begin(Hosts hosts, String method, URI url) {
    if (!Atone.isActive() || !hosts.contains(url)) {
      return Optional.empty();
    }
    String authority = url.getRawAuthority();
    String host = authority.substring(authority.lastIndexOf('@') + 1);
    return begin(host, method + " " + url, SAFE_METHODS.contains(method));
  }

  /** What the call must carry in {@link Atone#XID_HEADER}. */
  public String xid() {
    return scope.xid;
  }

  /**
   * Records an HTTP response.
   *
   * @throws AtoneException in strict mode, if the service has not joined
   */
  public void answered(int status, Predicate<String> hasHeader) {
    if (NO_ANSWER.contains(status) && !hasHeader.test(Atone.JOINED_HEADER)) {
      hasFailed = true;
    } else {
      answered(status < 400, hasHeader);
    }
  }

  /**
   * Records a reply over any transport.
   *
   * @throws AtoneException in strict mode, if the service has not joined
   */
  public void answered(boolean isSuccess, Predicate<String> hasHeader) {
    if (hasHeader.test(Atone.CONFLICT_HEADER)) {
      scope.hasConflict = true;
    }
    scope.unanswered.remove(this);
    // An error may come from a load balancer, or from a handler outside the participant.
    if (!isSuccess) {
      return;
    }
    repeats.forEach(scope.unanswered::remove);
    if (!hasHeader.test(Atone.JOINED_HEADER)) {
      Coverage.notCovered(
          scope,
          host + " did not confirm that it joined the global transaction; make it a participant");
    }
  }

  /** Records that the call got no answer. The error may be null. */
  public void failed(Throwable error) {
    hasFailed = true;
    for (Throwable cause = error; cause != null; cause = cause.getCause()) {
      // Without a connection, the service has done nothing.
      if (cause instanceof ConnectException
          || cause instanceof UnknownHostException
          || cause instanceof HttpConnectTimeoutException) {
        scope.unanswered.remove(this);
      }
    }
  }
}
