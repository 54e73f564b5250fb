package atone;

import java.lang.reflect.Method;
import java.sql.SQLException;
import java.util.Optional;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.regex.Pattern;

/** This service's part in a global transaction. Threads that carry it share it until it ends. */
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

  /** The exception of a nested block that had written. */
  volatile Throwable nestedFailure;

  volatile boolean hasEnded;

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
      return own.filter(scope -> !scope.hasEnded).orElse(null);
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
