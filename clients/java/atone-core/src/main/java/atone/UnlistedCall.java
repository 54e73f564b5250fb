package atone;

import java.net.URI;
import java.util.Optional;
import java.util.function.Predicate;

/**
 * An HTTP call that a global transaction makes without its xid. A third party may be called so, but
 * a participant's writes would survive a rollback.
 */
public final class UnlistedCall {
  private final Scope scope;
  private final String host;

  private UnlistedCall(Scope scope, String host) {
    this.scope = scope;
    this.host = host;
  }

  /** Empty outside a global transaction, and for a service that is excluded on purpose. */
  public static Optional<UnlistedCall> begin(Hosts hosts, URI url) {
    Scope scope = Scope.current();
    if (scope == null || hosts.excludes(url)) {
      return Optional.empty();
    }
    return Optional.of(new UnlistedCall(scope, Hosts.addressOf(url)));
  }

  /**
   * Records the response.
   *
   * @throws AtoneException in strict mode, if it is a participant's and the request may have
   *     written
   */
  public void answered(Predicate<String> hasHeader) {
    if (hasHeader.test(Atone.UNJOINED_HEADER)) {
      Coverage.notCovered(
          scope,
          host
              + " is a participant, but was called without the xid, so a rollback would not undo"
              + " its writes; add it to atone.forward-to, or call it within Atone.detached");
    }
  }
}
