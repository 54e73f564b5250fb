package atone;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.sql.SQLNonTransientException;
import java.sql.Statement;
import java.util.Collections;
import java.util.Set;
import java.util.WeakHashMap;

/**
 * A borrowed connection. A local transaction joins before its first statement, so that texts stay
 * the same and drivers' caches keep working. An autocommit statement gets a tag instead. If it
 * cannot have one, it runs in a local transaction of its own.
 *
 * <p>A statement that Seata's client takes back neither joins nor gets a tag, or it would be undone
 * twice. See {@link #isLeftToSeata()}.
 */
final class ConnectionHandler implements InvocationHandler {
  /** The physical connections that are known to lead to Atone. */
  private static final Set<Connection> VERIFIED =
      Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));

  private static final String TRY_HAS_JOINED =
      "a TCC try cannot write in a local transaction that has written for the global transaction,"
          + " because both its cancel and Atone would undo it; call it outside @Transactional";

  final Connection target;
  final Connection wrapper = (Connection) proxy(Connection.class, this);

  /** The scope of the open local transaction, and how many writes it has counted for it. */
  private Scope joined;

  private int uncommitted;

  /** A tag may have joined a local transaction that is still open. */
  private boolean hasJoinedByTag;

  /** The server may have ended the local transaction, so the next statement joins again. */
  private boolean mayHaveEnded;

  /** Null until a transaction uses it. See {@link #isSharded()}. */
  private Boolean isSharded;

  /** Null until a transaction uses it in autocommit. See {@link DruidWall}. */
  private Boolean hasWall;

  /** The application has sent BEGIN as a text, which the driver's autocommit flag does not show. */
  private boolean hasBegunByText;

  /** An autocommit statement is running in a local transaction of its own. */
  boolean isInOwnTransaction;

  /** Whether the connection comes from Seata's DataSourceProxy, which undoes its writes. */
  private final boolean isSeatas;

  private final ConnectionObserver observer;

  ConnectionHandler(Connection target, ConnectionObserver observer) {
    this.target = target;
    this.observer = observer;
    isSeatas = isSeatas(target);
  }

  /** A routing source returns the wrapped connections of its targets. */
  private static boolean isSeatas(Connection connection) {
    if (connection != null && Proxy.isProxyClass(connection.getClass())) {
      InvocationHandler below = Proxy.getInvocationHandler(connection);
      return below instanceof ConnectionHandler && ((ConnectionHandler) below).isSeatas;
    }
    return SeataDataSources.isProxied(connection);
  }

  /** Whether Seata's client takes this thread's writes back: by its own undo, or by a cancel. */
  boolean isLeftToSeata() {
    return isSeatas || SeataContext.isInTry();
  }

  static Object proxy(Class<?> type, InvocationHandler handler) {
    return Proxy.newProxyInstance(Atone.class.getClassLoader(), new Class<?>[] {type}, handler);
  }

  @Override
  public Object invoke(Object proxy, Method method, Object[] arguments) throws Throwable {
    Call call = new Call(method, arguments);
    switch (call.name()) {
      case "commit":
        if (Scope.current() != null) {
          observer.beforeCommit(target);
        }
        return endBy(call, Sql.COMMIT);
      case "rollback":
        return arguments == null ? endBy(call, Sql.ROLLBACK) : call.on(target);
      case "setAutoCommit":
        return call.first(Boolean.class) ? endBy(call, Sql.COMMIT) : call.on(target);
      case "close":
        // A pool rolls back, but a routing source may commit later, below this wrapper.
        end(0);
        return call.on(target);
      case "createStatement":
      case "prepareStatement":
      case "prepareCall":
        return proxy(method.getReturnType(), new StatementHandler(this, call));
      case "getMetaData":
        return proxy(DatabaseMetaData.class, new ResultHandler(this, null, call.on(target)));
      default:
        return call.through(proxy, target);
    }
  }

  private Object endBy(Call call, Sql kind) throws Throwable {
    return execute(Scope.current(), kind, false, () -> call.on(target));
  }

  /** Whether such a statement is covered only if it carries the xid itself. */
  private boolean needsTag(Scope scope, Sql kind) throws SQLException {
    boolean isData = kind == Sql.READ || kind == Sql.WRITE;
    return scope != null
        && (kind == Sql.MIXED || isData && (target.getAutoCommit() || isSharded()));
  }

  /** The text to send. It has a tag if it needs one and can have one. */
  String textFor(Scope scope, Sql kind, String text) throws SQLException {
    if (!needsTag(scope, kind) || isLeftToSeata()) {
      return text;
    }
    if (hasWall == null) {
      hasWall = !isSharded() && DruidWall.rejectsComments(target);
    }
    return hasWall && kind != Sql.MIXED ? text : Sql.tag(text, scope.xid);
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

  /** Runs a statement, whose text is that of {@link #textFor} if it has one. */
  Object execute(Scope scope, Sql kind, boolean hasTag, Atone.Work<Object, Throwable> statement)
      throws Throwable {
    if (scope == null) {
      return executeIn(null, kind, hasTag, statement);
    }
    boolean mayWrite = kind == Sql.WRITE || kind == Sql.MIXED;
    if (mayWrite && SeataContext.isInSaga()) {
      throw refuse(scope, SeataContext.NO_SAGAS, "0A000");
    }
    if (!isLeftToSeata()) {
      return executeIn(scope, kind, hasTag, statement);
    }
    if (mayWrite) {
      if (hasJoinedByTag || uncommitted > 0) {
        throw refuse(scope, TRY_HAS_JOINED, "55000");
      }
      if (joined != null) {
        leave();
      }
      // A failure after this write must prevent the commit, so that Seata takes the write back.
      scope.writes.incrementAndGet();
    }
    return executeIn(null, kind, false, statement);
  }

  /** A refused write prevents the commit, as one does that the proxy refuses. */
  private static SQLException refuse(Scope scope, String message, String sqlState) {
    SQLException refusal = new SQLNonTransientException(message, sqlState);
    scope.failure = refusal;
    return refusal;
  }

  /** Runs a statement as a part of this scope's transaction, or with null as local work. */
  private Object executeIn(
      Scope scope, Sql kind, boolean hasTag, Atone.Work<Object, Throwable> statement)
      throws Throwable {
    // The join and the probe must pass a wrapper below unchanged.
    try (Atone.Entered outside = Scope.hide()) {
      boolean isData = kind == Sql.READ || kind == Sql.WRITE;
      if (scope != null && isData && !hasTag && !hasBegunByText && target.getAutoCommit()) {
        return executeInOwnTransaction(scope, kind, statement);
      }
      if (kind == Sql.WRITE || kind == Sql.MIXED) {
        observer.beforeWrite(target);
      }
      if (isData) {
        leaveIfCommitted();
      } else if (kind != Sql.SETTING) {
        end(kind == Sql.ROLLBACK ? uncommitted : 0);
        hasBegunByText = kind == Sql.BEGIN;
      }
      if (hasTag && needsTag(scope, kind)) {
        verify();
        scope.writes.addAndGet(kind == Sql.READ ? 0 : 1);
        hasJoinedByTag |= kind == Sql.MIXED || !target.getAutoCommit() || hasBegunByText;
      } else if (scope != null && isData) {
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

  private Object executeInOwnTransaction(
      Scope scope, Sql kind, Atone.Work<Object, Throwable> statement) throws Throwable {
    target.setAutoCommit(false);
    isInOwnTransaction = true;
    // This commits after an error too, since autocommit would keep the earlier rows of a batch.
    try (AutoCloseable mode = () -> target.setAutoCommit(true);
        AutoCloseable transaction = target::commit) {
      return executeIn(scope, kind, false, statement);
    } finally {
      isInOwnTransaction = false;
      end(0);
    }
  }

  private void end(int undone) {
    if (joined != null) {
      joined.writes.addAndGet(-undone);
      joined.openWriters.remove(this);
    }
    joined = null;
    uncommitted = 0;
    hasJoinedByTag = false;
  }

  /** Frees a local transaction that has only read in a block that has committed. */
  private void leaveIfCommitted() throws SQLException {
    if (joined != null && joined.isCommitted && uncommitted == 0) {
      leave();
    }
  }

  private void leave() throws SQLException {
    try (Atone.Entered outside = Scope.hide();
        Statement statement = target.createStatement()) {
      statement.execute("SELECT atone_leave()");
    }
    end(0);
  }

  private void join(Scope scope) throws SQLException {
    boolean isJoined = joined != null && joined.xid.equals(scope.xid);
    if (isJoined && !mayHaveEnded) {
      return;
    }
    try (PreparedStatement statement = target.prepareStatement("SELECT atone_join_local(?)")) {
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
      try (Statement statement = target.createStatement()) {
        statement.execute("SELECT atone_xid()");
      } catch (SQLException error) {
        throw NotAtoneException.explain(error);
      }
      VERIFIED.add(physical);
    }
  }
}
