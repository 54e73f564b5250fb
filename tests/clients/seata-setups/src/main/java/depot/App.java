package depot;

import com.alibaba.druid.pool.DruidDataSource;
import com.mysql.cj.jdbc.MysqlXADataSource;
import io.seata.rm.datasource.DataSourceProxy;
import io.seata.rm.datasource.xa.DataSourceProxyXANative;
import javax.sql.DataSource;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Primary;
import org.springframework.context.annotation.Profile;
import org.springframework.jdbc.core.JdbcTemplate;

/** A service with Seata's client and the starter. Its profiles add Seata's proxies. */
@SpringBootApplication
public class App {
  public static void main(String[] arguments) {
    SpringApplication.run(App.class, arguments);
  }

  private static String url(String portVariable, String schema) {
    return "jdbc:mysql://127.0.0.1:"
        + System.getenv(portVariable)
        + "/"
        + schema
        + "?sslMode=DISABLED&allowPublicKeyRetrieval=true";
  }

  private static DataSource pool(String url) {
    DruidDataSource pool = new DruidDataSource();
    pool.setUrl(url);
    pool.setUsername("app");
    pool.setPassword("app-password");
    return pool;
  }

  @Bean
  @Primary
  DataSource dataSource() {
    return pool(url("PROXY_PORT", "shop"));
  }

  @Bean
  DataSource directPool() {
    return pool(url("DIRECT_PORT", "shop_tenant"));
  }

  /** Correct: Seata's client still undoes the writes to another database. */
  @Bean
  DataSource direct(@Qualifier("directPool") DataSource pool) {
    return new DataSourceProxy(pool);
  }

  @Bean
  @Profile("own-bean")
  DataSourceProxy ownProxy(DataSource primary) {
    return new DataSourceProxy(primary);
  }

  @Bean
  @Profile("no-bean")
  JdbcTemplate withHiddenProxy(DataSource primary) {
    return new JdbcTemplate(new DataSourceProxy(primary));
  }

  @Bean
  @Profile("native-xa")
  DataSource nativeXa() {
    MysqlXADataSource driver = new MysqlXADataSource();
    driver.setUrl(url("PROXY_PORT", "shop"));
    driver.setUser("app");
    driver.setPassword("app-password");
    return new DataSourceProxyXANative(driver);
  }
}
