package atone;

import java.sql.SQLException;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;
import java.util.regex.Pattern;

/**
 * This service's part in a global transaction. Threads that carry it share it until it ends. After
 * a rollback they stay in it, so that the proxy refuses their writes.
 *
 * <p>Seata's client has its own xid for each thread. Entering a scope sets that too. If Seata
 * changes it afterwards, as for {@code REQUIRES_NEW}, then Seata's xid decides.
 */
final class Scope {
  private static final Pattern XID = Pattern.compile("[0-7][0-9A-HJKMNP-TV-Za-hjkmnp-tv-z]{25}");
  private static final List<String> CONFLICTS = Arrays.asList("40001", "40P01", "55P03");
  private static final int MYSQL_LOCK_TIMEOUT = 1205;
  private static final String STILL_OPEN =
      "a local transaction is still open at the end of the block, and the commit would wait for it;"
          + " begin it inside the block";

  private static final ThreadLocal<Frame> CURRENT = new ThreadLocal<>();

  /** What a thread has entered last. Both fields may be null. */
  private static final class Frame {
    final Scope scope;

    /** Seata's xid at the time of entering. */
    final String seataXid = SeataContext.xid();

    Frame(Scope scope) {
      this.scope = scope;
    }
  }

  final String xid;

  /** Null unless this service decides the transaction. */
  final Queue<Runnable> onCommit;

  /** The writes and calls that may have taken effect. A local rollback takes its own back. */
  final AtomicInteger writes = new AtomicInteger();

  /** A statement met a deadlock or a lock timeout, here or in a service that was called. */
  volatile boolean hasConflict;

  /** What prevents the commit, such as the exception of a nested block that had written. */
  volatile Throwable failure;

  /** The calls that have no answer. */
  final Set<OutgoingCall> unanswered = ConcurrentHashMap.newKeySet();

  /** The connections whose open local transaction has written, each with its thread. */
  final Map<ConnectionHandler, Thread> openWriters = new ConcurrentHashMap<>();

  /** A participant learns it by {@link #askForOutcome}. */
  final Outcome outcome = new Outcome();

  /** Null unless the transaction's outcome must be asked for, and nobody has done so yet. */
  final AtomicReference<Runnable> askForOutcome = new AtomicReference<>();

  /** Only Seata's client has joined the transaction, so nobody looks at this scope's end. */
  volatile boolean isUnmanaged;

  /** Seata's client has begun the transaction, and the annotated method has not started yet. */
  final AtomicBoolean awaitsOutermostBlock = new AtomicBoolean();

  volatile boolean hasEnded;
  volatile boolean isRolledBack;
  volatile boolean isCommitted;

  Scope(String xid, Queue<Runnable> onCommit) {
    if (!XID.matcher(xid).matches()) {
      throw new IllegalArgumentException("the xid is malformed: it must be one that Atone issued");
    }
    this.xid = xid;
    this.onCommit = onCommit;
  }

  /** The scope of this thread's statements, or null. */
  static Scope current() {
    Frame frame = CURRENT.get();
    String seataXid = SeataContext.xid();
    if (frame != null && Objects.equals(frame.seataXid, seataXid)) {
      return ifLive(frame.scope);
    }
    return seataXid == null ? null : ifLive(SeataTransactions.scopeOf(seataXid));
  }

  private static Scope ifLive(Scope scope) {
    return scope != null && (!scope.hasEnded || scope.isRolledBack) ? scope : null;
  }

  /** Runs this thread in a scope, or with null outside all, until the result is closed. */
  static Atone.Entered enter(Scope scope) {
    return enter(scope, SeataContext.branchType());
  }

  /** Captures this thread's scope for other threads. What a TCC try starts belongs to the try. */
  static Supplier<Atone.Entered> capture() {
    Scope scope = current();
    Object branchType = SeataContext.branchType();
    return () -> enter(scope, branchType);
  }

  private static Atone.Entered enter(Scope scope, Object branchType) {
    String xidBefore = SeataContext.xid();
    Object branchTypeBefore = SeataContext.branchType();
    SeataContext.set(ifLive(scope) == null ? null : scope.xid);
    SeataContext.setBranchType(branchType);
    Atone.Entered entered = push(scope);
    return () -> {
      entered.close();
      SeataContext.set(xidBefore);
      SeataContext.setBranchType(branchTypeBefore);
    };
  }

  /** Hides the scope from this package's own wrappers. Seata's client keeps its xid. */
  static Atone.Entered hide() {
    return push(null);
  }

  private static Atone.Entered push(Scope scope) {
    Frame before = CURRENT.get();
    CURRENT.set(new Frame(scope));
    return before == null ? CURRENT::remove : () -> CURRENT.set(before);
  }

  /** Why this thread must not commit the transaction, or null. */
  Throwable obstacleToOwnCommit() {
    Throwable obstacle = obstacle();
    if (obstacle == null && openWriters.containsValue(Thread.currentThread())) {
      return new AtoneException(STILL_OPEN, null);
    }
    return obstacle;
  }

  /** Why the transaction must not commit, or null. */
  Throwable obstacle() {
    if (failure != null) {
      return failure;
    }
    return unanswered.stream()
        .findAny()
        .map(
            call ->
                new AtoneException(
                    "a call to " + call.host + " got no answer, so half of its work may be done",
                    null))
        .orElse(null);
  }

  void observe(SQLException error) {
    if (CONFLICTS.contains(String.valueOf(error.getSQLState()))
        || error.getErrorCode() == MYSQL_LOCK_TIMEOUT) {
      hasConflict = true;
    }
  }
}
