package atone;

/**
 * A request that takes part in its caller's global transaction. If it fails after it has written,
 * it rolls that transaction back, so that the caller's fallback cannot commit half of it.
 */
public final class Participant implements AutoCloseable {
  private final Control control;
  private final Scope scope;
  private boolean hasFailed;

  Participant(Control control, Scope scope) {
    this.control = control;
    this.scope = scope;
    scope.askForOutcome.set(() -> control.askForOutcome(scope));
  }

  /** Runs this thread in the transaction until the result is closed. */
  public Atone.Entered enter() {
    return Scope.enter(scope);
  }

  /**
   * Like {@link #enter}, for what follows the handler, such as an access log. After a rollback,
   * that runs outside the transaction.
   */
  public Atone.Entered enterAfterHandler() {
    beforeResponse();
    return Scope.enter(scope.isRolledBack ? null : scope);
  }

  /** Records an exception or a 5xx status. */
  public synchronized void fail() {
    hasFailed = true;
  }

  /** Whether the response should have the header {@link Atone#CONFLICT_HEADER}. */
  public boolean hasConflict() {
    return scope.hasConflict;
  }

  /** Rolls back if that is due. Call it before any part of the response is sent. */
  public synchronized void beforeResponse() {
    if (!scope.isRolledBack && (hasFailed && scope.writes.get() > 0 || scope.obstacle() != null)) {
      scope.isRolledBack = true;
      control.rollback(scope.xid);
    }
  }

  /** Ends the request. Work that outlives it is not part of the transaction. */
  @Override
  public void close() {
    scope.hasEnded = true;
    beforeResponse();
  }
}
