package stacks;

import atone.AtoneDataSource;
import com.alibaba.druid.pool.DruidDataSource;
import java.lang.reflect.Method;
import java.sql.CallableStatement;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import javax.sql.DataSource;

/** Every method of JDBC. It has a writer here, or is listed as sending none of the user's SQL. */
final class Methods {
  private interface Writer {
    void write(Connection connection, String insert, int id) throws SQLException;
  }

  /** Methods that return a connection, a statement or a result set, or that run a statement. */
  private static final String WRAPPED =
      "createStatement|prepareStatement|prepareCall|getMetaData|getConnection|getStatement"
          + "|getResultSet|getGeneratedKeys|execute(Query|(Large)?(Update|Batch))?|addBatch|(insert|update|delete)Row";

  private static final String OTHERS =
      "(get|set|is|clear|enquote|update(?!Row$))\\w+|create(ArrayOf|Blob|N?Clob|SQLXML|Struct)"
          + "|abort|absolute|afterLast|beforeFirst|(begin|end)Request|cancel|cancelRowUpdates|close|closeOnCompletion|commit"
          + "|findColumn|first|last|moveTo(Current|Insert)Row|nativeSQL|next|previous|refreshRow|registerOutParameter|relative"
          + "|releaseSavepoint|rollback|row(Deleted|Inserted|Updated)|unwrap|wasNull";

  private static final List<Writer> WRITERS =
      List.of(
          (c, insert, id) -> c.createStatement().execute(insert),
          (c, insert, id) ->
              c.createStatement().executeUpdate(insert, Statement.RETURN_GENERATED_KEYS),
          (c, insert, id) -> c.createStatement().executeQuery(insert + " RETURNING id"),
          (c, insert, id) -> batch(c, insert).executeBatch(),
          (c, insert, id) -> c.prepareStatement(insert).execute(),
          (c, insert, id) -> c.prepareStatement(insert, new String[] {"id"}).executeUpdate(),
          (c, insert, id) -> c.prepareStatement(insert + " RETURNING id").executeQuery(),
          (c, insert, id) -> c.prepareCall(insert).execute(),
          (c, insert, id) -> c.createStatement().getConnection().createStatement().execute(insert),
          (c, insert, id) -> c.getMetaData().getConnection().createStatement().execute(insert),
          (c, insert, id) ->
              c.createStatement().executeQuery("SELECT 1").getStatement().execute(insert),
          (c, insert, id) -> {
            ResultSet rows = updatable(c, 0);
            rows.moveToInsertRow();
            rows.updateLong(1, id);
            rows.insertRow();
          },
          (c, insert, id) -> {
            var statement = c.createStatement();
            statement.setFetchSize(1);
            var rows = statement.executeQuery("SELECT id FROM account");
            if (rows.next() && rows.next()) {
              statement.execute(insert);
            }
          },
          // Outside the transaction, these two would wait for its lock.
          (c, insert, id) -> {
            c.createStatement().execute(insert);
            ResultSet rows = updatable(c, id);
            rows.updateInt(2, 1);
            rows.updateRow();
            rows.deleteRow();
            c.createStatement().execute(insert);
          });

  /** Druid does not have these. */
  private static final List<Writer> LARGE =
      List.of(
          (c, insert, id) -> c.createStatement().executeLargeUpdate(insert),
          (c, insert, id) -> c.prepareStatement(insert).executeLargeUpdate(),
          (c, insert, id) -> batch(c, insert).executeLargeBatch());

  static {
    List<Class<?>> types =
        List.of(
            Connection.class,
            Statement.class,
            PreparedStatement.class,
            CallableStatement.class,
            ResultSet.class);
    for (Class<?> type : types) {
      for (Method method : type.getMethods()) {
        String known = types.contains(method.getReturnType()) ? WRAPPED : WRAPPED + "|" + OTHERS;
        if (!method.getName().matches(known)) {
          throw new IllegalStateException("unknown method: " + method);
        }
      }
    }
  }

  private final DataSource source;
  private final List<Writer> writers = new ArrayList<>(WRITERS);

  Methods(DataSource source) {
    this.source = source;
    writers.addAll(LARGE);
  }

  static Methods behindWall() throws SQLException {
    var pool = new DruidDataSource();
    pool.setUrl("jdbc:postgresql://127.0.0.1:" + System.getenv("PROXY_PORT") + "/shop");
    pool.setUsername("app");
    pool.setPassword("app-password");
    pool.setFilters("stat,wall");
    var methods = new Methods(new AtoneDataSource(pool));
    methods.writers.removeAll(LARGE);
    return methods;
  }

  /**
   * Three numbers in a row use one method: outside a transaction, with a commit, and with a
   * rollback.
   */
  void write(int id) {
    try (var connection = source.getConnection()) {
      writers
          .get(id / 3 % writers.size())
          .write(connection, "INSERT INTO entry (id) VALUES (" + id + ")", id);
    } catch (SQLException error) {
      throw new IllegalStateException(error);
    }
  }

  private static Statement batch(Connection connection, String text) throws SQLException {
    var statement = connection.createStatement();
    statement.addBatch(text);
    return statement;
  }

  private static ResultSet updatable(Connection connection, int id) throws SQLException {
    var rows =
        connection
            .createStatement(ResultSet.TYPE_SCROLL_INSENSITIVE, ResultSet.CONCUR_UPDATABLE)
            .executeQuery("SELECT id, tenant_id FROM entry WHERE id = " + id);
    rows.next();
    return rows;
  }
}
