package atone;

import java.lang.reflect.Method;
import java.sql.SQLException;
import java.util.Map;
import java.util.Optional;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import java.util.regex.Pattern;

/**
 * This service's part in a global transaction. Threads that carry it share it until it ends. After
 * a rollback they stay in it, so that the proxy refuses their writes.
 */
final class Scope {
  private static final Pattern XID = Pattern.compile("[0-7][0-9A-HJKMNP-TV-Za-hjkmnp-tv-z]{25}");
  private static final Set<String> CONFLICTS = Set.of("40001", "40P01", "55P03");
  private static final int MYSQL_LOCK_TIMEOUT = 1205;
  private static final Method SEATA_XID = findSeata();

  /** Empty in detached code, which must not see Seata's xid either. */
  private static final ThreadLocal<Optional<Scope>> CURRENT = new ThreadLocal<>();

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
    var own = CURRENT.get();
    if (own != null) {
      return own.filter(scope -> !scope.hasEnded || scope.isRolledBack).orElse(null);
    }
    try {
      String xid = SEATA_XID == null ? null : (String) SEATA_XID.invoke(null);
      return xid == null ? null : new Scope(xid, null);
    } catch (ReflectiveOperationException error) {
      throw new IllegalStateException("cannot read Seata's xid", error);
    }
  }

  /** Whether the current scope, if any, comes from Seata's {@code RootContext}. */
  static boolean isLeftToSeata() {
    return CURRENT.get() == null;
  }

  /** Runs this thread in a scope, or with null outside all, until the result is closed. */
  static Atone.Entered enter(Scope scope) {
    var before = CURRENT.get();
    CURRENT.set(Optional.ofNullable(scope));
    return before == null ? CURRENT::remove : () -> CURRENT.set(before);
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

  private static Method findSeata() {
    for (String prefix : new String[] {"org.apache.seata", "io.seata"}) {
      try {
        return Class.forName(prefix + ".core.context.RootContext").getMethod("getXID");
      } catch (ReflectiveOperationException absent) {
        // Try the older package.
      }
    }
    return null;
  }
}
