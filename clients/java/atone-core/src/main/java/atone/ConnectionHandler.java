package atone;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Collections;
import java.util.Set;
import java.util.WeakHashMap;

/**
 * A borrowed connection. A local transaction joins before its first statement, so that texts stay
 * the same and drivers' caches keep working. An autocommit statement gets a tag instead.
 */
final class ConnectionHandler implements InvocationHandler {
  /** The physical connections that are known to lead to Atone. */
  private static final Set<Connection> VERIFIED =
      Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));

  final Connection target;
  final Connection wrapper = (Connection) proxy(Connection.class, this);

  /** The scope of the open local transaction, and how many writes it has counted for it. */
  private Scope joined;

  private int uncommitted;

  /** The server may have ended the local transaction, so the next statement joins again. */
  private boolean mayHaveEnded;

  /** Null until a transaction uses it. See {@link #isSharded()}. */
  private Boolean isSharded;

  ConnectionHandler(Connection target) {
    this.target = target;
  }

  static Object proxy(Class<?> type, InvocationHandler handler) {
    return Proxy.newProxyInstance(Atone.class.getClassLoader(), new Class<?>[] {type}, handler);
  }

  @Override
  public Object invoke(Object proxy, Method method, Object[] arguments) throws Throwable {
    var call = new Call(method, arguments);
    Sql kind =
        switch (call.name()) {
          case "commit" -> Sql.COMMIT;
          case "rollback" -> arguments == null ? Sql.ROLLBACK : null;
          case "setAutoCommit" -> call.first(Boolean.class) ? Sql.COMMIT : null;
          default -> null;
        };
    if (call.name().equals("close")) {
      // A pool rolls back, but a routing source may commit later, below this wrapper.
      end(0);
    } else if (kind != null) {
      return execute(Scope.current(), kind, () -> call.on(target));
    }
    return switch (call.name()) {
      case "createStatement", "prepareStatement", "prepareCall" ->
          proxy(method.getReturnType(), new StatementHandler(this, call));
      default -> call.through(proxy, target);
    };
  }

  /** The xid that such a statement needs in its text, or null. */
  String tagFor(Scope scope, Sql kind) throws SQLException {
    boolean isData = kind == Sql.READ || kind == Sql.WRITE;
    return scope != null && (kind == Sql.MIXED || isData && (target.getAutoCommit() || isSharded()))
        ? scope.xid
        : null;
  }

  /**
   * ShardingSphere would send a join to only one of its databases, so each statement needs a tag.
   */
  private boolean isSharded() throws SQLException {
    if (isSharded == null) {
      Connection physical = target.unwrap(Connection.class);
      isSharded =
          physical != null
              && physical.getClass().getName().startsWith("org.apache.shardingsphere.");
    }
    return isSharded;
  }

  /** Runs a statement, which has the tag of {@link #tagFor}. */
  Object execute(Scope scope, Sql kind, Atone.Work<Object, Throwable> statement) throws Throwable {
    // The join and the probe must pass a wrapper below unchanged.
    try (var outside = Scope.enter(null)) {
      switch (kind) {
        case BEGIN, COMMIT, MIXED -> end(0);
        case ROLLBACK -> end(uncommitted);
        case READ, WRITE -> leave();
        case SETTING -> {}
      }
      if (tagFor(scope, kind) != null) {
        verify();
        scope.writes.addAndGet(kind == Sql.READ ? 0 : 1);
      } else if (scope != null && (kind == Sql.READ || kind == Sql.WRITE)) {
        join(scope);
        uncommitted += kind == Sql.WRITE ? 1 : 0;
        joined.writes.addAndGet(kind == Sql.WRITE ? 1 : 0);
        if (kind == Sql.WRITE) {
          joined.openWriters.put(this, Thread.currentThread());
        }
      }
      return statement.run();
    } catch (SQLException error) {
      mayHaveEnded = true;
      if (scope != null) {
        scope.observe(error);
      }
      throw error;
    }
  }

  private void end(int undone) {
    if (joined != null) {
      joined.writes.addAndGet(-undone);
      joined.openWriters.remove(this);
    }
    joined = null;
    uncommitted = 0;
  }

  /** Frees a local transaction that has only read in a block that has committed. */
  private void leave() throws SQLException {
    if (joined != null && joined.isCommitted && uncommitted == 0) {
      try (var statement = target.createStatement()) {
        statement.execute("SELECT atone_leave()");
      }
      end(0);
    }
  }

  private void join(Scope scope) throws SQLException {
    boolean isJoined = joined != null && joined.xid.equals(scope.xid);
    if (isJoined && !mayHaveEnded) {
      return;
    }
    try (var statement = target.prepareStatement("SELECT atone_join_local(?)")) {
      statement.setString(1, scope.xid);
      statement.execute();
    } catch (SQLException error) {
      throw NotAtoneException.explain(error);
    }
    if (joined != scope) {
      end(0);
    }
    joined = scope;
    mayHaveEnded = false;
  }

  /** A database would ignore the tag, and nothing would be undone. */
  private void verify() throws SQLException {
    Connection physical = target.unwrap(Connection.class);
    if (physical == null || !VERIFIED.contains(physical)) {
      try (var statement = target.createStatement()) {
        statement.execute("SELECT atone_xid()");
      } catch (SQLException error) {
        throw NotAtoneException.explain(error);
      }
      VERIFIED.add(physical);
    }
  }
}
