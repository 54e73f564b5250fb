package atone;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.ResultSet;

/**
 * A result set, or a connection's metadata. The first can write rows, and both would otherwise hand
 * out a connection that is not wrapped.
 */
final class ResultHandler implements InvocationHandler {
  private final ConnectionHandler connection;

  /** The wrapped statement. It is null for metadata and its results, as JDBC allows. */
  private final Object statement;

  private final Object target;

  ResultHandler(ConnectionHandler connection, Object statement, Object target) {
    this.connection = connection;
    this.statement = statement;
    this.target = target;
  }

  /**
   * Wraps a result set. Reads outside global transactions keep the driver's own, which is faster.
   */
  static Object wrap(ConnectionHandler connection, Object statement, Object result) {
    if (!(result instanceof ResultSet)) {
      return result;
    }
    boolean isNeeded =
        Atone.isActive()
            || statement != null
                && ((StatementHandler) Proxy.getInvocationHandler(statement)).isUpdatable();
    return isNeeded
        ? ConnectionHandler.proxy(ResultSet.class, new ResultHandler(connection, statement, result))
        : result;
  }

  @Override
  public Object invoke(Object proxy, Method method, Object[] arguments) throws Throwable {
    Call call = new Call(method, arguments);
    switch (call.name()) {
      case "insertRow":
      case "updateRow":
      case "deleteRow":
        return connection.execute(Scope.current(), Sql.WRITE, false, () -> call.on(target));
      case "getStatement":
        return statement;
      case "getConnection":
        return connection.wrapper;
      case "equals":
      case "hashCode":
      case "unwrap":
        return call.through(proxy, target);
      default:
        return wrap(connection, statement, call.directlyOn(target));
    }
  }
}
