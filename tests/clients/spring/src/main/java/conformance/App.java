package conformance;

import atone.Atone;
import atone.spring.CommitHookContext;
import com.baomidou.mybatisplus.extension.plugins.MybatisPlusInterceptor;
import com.baomidou.mybatisplus.extension.plugins.inner.TenantLineInnerInterceptor;
import com.zaxxer.hikari.HikariDataSource;
import java.lang.management.ManagementFactory;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import net.sf.jsqlparser.expression.LongValue;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.openfeign.EnableFeignClients;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Primary;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.web.client.RestTemplate;

/** The conformance service for Spring Boot. */
@SpringBootApplication
@EnableAsync
@EnableFeignClients
public class App {
  static final ThreadLocal<String> ROUTE = new ThreadLocal<>();

  /** A route that commit hooks do not get back. */
  static final ThreadLocal<String> LOST_ROUTE = new ThreadLocal<>();

  public static void main(String[] args) throws SQLException {
    if (!System.getenv("DECISION_PORT").equals(System.getenv("PROXY_PORT"))) {
      System.setProperty("atone.datasource.url", pool("DECISION_PORT").getJdbcUrl());
      System.setProperty("atone.datasource.username", "app");
      System.setProperty("atone.datasource.password", "app-password");
    }
    if ("0".equals(System.getenv("OWNERSHIP"))) {
      System.setProperty("atone.ownership", "false");
    }
    if ("1".equals(System.getenv("OPEN_IN_VIEW"))) {
      System.setProperty("spring.jpa.open-in-view", "true");
    }
    if (Arrays.asList(args).contains("abandon")) {
      abandon();
    } else {
      SpringApplication.run(App.class, args);
    }
  }

  /** Returns while a daemon thread has an open transaction. It uses atone-core alone. */
  private static void abandon() throws SQLException {
    HikariDataSource decisions = pool("PROXY_PORT");
    // A pool of one shows that the owner takes no slot.
    decisions.setMaximumPoolSize(1);
    // Loading the driver could take longer than the first block waits for the announcement.
    decisions.getConnection().close();
    Atone atone = new Atone(() -> decisions);
    // The owner's thread must not inherit its daemon status, so the main thread starts it.
    atone.transaction("first", () -> null);
    CompletableFuture<String> xid = new CompletableFuture<String>();
    Atone.Work<Object, RuntimeException> work =
        () -> {
          xid.complete(Atone.current().get());
          return new CompletableFuture<>();
        };
    Thread thread =
        new Thread(() -> atone.transaction("abandoned", Duration.ofSeconds(600), 0, work));
    thread.setDaemon(true);
    thread.start();
    System.out.println(
        "began " + ManagementFactory.getRuntimeMXBean().getName().split("@")[0] + " " + xid.join());
  }

  private static HikariDataSource pool(String port) {
    String url =
        System.getenv("FAMILY").equals("postgres")
            ? "jdbc:postgresql://127.0.0.1:%s/shop?sslmode=disable"
            : "jdbc:mysql://127.0.0.1:%s/shop?sslMode=DISABLED&allowPublicKeyRetrieval=true"
                + "&useServerPrepStmts=true&cachePrepStmts=true&rewriteBatchedStatements=true"
                + "&useLocalSessionState=true&useLocalTransactionState=true";
    HikariDataSource pool = new HikariDataSource();
    pool.setJdbcUrl(String.format(url, System.getenv(port)));
    pool.setUsername("app");
    pool.setPassword("app-password");
    pool.setMaximumPoolSize(Integer.parseInt(System.getenv("POOL_SIZE")));
    return pool;
  }

  @Bean
  HikariDataSource standard() {
    return pool("PROXY_PORT");
  }

  /** Its default target is a bean, and the others are not. */
  @Bean
  @Primary
  AbstractRoutingDataSource routing(HikariDataSource standard) {
    AbstractRoutingDataSource routing =
        new AbstractRoutingDataSource() {
          @Override
          protected Object determineCurrentLookupKey() {
            return ROUTE.get() == null ? LOST_ROUTE.get() : ROUTE.get();
          }
        };
    routing.setDefaultTargetDataSource(standard);
    HikariDataSource tenant = pool("PROXY_PORT");
    tenant.setCatalog("shop_tenant");
    tenant.setSchema("shop_tenant");
    Map<Object, Object> targets = new HashMap<>();
    targets.put("second", pool("PROXY_PORT"));
    targets.put("direct", pool("DIRECT_PORT"));
    targets.put("tenant", tenant);
    routing.setTargetDataSources(targets);
    return routing;
  }

  @Bean
  MybatisPlusInterceptor tenants() {
    MybatisPlusInterceptor interceptor = new MybatisPlusInterceptor();
    interceptor.addInnerInterceptor(new TenantLineInnerInterceptor(() -> new LongValue(7)));
    return interceptor;
  }

  @Bean
  CommitHookContext route() {
    return CommitHookContext.of(ROUTE::get, ROUTE::set);
  }

  @Bean
  RestTemplate template() {
    return new RestTemplate();
  }
}
