package atone.spring;

import atone.Atone;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.SQLException;
import java.util.Arrays;
import java.util.HashMap;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import javax.sql.DataSource;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;

/**
 * Keeps one commit hook from writing to the wrong tenant.
 *
 * <p>The hook runs late, and may have lost a context that chooses its database or schema. So each
 * of its writes must go where the local transaction went. A hook that changes a routing key has
 * made its own choice, and may write anywhere.
 */
final class HookRoutes {
  /** Where dynamic-datasource keeps its routing key, or null without that library. */
  private static final Class<?> DYNAMIC_KEYS =
      Reflection.optionalClass(
          "com.baomidou.dynamic.datasource.toolkit.DynamicDataSourceContextHolder");

  private static final ThreadLocal<HookRoutes> RUNNING = new ThreadLocal<>();

  private final List<DataSource> sources;

  /** The location of the local transaction's connection, by the source that it came from. */
  private final Map<DataSource, Object> locations = new IdentityHashMap<>();

  private Map<DataSource, Object> keysAtCommit;
  private Map<DataSource, Object> keysAtStart;

  HookRoutes(List<DataSource> sources) {
    this.sources = sources;
  }

  /** The server, account, database and schema of a connection. */
  static Object locationOf(Connection connection) throws SQLException {
    DatabaseMetaData server = connection.getMetaData();
    return Arrays.asList(
        server.getURL(), server.getUserName(), connection.getCatalog(), connection.getSchema());
  }

  void committedAt(DataSource source, Object location) {
    locations.put(source, location);
  }

  /** Returns the hook with the check of its writes. Call it at the local commit. */
  Runnable checking(Runnable hook) {
    keysAtCommit = keys();
    return () -> {
      keysAtStart = keys();
      try (Atone.Entered checked = enter(this)) {
        hook.run();
      }
    };
  }

  static Atone.Entered enter(HookRoutes routes) {
    HookRoutes before = RUNNING.get();
    RUNNING.set(routes);
    return () -> RUNNING.set(before);
  }

  static void checkWrite(DataSource source, Connection connection) throws SQLException {
    HookRoutes hook = RUNNING.get();
    if (hook == null || !hook.keys().equals(hook.keysAtStart)) {
      return;
    }
    boolean isSame =
        hook.locations.containsKey(source)
            ? locationOf(connection).equals(hook.locations.get(source))
            : Objects.equals(hook.keysAtCommit.get(source), hook.keysAtStart.get(source));
    if (!isSame) {
      throw new SQLException(
          "a commit hook would write to another database or schema than at its local commit;"
              + " declare a CommitHookContext bean for the context that chooses it",
          "55000");
    }
  }

  /** The {@link CommitHookContext} of dynamic-datasource. */
  static Runnable carryDynamicKey(Runnable hook) {
    if (DYNAMIC_KEYS == null) {
      return hook;
    }
    Object key = Reflection.call(DYNAMIC_KEYS, "peek");
    return () -> {
      Reflection.call(DYNAMIC_KEYS, "push", key);
      try {
        hook.run();
      } finally {
        Reflection.call(DYNAMIC_KEYS, "poll");
      }
    };
  }

  private Map<DataSource, Object> keys() {
    Map<DataSource, Object> keys = new HashMap<>();
    sources.forEach(source -> keys.put(source, keyOf(source)));
    return keys;
  }

  /** The current key of a routing source. It is null for any other source. */
  private static Object keyOf(Object source) {
    Object target = AopProxyUtils.getSingletonTarget(source);
    if (target != null) {
      return keyOf(target);
    } else if (source instanceof DelegatingDataSource) {
      return keyOf(((DelegatingDataSource) source).getTargetDataSource());
    } else if (source instanceof AbstractRoutingDataSource) {
      try {
        return Reflection.call(source, "determineCurrentLookupKey");
      } catch (RuntimeException noTenant) {
        // The source gives no connection in this state either.
        return noTenant.getClass();
      }
    } else if (source != null
        && DYNAMIC_KEYS != null
        && source.getClass().getName().startsWith("com.baomidou.")) {
      return Objects.toString(Reflection.call(DYNAMIC_KEYS, "peek"), "");
    }
    return null;
  }
}
