package atone;

import java.net.ConnectException;
import java.net.URI;
import java.net.UnknownHostException;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.function.Predicate;
import java.util.function.Supplier;
import java.util.stream.Collectors;

/**
 * A call to another service within a global transaction. Until it is answered, it prevents the
 * commit, because that service may have done half of its work.
 */
public final class OutgoingCall {
  private static final List<String> SAFE_METHODS = Arrays.asList("GET", "HEAD", "OPTIONS");

  /** The request header by which a caller marks several requests as one operation. */
  public static final String IDEMPOTENCY_HEADER = "Idempotency-Key";

  final String host;
  private final Scope scope;
  private final String request;

  /** Earlier calls with the same request that got no answer. Their content may differ. */
  private final List<OutgoingCall> repeats;

  private volatile boolean hasFailed;
  private volatile Supplier<String> content = () -> "";

  /** The content at the time of the failure, or null if it is unknown. */
  private volatile String failedContent;

  private OutgoingCall(Scope scope, String host, String request, boolean onlyReads) {
    this.scope = scope;
    this.host = host;
    this.request = host + " " + request;
    repeats =
        scope.unanswered.stream()
            .filter(call -> call.hasFailed && call.request.equals(this.request))
            .collect(Collectors.toList());
    scope.writes.incrementAndGet();
    if (!onlyReads) {
      scope.unanswered.add(this);
    }
    if (scope.isUnmanaged) {
      Coverage.warnOnce(
          "only Seata's client has joined this request, so a call without an answer"
              + " cannot prevent the commit; set atone.participant");
    }
  }

  /**
   * Empty outside a global transaction. Calls with the same host and request repeat each other,
   * unless {@link #setContent} tells them apart.
   */
  public static Optional<OutgoingCall> begin(String host, String request, boolean onlyReads) {
    return Optional.ofNullable(Scope.current())
        .map(scope -> new OutgoingCall(scope, host, request, onlyReads));
  }

  /** The same for HTTP. It is also empty if the host is not listed. */
  public static Optional<OutgoingCall> begin(Hosts hosts, String method, URI url) {
    return begin(hosts, method, url, false);
  }

  /**
   * The same for a client that may know its hosts to be service names.
   *
   * @throws AtoneException as {@link Hosts#admitsService} does
   */
  public static Optional<OutgoingCall> begin(
      Hosts hosts, String method, URI url, boolean isByName) {
    if (!Atone.isActive()) {
      return Optional.empty();
    }
    boolean onlyReads = onlyReads(method);
    boolean getsXid = isByName ? hosts.admitsService(url, !onlyReads) : hosts.contains(url);
    return getsXid ? begin(Hosts.addressOf(url), method + " " + url, onlyReads) : Optional.empty();
  }

  /** Whether HTTP defines a request with this method to write nothing. */
  public static boolean onlyReads(String method) {
    return SAFE_METHODS.contains(method);
  }

  /**
   * Says what a repeat must have in common with this call: its key, or else its body.
   *
   * @param idempotencyKey may be null
   * @param body is read only after a failure. If it gives null, no call repeats this one.
   */
  public void setContent(String idempotencyKey, Supplier<byte[]> body) {
    content = () -> idempotencyKey != null ? "key " + idempotencyKey : comparable(body.get());
  }

  /** A multipart body starts and ends with its boundary, which is random and so is removed. */
  private static String comparable(byte[] body) {
    if (body == null) {
      return null;
    }
    String text = new String(body, StandardCharsets.ISO_8859_1);
    String boundary = text.substring(0, Math.max(text.indexOf("\r\n"), 0));
    boolean isMultipart = boundary.startsWith("--") && text.trim().endsWith(boundary + "--");
    return "body " + (isMultipart ? text.replace(boundary, "--") : text);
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
    // A load balancer answers so for a service that did not.
    if (status >= 500 && !hasHeader.test(Atone.JOINED_HEADER)) {
      failed(null);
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
    String own = repeats.isEmpty() ? null : content.get();
    for (OutgoingCall earlier : repeats) {
      if (own != null && own.equals(earlier.failedContent)) {
        scope.unanswered.remove(earlier);
      }
    }
    if (!hasHeader.test(Atone.JOINED_HEADER)) {
      Coverage.notCovered(
          scope,
          host
              + " did not confirm that it joined the global transaction; make it a participant, or"
              + " stop forwarding the xid to it with atone.forward-to or atone.excluded-services");
    }
  }

  /** Records that the request has not left this process, as when its service has no instance. */
  public void notSent() {
    scope.unanswered.remove(this);
  }

  /** Records that the call got no answer. The error may be null. */
  public void failed(Throwable error) {
    failedContent = content.get();
    hasFailed = true;
    for (Throwable cause = error; cause != null; cause = cause.getCause()) {
      // Without a connection, the service has done nothing.
      if (cause instanceof ConnectException
          || cause instanceof UnknownHostException
          || cause.getClass().getName().equals("java.net.http.HttpConnectTimeoutException")) {
        scope.unanswered.remove(this);
      }
    }
  }
}
