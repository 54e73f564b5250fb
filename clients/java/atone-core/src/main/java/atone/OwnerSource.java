package atone;

import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Arrays;
import java.util.List;
import javax.sql.DataSource;

/**
 * Opens the owner's connection without taking a slot of a pool. JDBC has no call for that, and this
 * module has no dependencies, so it knows sources by the names of their classes.
 */
final class OwnerSource {
  private static final String HIKARI = "com.zaxxer.hikari.HikariDataSource";
  private static final List<String> UNPOOLED =
      Arrays.asList(
          "com.mysql.cj.jdbc.MysqlDataSource",
          "org.mariadb.jdbc.MariaDbDataSource",
          "org.postgresql.ds.PGSimpleDataSource",
          "org.springframework.jdbc.datasource.DriverManagerDataSource",
          "org.springframework.jdbc.datasource.SimpleDriverDataSource");

  final DataSource dataSource;

  /** Whether the user has given this source for the owner's connection. */
  private final boolean isDedicated;

  OwnerSource(DataSource dataSource, boolean isDedicated) {
    while (dataSource instanceof AtoneDataSource) {
      dataSource = ((AtoneDataSource) dataSource).pool;
    }
    this.dataSource = dataSource;
    this.isDedicated = isDedicated;
  }

  Connection connect() throws SQLException, ReflectiveOperationException {
    Class<?> hikari = hikariClass();
    if (hikari != null) {
      return connectBelow(hikari);
    }
    if (isDedicated || UNPOOLED.contains(dataSource.getClass().getName())) {
      return dataSource.getConnection();
    }
    throw new AtoneException(
        "no connection can be opened outside this pool; call Atone.setOwnerSource", null);
  }

  /** Whether the application is known to have closed the pool. */
  boolean isClosed() {
    Class<?> hikari = hikariClass();
    try {
      return hikari != null && (Boolean) hikari.getMethod("isClosed").invoke(dataSource);
    } catch (ReflectiveOperationException unknown) {
      // The owner then ends by its idle timeout.
      return false;
    }
  }

  /** Connects as HikariCP itself does, and so with all the driver's properties. */
  private Connection connectBelow(Class<?> hikari)
      throws SQLException, ReflectiveOperationException {
    Method getPool = hikari.getMethod("getHikariPoolMXBean");
    if (getPool.invoke(dataSource) == null) {
      // The pool starts at its first use.
      dataSource.getConnection().close();
    }
    Object pool = getPool.invoke(dataSource);
    DataSource driver =
        (DataSource) pool.getClass().getMethod("getUnwrappedDataSource").invoke(pool);
    String user = (String) hikari.getMethod("getUsername").invoke(dataSource);
    String password = (String) hikari.getMethod("getPassword").invoke(dataSource);
    return user == null ? driver.getConnection() : driver.getConnection(user, password);
  }

  /** HikariCP's class if the source is an instance of it, or else null. */
  private Class<?> hikariClass() {
    Class<?> type = dataSource.getClass();
    while (type != null && !type.getName().equals(HIKARI)) {
      type = type.getSuperclass();
    }
    return type;
  }
}
