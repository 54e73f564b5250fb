import atone.Atone;
import atone.AtoneDataSource;
import com.zaxxer.hikari.HikariDataSource;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import javax.sql.DataSource;

/**
 * The wide bench's worker for JDBC. {@code tests/src/bench/width/packages.rs} describes its input
 * and output.
 */
public final class Worker {
  /** Makes the package roll back. */
  private static final class Cancelled extends Exception {
    Cancelled() {
      super(null, null, false, false);
    }
  }

  private final DataSource source;

  /** The rows that the last transaction has affected or read. */
  private int rows;

  private Worker(DataSource source) {
    this.source = source;
  }

  private static DataSource pool(String family, String port) {
    HikariDataSource pool = new HikariDataSource();
    pool.setJdbcUrl(
        family.equals("postgres")
            ? "jdbc:postgresql://127.0.0.1:" + port + "/shop?currentSchema=shop"
            : "jdbc:mysql://127.0.0.1:" + port + "/shop?allowPublicKeyRetrieval=true");
    pool.setUsername("app");
    pool.setPassword("app-password");
    pool.setMaximumPoolSize(2);
    return pool;
  }

  private void execute(PreparedStatement statement) throws SQLException {
    if (!statement.execute()) {
      rows += statement.getUpdateCount();
      return;
    }
    try (ResultSet result = statement.getResultSet()) {
      while (result.next()) {
        result.getString(1);
        result.getInt(2);
        result.getInt(3);
        rows++;
      }
    }
  }

  private Void work(String decision, int count, String sql) throws SQLException, Cancelled {
    rows = 0;
    try (Connection connection = source.getConnection()) {
      connection.setAutoCommit(false);
      for (int value = 1; value <= count; value++) {
        try (PreparedStatement statement = connection.prepareStatement(sql)) {
          statement.setInt(1, value);
          execute(statement);
        }
      }
      connection.commit();
    }
    if (decision.equals("rollback")) throw new Cancelled();
    return null;
  }

  public static void main(String[] args) throws Exception {
    boolean hasPackage = args[0].equals("atone");
    DataSource pool = pool(args[1], args[2]);
    DataSource decisions = pool(args[1], args[2]);
    Worker worker = new Worker(hasPackage ? new AtoneDataSource(pool) : pool);
    Atone atone = hasPackage ? new Atone(() -> decisions) : null;

    BufferedReader input =
        new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      String[] fields = line.split("\t");
      Atone.Work<Void, Exception> work =
          () -> worker.work(fields[0], Integer.parseInt(fields[1]), fields[2]);
      long begun = System.nanoTime();
      try {
        if (hasPackage) atone.transaction("bench", work);
        else work.run();
      } catch (Cancelled wanted) {
        // The bench checks that the rows are restored.
      }
      System.out.println((System.nanoTime() - begun) / 1000 + "\t" + worker.rows);
    }
  }
}
