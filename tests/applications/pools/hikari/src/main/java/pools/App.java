package pools;

import com.zaxxer.hikari.HikariDataSource;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/** Runs global transactions on HikariCP until the file in STOP exists. Nothing is retried. */
public final class App {
  private static final List<HikariDataSource> POOLS =
      List.of(
          pool("mariadb", System.getenv("MYSQL_PORT"), "shop"),
          pool("postgresql", System.getenv("POSTGRES_PORT"), System.getenv("POSTGRES_DB")));

  private static HikariDataSource pool(String driver, String port, String database) {
    var pool = new HikariDataSource();
    pool.setJdbcUrl("jdbc:%s://127.0.0.1:%s/%s".formatted(driver, port, database));
    pool.setUsername("app");
    pool.setPassword("app-password");
    pool.setMaxLifetime(1000 * Long.parseLong(System.getenv("LIFETIME_S")));
    return pool;
  }

  private static String call(String function) throws SQLException {
    try (var connection = POOLS.get(1).getConnection();
        var result = connection.createStatement().executeQuery("SELECT " + function)) {
      result.next();
      return result.getString(1);
    }
  }

  private static int work(int row) throws Exception {
    int committed = 0;
    for (int request = 0; !Files.exists(Path.of(System.getenv("STOP"))); request++) {
      String xid = call("atone_create('order')");
      String sql = "UPDATE shop.t SET v = v + 1 WHERE id = ? /*atone_xid='" + xid + "'*/";
      for (var pool : POOLS) {
        try (var connection = pool.getConnection();
            var update = connection.prepareStatement(sql)) {
          update.setInt(1, row);
          update.executeUpdate();
        }
      }
      boolean commits = request % 10 != 9;
      String status = call("atone_%s('%s')".formatted(commits ? "commit" : "rollback", xid));
      if (!status.equals(commits ? "committed" : "rolled_back")) {
        throw new IllegalStateException(status);
      }
      committed += commits ? 1 : 0;
      Thread.sleep(50);
    }
    return committed;
  }

  public static void main(String[] arguments) throws Exception {
    var threads = Executors.newCachedThreadPool();
    var workers = new ArrayList<Future<Integer>>();
    for (int row : List.of(10, 11, 12, 13)) {
      workers.add(threads.submit(() -> work(row)));
    }
    threads.shutdown();
    int committed = 0;
    for (var worker : workers) {
      committed += worker.get();
    }
    System.out.println("committed " + committed);
  }
}
