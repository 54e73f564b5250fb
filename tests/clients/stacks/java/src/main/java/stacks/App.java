package stacks;

import atone.Atone;
import atone.AtoneDataSource;
import com.baomidou.dynamic.datasource.toolkit.DynamicDataSourceContextHolder;
import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.nio.file.Files;
import java.sql.SQLException;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.NoSuchElementException;
import java.util.function.IntConsumer;
import javax.sql.DataSource;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.openfeign.EnableFeignClients;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.http.ResponseEntity;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.support.RestClientAdapter;
import org.springframework.web.reactive.function.client.WebClient;
import org.springframework.web.service.annotation.PostExchange;
import org.springframework.web.service.invoker.HttpServiceProxyFactory;
import reactor.core.publisher.Mono;

/** Popular clients and data sources under the starter. */
@SpringBootApplication
@EnableFeignClients
@RestController
public class App {
  public record Step(String op, String text, int number, List<Step> steps) {}

  public interface HttpStock {
    @PostExchange("/add/{id}")
    String add(@PathVariable("id") int id);
  }

  private static final String INSERT = "INSERT INTO entry (id) VALUES (?)";
  private static final String SELF = "http://127.0.0.1:" + System.getenv("PORT");
  private static final String SHARDS =
      """
      dataSources:
        ds0: %1$s
        ds1: %1$s
      rules:
      - !SHARDING
        tables:
          entry:
            actualDataNodes: ds${0..1}.entry
            databaseStrategy: {standard: {shardingColumn: id, shardingAlgorithmName: parity}}
        shardingAlgorithms:
          parity: {type: INLINE, props: {algorithm-expression: 'ds${id %% 2}'}}
      """;

  private final Map<String, IntConsumer> ways = new HashMap<>();
  private final JdbcTemplate jdbc;
  private final Blocks blocks;

  public static void main(String[] args) {
    SpringApplication.run(App.class, args);
  }

  App(
      Atone atone,
      JdbcTemplate jdbc,
      Blocks blocks,
      Stock feign,
      WebClient.Builder web,
      RestClient.Builder rest)
      throws IOException, SQLException {
    this.jdbc = jdbc;
    this.blocks = blocks;
    var client = web.baseUrl(SELF).build();
    // The request starts on one of Reactor's threads.
    ways.put(
        "web-client",
        id ->
            Mono.delay(Duration.ofMillis(1))
                .flatMap(tick -> client.post().uri("/add/" + id).retrieve().toBodilessEntity())
                .block());
    var services =
        HttpServiceProxyFactory.builderFor(RestClientAdapter.create(rest.baseUrl(SELF).build()))
            .build();
    ways.put("http-service", services.createClient(HttpStock.class)::add);
    ways.put("feign-circuit-breaker", feign::add);
    ways.put("grpc", Remote.overGrpc(atone, this::add)::add);
    ways.put("dubbo", Remote.overDubbo(this::add)::add);
    ways.put("dynamic", id -> blocks.dynamic(() -> addToSecond(id)));
    ways.put("no-rollback-for", this::addLeniently);
    ways.put("every-method", new Methods(jdbc.getDataSource())::write);
    ways.put("every-method-behind-wall", Methods.behindWall()::write);
    var repeats = new Repeats(atone, client);
    ways.put(
        "repeats",
        id -> {
          repeats.check();
          add(id);
        });
    var shards = new AtoneDataSource(shards());
    var local = new TransactionTemplate(new JdbcTransactionManager(shards));
    ways.put(
        "sharding",
        id -> local.executeWithoutResult(status -> new JdbcTemplate(shards).update(INSERT, id)));
  }

  private static DataSource shards() throws IOException {
    String pool =
        "{dataSourceClassName: com.zaxxer.hikari.HikariDataSource, username: app, password:"
            + " app-password, jdbcUrl: 'jdbc:postgresql://127.0.0.1:%s/shop'}";
    var file = Files.createTempFile("shards", ".yaml");
    Files.writeString(file, SHARDS.formatted(pool.formatted(System.getenv("PROXY_PORT"))));
    file.toFile().deleteOnExit();
    var source = new HikariDataSource();
    source.setDriverClassName("org.apache.shardingsphere.driver.ShardingSphereDriver");
    source.setJdbcUrl("jdbc:shardingsphere:absolutepath:" + file);
    return source;
  }

  private void addToSecond(int id) {
    DynamicDataSourceContextHolder.push("second");
    try {
      add(id);
    } finally {
      DynamicDataSourceContextHolder.poll();
    }
  }

  private void addLeniently(int id) {
    try {
      blocks.lenient(() -> add(id));
    } catch (NoSuchElementException expected) {
      // The entry stays.
    }
  }

  @PostMapping("/add/{id}")
  String add(@PathVariable("id") int id) {
    jdbc.update(INSERT, id);
    return "added";
  }

  @PostMapping("/run")
  ResponseEntity<String> respond(@RequestBody List<Step> steps) {
    try {
      run(steps);
      return ResponseEntity.ok("done");
    } catch (RuntimeException error) {
      return ResponseEntity.internalServerError()
          .body(error + " " + NestedExceptionUtils.getRootCause(error));
    }
  }

  private void run(List<Step> steps) {
    for (Step step : steps) {
      switch (step.op()) {
        case "write" -> ways.get(step.text()).accept(step.number());
        case "transaction" -> blocks.global(() -> run(step.steps()));
        default -> throw new IllegalStateException("planned");
      }
    }
  }
}
