package migrations;

import java.util.Map;
import org.flywaydb.core.Flyway;

/** Ten migrations by Flyway. See the README for the arguments. */
public class App {
  public static void main(String[] args) {
    boolean isPostgres = args[0].equals("postgres");
    String scheme = isPostgres ? "postgresql" : args[0];
    String options = isPostgres ? "currentSchema=shop" : "allowPublicKeyRetrieval=true";
    String url = "jdbc:%s://127.0.0.1:%s/shop?%s".formatted(scheme, args[1], options);
    // CREATE INDEX CONCURRENTLY would wait for the transaction that holds Flyway's lock.
    Map<String, String> sessionLock = Map.of("flyway.postgresql.transactional.lock", "false");
    Flyway.configure()
        .configuration(sessionLock)
        .dataSource(url, args[2], args[3])
        .locations("all", isPostgres ? "postgres" : "mysql")
        .baselineOnMigrate(true)
        .baselineVersion("0")
        .load()
        .migrate();
  }
}
