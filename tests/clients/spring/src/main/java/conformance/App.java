package conformance;

import atone.Atone;
import com.baomidou.mybatisplus.extension.plugins.MybatisPlusInterceptor;
import com.baomidou.mybatisplus.extension.plugins.inner.TenantLineInnerInterceptor;
import com.zaxxer.hikari.HikariDataSource;
import java.util.Map;
import net.sf.jsqlparser.expression.LongValue;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.openfeign.EnableFeignClients;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Primary;
import org.springframework.core.task.TaskDecorator;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.web.client.RestTemplate;

/** The conformance service for Spring Boot. */
@SpringBootApplication
@EnableAsync
@EnableFeignClients
public class App {
  static final ThreadLocal<String> ROUTE = new ThreadLocal<>();

  public static void main(String[] args) {
    if (!System.getenv("DECISION_PORT").equals(System.getenv("PROXY_PORT"))) {
      System.setProperty("atone.datasource.url", pool("DECISION_PORT").getJdbcUrl());
      System.setProperty("atone.datasource.username", "app");
      System.setProperty("atone.datasource.password", "app-password");
    }
    SpringApplication.run(App.class, args);
  }

  private static HikariDataSource pool(String port) {
    String url =
        System.getenv("FAMILY").equals("postgres")
            ? "jdbc:postgresql://127.0.0.1:%s/shop?sslmode=disable"
            : "jdbc:mysql://127.0.0.1:%s/shop?sslMode=DISABLED&allowPublicKeyRetrieval=true"
                + "&useServerPrepStmts=true&cachePrepStmts=true&rewriteBatchedStatements=true"
                + "&useLocalSessionState=true&useLocalTransactionState=true";
    var pool = new HikariDataSource();
    pool.setJdbcUrl(url.formatted(System.getenv(port)));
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
    var routing =
        new AbstractRoutingDataSource() {
          @Override
          protected Object determineCurrentLookupKey() {
            return ROUTE.get();
          }
        };
    routing.setDefaultTargetDataSource(standard);
    routing.setTargetDataSources(
        Map.of("second", pool("PROXY_PORT"), "direct", pool("DIRECT_PORT")));
    return routing;
  }

  @Bean
  MybatisPlusInterceptor tenants() {
    var interceptor = new MybatisPlusInterceptor();
    interceptor.addInnerInterceptor(new TenantLineInnerInterceptor(() -> new LongValue(7)));
    return interceptor;
  }

  @Bean
  TaskDecorator carry() {
    return Atone::carry;
  }

  @Bean
  RestTemplate template() {
    return new RestTemplate();
  }
}
