package atone;

import java.time.Duration;
import java.util.Optional;
import java.util.function.Consumer;
import java.util.function.Predicate;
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

  /** The response header by which a participant confirms that it has joined. */
  public static final String JOINED_HEADER = "Atone-Joined";

  /** The response header by which a participant marks a request that may write and had no xid. */
  public static final String UNJOINED_HEADER = "Atone-Unjoined";

  private final Control control;
  private final Ownership ownership;
  private final Admission admission;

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
    this(decisions, Integer.MAX_VALUE);
  }

  /**
   * @param maxConcurrency the most global transactions that run at once. Keep it below the smallest
   *     pool that they use.
   */
  public Atone(Supplier<DataSource> decisions, int maxConcurrency) {
    if (maxConcurrency < 1) {
      throw new IllegalArgumentException("max-concurrency must be at least 1");
    }
    control = new Control(decisions);
    ownership = new Ownership(decisions);
    admission = new Admission(control, ownership, maxConcurrency);
  }

  /**
   * Chooses whether Atone rolls back the open transactions of this process when it ends. It is on
   * by default, and takes one further connection.
   */
  public void setOwnership(boolean isOn) {
    ownership.isOn = isOn;
  }

  /**
   * Names the source of the owner's connection, such as the driver's own DataSource. It is needed
   * if decisions use a pool other than HikariCP. Call it before the first transaction.
   */
  public void setOwnerSource(DataSource unpooled) {
    ownership.dedicated = unpooled;
  }

  /**
   * Applies this package's rules to the transactions that Seata's client begins in this process,
   * until the result is closed. It does nothing without that client. The starter calls it.
   *
   * @throws IllegalStateException as {@link #checkSeataDataSources} does
   */
  public Entered superviseSeata() {
    checkSeataDataSources();
    return SeataTransactions.install(control, admission);
  }

  /**
   * Checks each DataSourceProxy that Seata's client has so far, in AT and XA mode. The starter
   * calls it.
   *
   * @throws IllegalStateException if one leads to Atone's proxy
   */
  public static void checkSeataDataSources() {
    SeataDataSources.check();
  }

  /**
   * In strict mode, which is the default, work that may not be covered makes its transaction fail.
   * Otherwise it gives one warning.
   */
  public static void setStrict(boolean isStrict) {
    Coverage.isStrict = isStrict;
  }

  /**
   * Names a function that finds the thread's sessions of an ORM when a block begins a transaction.
   * The starter calls it for JPA.
   */
  public static void setOrmSessions(Supplier<OrmSessions> ofThread) {
    Block.ormSessions = ofThread;
  }

  /** Like the longer form, with a timeout of 60 s and no retries. */
  public <T, E extends Throwable> T transaction(String name, Work<T, E> work) throws E {
    return transaction(name, Duration.ofSeconds(60), 0, work);
  }

  /**
   * Runs the work in the current global transaction, or else in a new one. That commits on return,
   * and rolls back on any exception. If the work returns a future, the block waits for it. A
   * publisher is refused.
   *
   * @param retries how often a new transaction runs again after a deadlock, a lock timeout, or a
   *     read of a change that was then rolled back
   * @throws AtoneException if it cannot begin or commit
   */
  public <T, E extends Throwable> T transaction(
      String name, Duration timeout, int retries, Work<T, E> work) throws E {
    return transaction(name, timeout, retries, error -> true, work);
  }

  /**
   * Like the shorter form.
   *
   * @param rollsBack whether an exception calls for a rollback. Any other is thrown after the
   *     commit.
   */
  public <T, E extends Throwable> T transaction(
      String name, Duration timeout, int retries, Predicate<Throwable> rollsBack, Work<T, E> work)
      throws E {
    if (retries < 0) {
      throw new IllegalArgumentException("retries must not be negative");
    }
    Block<T, E> block = new Block<>(work, timeout, rollsBack);
    Scope current = Scope.current();
    if (current == null) {
      return block.run(control, admission, name, retries);
    } else if (!current.isUnmanaged) {
      return block.runNested(current);
    }
    try (Participant participant = join(current.xid);
        Entered entered = participant.enter()) {
      return block.runNested(Scope.current());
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

  /**
   * Runs the work in the transaction of an xid that has come over any transport. If it throws after
   * it has written, that transaction is rolled back.
   */
  public <T, E extends Throwable> T join(String xid, Work<T, E> work) throws E {
    try (Participant participant = join(xid);
        Entered entered = participant.enter()) {
      try {
        return work.run();
      } catch (Throwable error) {
        participant.fail();
        throw error;
      }
    }
  }

  /** The xid of this thread's global transaction. Whoever knows it can decide the transaction. */
  public static Optional<String> current() {
    return Optional.ofNullable(Scope.current()).map(scope -> scope.xid);
  }

  /**
   * Returns a way to run an action once the current transaction is decided, by whichever service.
   * The action learns whether it has committed. It is lost if the process dies first. Empty outside
   * a transaction.
   */
  public static Optional<Consumer<Consumer<Boolean>>> afterDecision() {
    Scope scope = Scope.current();
    if (scope == null || scope.isUnmanaged && scope.askForOutcome.get() == null) {
      return Optional.empty();
    }
    return Optional.of(
        action -> {
          scope.outcome.add(action);
          Optional.ofNullable(scope.askForOutcome.getAndSet(null)).ifPresent(Runnable::run);
        });
  }

  /**
   * Captures the current transaction. Each call of the result runs a thread in it, until that is
   * closed.
   */
  public static Supplier<Entered> capture() {
    return Scope.capture();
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
    Optional<Scope> scope = Optional.ofNullable(Scope.current());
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
    try (Entered outside = Scope.enter(null)) {
      return work.run();
    }
  }

  /** Makes a task run in the current transaction on any thread, as long as this block lasts. */
  public static Runnable carry(Runnable task) {
    Supplier<Entered> captured = Scope.capture();
    return () -> {
      try (Entered entered = captured.get()) {
        task.run();
      }
    };
  }
}
