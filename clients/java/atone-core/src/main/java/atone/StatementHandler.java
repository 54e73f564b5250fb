package atone;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;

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
  private String tag;
  private boolean hasBatch;

  StatementHandler(ConnectionHandler connection, Call creation) throws Throwable {
    this.connection = connection;
    this.creation = creation;
    String text = creation.first(String.class);
    prepared = text == null ? null : Sql.of(text);
    create(prepared == null ? null : connection.tagFor(Scope.current(), prepared));
  }

  @Override
  public Object invoke(Object proxy, Method method, Object[] arguments) throws Throwable {
    var call = new Call(method, arguments);
    String name = call.name();
    if (name.startsWith("execute")) {
      return execute(call, Scope.current());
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
    switch (name) {
      case "addBatch" -> {
        retag(Scope.current());
        hasBatch = true;
      }
      case "clearBatch" -> clearBatch();
      case "clearParameters" -> parameters.clear();
      default -> {}
    }
    return call.through(proxy, target);
  }

  private Object execute(Call call, Scope scope) throws Throwable {
    String text = call.first(String.class);
    if (text != null) {
      Sql kind = Sql.of(text);
      Call tagged = call.tagged(connection.tagFor(scope, kind));
      return connection.execute(scope, kind, () -> tagged.on(target));
    }
    try {
      if (prepared != null) {
        retag(scope);
        return connection.execute(scope, prepared, () -> call.on(target));
      }
      boolean isPlain =
          texts.stream().allMatch(added -> Sql.of(added.first(String.class)) == Sql.WRITE);
      Sql kind = isPlain ? Sql.WRITE : Sql.MIXED;
      String xid = connection.tagFor(scope, kind);
      for (Call added : texts) {
        added.tagged(xid).on(target);
      }
      return connection.execute(scope, kind, () -> call.on(target));
    } finally {
      if (call.name().endsWith("Batch") && !target.isClosed()) {
        target.clearBatch();
        clearBatch();
      }
    }
  }

  private void clearBatch() {
    texts.clear();
    hasBatch = false;
  }

  private void retag(Scope scope) throws Throwable {
    String wanted = connection.tagFor(scope, prepared);
    boolean isCurrent = scope != null && scope.xid.equals(tag);
    if (isCurrent || Objects.equals(wanted, tag) || target.isClosed()) {
      return;
    }
    if (hasBatch) {
      throw new SQLException(
          "an autocommit batch must be filled and executed in the same global transaction",
          "55000");
    }
    try (var old = target) {
      create(wanted);
    }
    for (var calls : List.of(settings, parameters)) {
      for (Call call : calls.values()) {
        call.on(target);
      }
    }
  }

  private void create(String xid) throws Throwable {
    target = (Statement) creation.tagged(xid).on(connection.target);
    tag = xid;
    if (xid != null) {
      try {
        // No later transaction has this text.
        target.setPoolable(false);
      } catch (SQLException unsupported) {
        // It is only a hint, which Druid rejects.
      }
    }
  }
}
