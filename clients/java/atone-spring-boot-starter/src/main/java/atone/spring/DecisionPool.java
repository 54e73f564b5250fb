package atone.spring;

import com.zaxxer.hikari.HikariDataSource;
import java.lang.reflect.Method;
import java.util.Map;
import java.util.function.Supplier;
import javax.sql.DataSource;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.jdbc.DataSourceBuilder;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * The connections that begin and decide transactions. A commit cannot use the application's pool,
 * because sessions that wait for its locks may hold all of that.
 */
final class DecisionPool implements Supplier<DataSource>, AutoCloseable {
  private static final String DYNAMIC_DATASOURCE = "com.baomidou.dynamic.datasource.";
  private static final int SIZE = 10;
  private static final long CONNECTION_TIMEOUT_MS = 5000;

  private final AtoneProperties.Datasource configured;
  private final ObjectProvider<DataSource> application;
  private HikariDataSource pool;

  DecisionPool(AtoneProperties.Datasource configured, ObjectProvider<DataSource> application) {
    this.configured = configured;
    this.application = application;
  }

  @Override
  public synchronized DataSource get() {
    if (pool == null) {
      pool = configured.url() == null ? like(application.getIfUnique()) : new HikariDataSource();
      if (configured.url() != null) {
        pool.setJdbcUrl(configured.url());
      }
      if (configured.username() != null) {
        pool.setUsername(configured.username());
        pool.setPassword(configured.password());
      }
      pool.setPoolName("atone");
      pool.setMaximumPoolSize(SIZE);
      pool.setMinimumIdle(0);
      pool.setConnectionTimeout(CONNECTION_TIMEOUT_MS);
      pool.setAutoCommit(true);
    }
    return pool;
  }

  private static HikariDataSource like(Object source) {
    Object target = source == null ? null : AopProxyUtils.getSingletonTarget(source);
    if (target != null) {
      return like(target);
    } else if (source instanceof AbstractRoutingDataSource) {
      // The getters of these fields came with Spring 5.2.9.
      Map<?, ?> targets = (Map<?, ?>) Reflection.field(source, "resolvedDataSources");
      Object any = targets.values().stream().findFirst().orElse(null);
      Object standard = Reflection.field(source, "resolvedDefaultDataSource");
      return like(standard == null ? any : standard);
    } else if (source instanceof DelegatingDataSource) {
      return like(((DelegatingDataSource) source).getTargetDataSource());
    } else if (source != null && source.getClass().getName().startsWith(DYNAMIC_DATASOURCE)) {
      return like(withinDynamic(source));
    } else if (source instanceof HikariDataSource) {
      HikariDataSource copy = new HikariDataSource();
      ((HikariDataSource) source).copyStateTo(copy);
      return copy;
    }
    try {
      if (!ClassUtils.hasMethod(DataSourceBuilder.class, "derivedFrom", DataSource.class)) {
        return fromGetters(source);
      }
      return DataSourceBuilder.derivedFrom((DataSource) source)
          .type(HikariDataSource.class)
          .build();
    } catch (RuntimeException error) {
      throw new IllegalStateException(
          "cannot read the proxy's URL from the primary DataSource; set atone.datasource.url",
          error);
    }
  }

  /**
   * Spring Boot before 2.5 cannot derive a pool. Druid, DBCP and the drivers have these getters.
   */
  private static HikariDataSource fromGetters(Object source) {
    HikariDataSource copy = new HikariDataSource();
    copy.setJdbcUrl((String) Reflection.call(source, "getUrl"));
    boolean hasUsername = ClassUtils.hasMethod(source.getClass(), "getUsername");
    copy.setUsername((String) Reflection.call(source, hasUsername ? "getUsername" : "getUser"));
    copy.setPassword((String) Reflection.call(source, "getPassword"));
    return copy;
  }

  /** The primary source of dynamic-datasource's routing source, or the pool of that. */
  private static Object withinDynamic(Object source) {
    Method primary = ReflectionUtils.findMethod(source.getClass(), "getDataSource", String.class);
    if (primary != null) {
      return ReflectionUtils.invokeMethod(primary, source, "");
    }
    Method pool = ReflectionUtils.findMethod(source.getClass(), "getRealDataSource");
    return pool == null ? null : ReflectionUtils.invokeMethod(pool, source);
  }

  @Override
  public synchronized void close() {
    if (pool != null) {
      pool.close();
    }
  }
}
