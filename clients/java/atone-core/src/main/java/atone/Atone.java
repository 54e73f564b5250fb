package atone;

import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Supplier;
import javax.sql.DataSource;

/** Runs code in global transactions. Its statements must use an {@link AtoneDataSource}. */
public final class Atone {
  /** The request header with the xid. */
  public static final String XID_HEADER = "Atone-Xid";

  /** The same header in Seata's spelling. */
  public static final String SEATA_HEADER = "TX_XID";

  /** The response header by which a participant reports a deadlock or a lock timeout. */
  public static final String CONFLICT_HEADER = "Atone-Conflict";

  private static final long MAX_BACKOFF_MS = 100;

  private final Control control;

  /** Code with a result. */
  @FunctionalInterface
  public interface Work<T, E extends Throwable> {
    T run() throws E;
  }

  /** Restores the thread's previous transaction when it is closed. */
  public interface Entered extends AutoCloseable {
    @Override
    void close();
  }

  /**
   * @param decisions leads to the proxy, and serves to begin, commit and roll back. Use a pool of
   *     its own: sessions that wait for a transaction's locks may hold all of the application's.
   */
  public Atone(Supplier<DataSource> decisions) {
    control = new Control(decisions);
  }

  /** Like the longer form, with a timeout of 60 s and no retries. */
  public <T, E extends Throwable> T transaction(String name, Work<T, E> work) throws E {
    return transaction(name, Duration.ofSeconds(60), 0, work);
  }

  /**
   * Runs the work in the current global transaction, or else in a new one. That commits on return,
   * and rolls back on any exception.
   *
   * @param retries how often a new transaction runs again after a deadlock, a lock timeout, or a
   *     read of a change that was then rolled back
   * @throws AtoneException if it cannot begin or commit
   */
  public <T, E extends Throwable> T transaction(
      String name, Duration timeout, int retries, Work<T, E> work) throws E {
    if (retries < 0) {
      throw new IllegalArgumentException("retries must not be negative");
    }
    Scope current = Scope.current();
    if (current != null && Scope.isLeftToSeata()) {
      try (var participant = new Participant(control, current);
          var entered = participant.enter()) {
        return nested(current, work);
      }
    } else if (current != null) {
      return nested(current, work);
    }
    for (int attempt = 0; ; attempt++) {
      var scope = new Scope(control.create(name, timeout), new ConcurrentLinkedQueue<>());
      T result;
      try {
        result = runAndCommit(scope, work);
      } catch (Throwable error) {
        boolean isUnknown =
            error instanceof AtoneException.OutcomeUnknown unknown
                && unknown.xid().equals(scope.xid);
        if (isUnknown || !control.rollback(scope.xid) || !scope.hasConflict || attempt == retries) {
          throw error;
        }
        Control.pause(ThreadLocalRandom.current().nextLong(MAX_BACKOFF_MS * (attempt + 1)));
        continue;
      }
      scope.onCommit.forEach(Runnable::run);
      return result;
    }
  }

  private <T, E extends Throwable> T runAndCommit(Scope scope, Work<T, E> work) throws E {
    T result;
    try (var entered = Scope.enter(scope)) {
      result = work.run();
    } finally {
      scope.hasEnded = true;
    }
    if (scope.nestedFailure != null) {
      throw new AtoneException.RolledBack(scope.nestedFailure);
    }
    control.commit(scope);
    return result;
  }

  private static <T, E extends Throwable> T nested(Scope scope, Work<T, E> work) throws E {
    int before = scope.writes.get();
    try {
      return work.run();
    } catch (Throwable error) {
      if (scope.writes.get() > before) {
        scope.nestedFailure = error;
      }
      throw error;
    }
  }

  /**
   * Joins the transaction of a request's header. Only callers that you trust may send one.
   *
   * @throws IllegalArgumentException if the xid is malformed
   */
  public Participant join(String xid) {
    return new Participant(control, new Scope(xid, null));
  }

  /** Whether this thread is in a global transaction. */
  public static boolean isActive() {
    return Scope.current() != null;
  }

  /**
   * The xid, for a call to another service. That service may write, so a later failure here rolls
   * back. Whoever knows the xid can decide the transaction.
   */
  public static Optional<String> forward() {
    var scope = Optional.ofNullable(Scope.current());
    scope.ifPresent(current -> current.writes.incrementAndGet());
    return scope.map(current -> current.xid);
  }

  /** Records that a response had the header {@link #CONFLICT_HEADER}. */
  public static void reportConflict() {
    Optional.ofNullable(Scope.current()).ifPresent(scope -> scope.hasConflict = true);
  }

  /** Runs the action after the global commit, or at once outside a transaction. */
  public static void onCommit(Runnable action) {
    Scope scope = Scope.current();
    if (scope == null) {
      action.run();
    } else if (scope.onCommit == null) {
      throw new IllegalStateException(
          "onCommit works only in the service that began the transaction; use atone_publish");
    } else {
      scope.onCommit.add(action);
    }
  }

  /** Runs the work outside the global transaction. It needs a local transaction of its own. */
  public static <T, E extends Throwable> T detached(Work<T, E> work) throws E {
    try (var outside = Scope.enter(null)) {
      return work.run();
    }
  }

  /** Makes a task run in the current transaction on any thread, as long as this block lasts. */
  public static Runnable carry(Runnable task) {
    Scope scope = Scope.current();
    return () -> {
      try (var entered = Scope.enter(scope)) {
        task.run();
      }
    };
  }
}
