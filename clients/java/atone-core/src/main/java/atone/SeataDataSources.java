package atone;

import java.lang.reflect.Field;
import java.lang.reflect.InvocationTargetException;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import javax.sql.DataSource;
import javax.sql.XAConnection;
import javax.sql.XADataSource;

/**
 * Seata's DataSourceProxy, in AT and XA mode. It may wrap a database that Atone does not serve.
 * Around Atone's proxy, a table would have two kinds of writer, whose global locks are separate.
 *
 * <p>Each one registers with Seata's resource manager. So that knows them all: beans, those of the
 * automatic proxy, and those within a routing source.
 */
final class SeataDataSources {
  private static final Class<?> AT_CONNECTION =
      SeataContext.find("rm.datasource.AbstractConnectionProxy");
  private static final Class<?> XA_CONNECTION =
      SeataContext.find("rm.datasource.xa.AbstractConnectionProxyXA");

  /** The names that drivers give to the servers which the proxy can stand for. */
  private static final List<String> PRODUCTS = Arrays.asList("MySQL", "MariaDB", "PostgreSQL");

  private static final String AROUND_ATONE =
      "Seata's %s wraps %s, which leads to Atone's proxy, so both would undo its writes. Remove the"
          + " application's own DataSourceProxy, and set seata.enable-auto-data-source-proxy=false"
          + " and, with dynamic-datasource, spring.datasource.dynamic.seata=false. To keep Seata's"
          + " AT or XA mode, point this URL at the database instead";

  private SeataDataSources() {}

  /** Whether a DataSourceProxy has made this connection. */
  static boolean isProxied(Connection connection) {
    return AT_CONNECTION != null && AT_CONNECTION.isInstance(connection)
        || XA_CONNECTION != null && XA_CONNECTION.isInstance(connection);
  }

  /** Throws if a DataSourceProxy leads to Atone's proxy, or if that cannot be found out. */
  static void check() {
    Class<?> managers = SeataContext.find("rm.DefaultResourceManager");
    if (managers == null) {
      return;
    }
    try (Atone.Entered outside = Scope.enter(null)) {
      for (Map.Entry<?, ?> entry : resources(managers).entrySet()) {
        Object resource = entry.getValue();
        if (resource instanceof DataSource && wrapsAtone(resource)) {
          String kind = resource.getClass().getSimpleName();
          // Seata's id is the URL. Its parameters may hold a password.
          String url = String.valueOf(entry.getKey()).replaceAll("[?;].*|(?<=//).*@", "");
          throw new IllegalStateException(String.format(AROUND_ATONE, kind, url));
        }
      }
    } catch (ReflectiveOperationException | SQLException error) {
      throw new IllegalStateException(
          "cannot find out whether a DataSourceProxy of Seata leads to Atone's proxy", error);
    }
  }

  private static Map<?, ?> resources(Class<?> managers) throws ReflectiveOperationException {
    Object manager;
    try {
      manager = managers.getMethod("get").invoke(null);
    } catch (InvocationTargetException error) {
      if (!(error.getCause() instanceof LinkageError)) {
        throw error;
      }
      // Without Seata's configuration, the manager's class cannot be initialized. Then there is no
      // DataSourceProxy either, since its constructor makes the same call.
      return Collections.emptyMap();
    }
    return (Map<?, ?>) managers.getMethod("getManagedResources").invoke(manager);
  }

  private static boolean wrapsAtone(Object proxy)
      throws ReflectiveOperationException, SQLException {
    DataSource target =
        (DataSource) proxy.getClass().getMethod("getTargetDataSource").invoke(proxy);
    if (target != null) {
      try (Connection connection = target.getConnection()) {
        return leadsToAtone(connection);
      }
    }
    // DataSourceProxyXANative has no getter for its target.
    Field field =
        SeataContext.find("rm.datasource.xa.DataSourceProxyXANative")
            .getDeclaredField("xaDataSource");
    field.setAccessible(true);
    XAConnection physical = ((XADataSource) field.get(proxy)).getXAConnection();
    try (Connection connection = physical.getConnection()) {
      return leadsToAtone(connection);
    } finally {
      physical.close();
    }
  }

  private static boolean leadsToAtone(Connection connection) throws SQLException {
    if (!PRODUCTS.contains(connection.getMetaData().getDatabaseProductName())) {
      return false;
    }
    try (Statement statement = connection.createStatement()) {
      statement.execute("SELECT atone_xid()");
      return true;
    } catch (SQLException error) {
      if (NotAtoneException.explain(error) instanceof NotAtoneException) {
        return false;
      }
      throw error;
    } finally {
      if (!connection.getAutoCommit()) {
        connection.rollback();
      }
    }
  }
}
