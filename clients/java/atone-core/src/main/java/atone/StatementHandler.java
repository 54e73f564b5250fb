package atone;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/**
 * A statement object. A prepared one has its tag in its text, so it is prepared again when the tag
 * changes, and gets its settings and parameters again.
 */
final class StatementHandler implements InvocationHandler {
  private final ConnectionHandler connection;
  private final Call creation;

  /** Null unless it is prepared. */
  private final Sql prepared;

  private final Map<Object, Call> settings = new LinkedHashMap<>();
  private final Map<Object, Call> parameters = new LinkedHashMap<>();

  /** The texts of a batch, which get their tags when it runs. */
  private final List<Call> texts = new ArrayList<>();

  private volatile Statement target;

  /** The xid in the prepared text, or null. */
  private String tag;

  private boolean hasBatch;

  StatementHandler(ConnectionHandler connection, Call creation) throws Throwable {
    this.connection = connection;
    this.creation = creation;
    String text = creation.first(String.class);
    prepared = text == null ? null : Sql.of(text);
    if (prepared == null) {
      target = (Statement) creation.on(connection.target);
    } else {
      Scope scope = Scope.current();
      prepare(scope, connection.textFor(scope, prepared, text));
    }
  }

  boolean isUpdatable() {
    return creation.hasArgument(ResultSet.CONCUR_UPDATABLE);
  }

  @Override
  public Object invoke(Object proxy, Method method, Object[] arguments) throws Throwable {
    Call call = new Call(method, arguments);
    String name = call.name();
    if (name.startsWith("execute")) {
      return ResultHandler.wrap(connection, proxy, execute(call, Scope.current()));
    } else if (name.equals("getConnection")) {
      return connection.wrapper;
    } else if (name.equals("addBatch") && prepared == null) {
      texts.add(call);
      return null;
    } else if (prepared != null && (name.startsWith("set") || name.startsWith("register"))) {
      // A driver may consume a stream here, so the statement must be the final one.
      retag(Scope.current());
      boolean isParameter = name.startsWith("set") && arguments.length > 1;
      Object key = arguments.length > 1 ? arguments[0] : name;
      Object result = call.on(target);
      (isParameter ? parameters : settings).put(key, call);
      return result;
    }
    if (name.equals("addBatch")) {
      retag(Scope.current());
      hasBatch = true;
      // Some drivers let a prepared statement take further texts.
      if (arguments != null) {
        return call.withText(
                connection.textFor(Scope.current(), prepared, call.first(String.class)))
            .on(target);
      }
    } else if (name.equals("clearBatch")) {
      clearBatch();
    } else if (name.equals("clearParameters")) {
      parameters.clear();
    }
    Object result = call.through(proxy, target);
    return name.equals("unwrap") ? result : ResultHandler.wrap(connection, proxy, result);
  }

  private Object execute(Call call, Scope scope) throws Throwable {
    String text = call.first(String.class);
    if (text != null) {
      Sql kind = Sql.of(text);
      String sent = connection.textFor(scope, kind, text);
      return connection.execute(scope, kind, !sent.equals(text), () -> send(call.withText(sent)));
    }
    try {
      if (prepared != null) {
        retag(scope);
        return connection.execute(scope, prepared, tag != null, () -> send(call));
      }
      boolean isPlain =
          texts.stream().allMatch(added -> Sql.of(added.first(String.class)) == Sql.WRITE);
      Sql kind = isPlain ? Sql.WRITE : Sql.MIXED;
      boolean hasTags = false;
      for (Call added : texts) {
        String sent = connection.textFor(scope, kind, added.first(String.class));
        hasTags = !sent.equals(added.first(String.class));
        added.withText(sent).on(target);
      }
      return connection.execute(scope, kind, hasTags, () -> call.on(target));
    } finally {
      if (call.name().endsWith("Batch") && !target.isClosed()) {
        target.clearBatch();
        clearBatch();
      }
    }
  }

  /**
   * The commit of a statement's own transaction would close its cursor, so all rows are fetched.
   */
  private Object send(Call call) throws Throwable {
    int fetchSize = connection.isInOwnTransaction ? target.getFetchSize() : 0;
    if (fetchSize == 0) {
      return call.on(target);
    }
    target.setFetchSize(0);
    try (AutoCloseable restored = () -> target.setFetchSize(fetchSize)) {
      return call.on(target);
    }
  }

  private void clearBatch() {
    texts.clear();
    hasBatch = false;
  }

  private void retag(Scope scope) throws Throwable {
    if (scope != null && scope.xid.equals(tag) && !connection.isLeftToSeata()) {
      return;
    }
    String text = creation.first(String.class);
    String wanted = connection.textFor(scope, prepared, text);
    if (tag == null && wanted.equals(text) || target.isClosed()) {
      return;
    }
    if (hasBatch) {
      throw new SQLException(
          "an autocommit batch must be filled and executed in the same global transaction",
          "55000");
    }
    try (Statement old = target) {
      prepare(scope, wanted);
    }
    for (Map<Object, Call> calls : Arrays.asList(settings, parameters)) {
      for (Call call : calls.values()) {
        call.on(target);
      }
    }
  }

  private void prepare(Scope scope, String text) throws Throwable {
    target = (Statement) creation.withText(text).on(connection.target);
    tag = text.equals(creation.first(String.class)) ? null : scope.xid;
    if (tag != null) {
      try {
        // No later transaction has this text.
        target.setPoolable(false);
      } catch (SQLException unsupported) {
        // It is only a hint, which Druid rejects.
      }
    }
  }
}
