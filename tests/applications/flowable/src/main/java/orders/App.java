package orders;

import atone.Atone;
import atone.AtoneDataSource;
import com.alibaba.druid.pool.DruidDataSource;
import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Executors;
import java.util.stream.IntStream;
import org.flowable.engine.ProcessEngine;
import org.flowable.engine.impl.cfg.StandaloneProcessEngineConfiguration;

/**
 * Serves an order process, and runs its users. See tests/applications/README.md for the arguments.
 */
public record App(ProcessEngine engine, Books books, Atone atone) {
  static final int PLANNED_FAILURE = 418;
  private static final int USERS = 8;
  private static final int PRODUCTS = 3;

  public static void main(String[] args) throws Exception {
    Thread.currentThread()
        .setUncaughtExceptionHandler(
            (thread, error) -> {
              error.printStackTrace();
              System.exit(1);
            });
    boolean direct = args[0].equals("direct");
    var pool = pool(args[1], args[2]);
    var decisions = pool(args[1], args[2]);
    var books = new Books(new AtoneDataSource(pool));
    var app = new App(engine(pool, direct), books, new Atone(() -> decisions));
    if (direct) {
      app.books.create();
      app.engine
          .getRepositoryService()
          .createDeployment()
          .addClasspathResource("order.bpmn20.xml")
          .deploy();
    }
    var server =
        HttpServer.create(new InetSocketAddress("127.0.0.1", Integer.parseInt(args[3])), 0);
    server.createContext("/", app::handle);
    server.setExecutor(Executors.newFixedThreadPool(USERS));
    server.start();

    boolean hasRollbacks = args[0].equals("atone");
    int first = USERS * List.of("direct", "commits", "atone").indexOf(args[0]);
    var users =
        IntStream.range(first, first + USERS)
            .mapToObj(n -> new User(args[4], n, hasRollbacks))
            .toList();
    users.forEach(Thread::start);
    for (var user : users) {
      user.join();
    }
    app.engine.close();
    System.exit(0);
  }

  private static DruidDataSource pool(String family, String port) {
    var pool = new DruidDataSource();
    String url =
        family.equals("postgres")
            ? "jdbc:postgresql://127.0.0.1:%s/shop"
            : "jdbc:mysql://127.0.0.1:%s/shop?allowPublicKeyRetrieval=true&nullDatabaseMeansCurrent=true";
    pool.setUrl(url.formatted(port));
    pool.setUsername("app");
    pool.setPassword("app-password");
    pool.setMaxActive(3 * USERS);
    return pool;
  }

  private static ProcessEngine engine(DruidDataSource pool, boolean createsTables) {
    var configuration = new StandaloneProcessEngineConfiguration();
    configuration.setDataSource(pool);
    configuration.setDatabaseSchemaUpdate(String.valueOf(createsTables));
    configuration.setDisableIdmEngine(true);
    configuration.setDisableEventRegistry(true);
    configuration.setAsyncExecutorActivate(true);
    // UUIDs, as under Spring Boot. Blocks of ids would need exclude_tables.
    configuration.setIdGenerator(() -> UUID.randomUUID().toString());
    configuration.setCustomPreCommandInterceptors(List.of(new Errors()));
    return configuration.buildProcessEngine();
  }

  private void handle(HttpExchange exchange) throws IOException {
    String xid = exchange.getRequestHeaders().getFirst("Atone-Xid");
    boolean fails = Boolean.parseBoolean(exchange.getRequestHeaders().getFirst("Fail"));
    var uri = exchange.getRequestURI();
    int status = PLANNED_FAILURE;
    try (var participant = xid == null ? null : atone.join(xid);
        var entered = participant == null ? null : participant.enter()) {
      if (!fails) {
        status = serve(uri.getPath(), uri.getQuery()) ? 200 : 404;
      } else if (xid != null) {
        serve(uri.getPath(), uri.getQuery());
        Errors.ROLLED_BACK.add(xid);
      }
    } catch (Exception error) {
      Errors.print("FAILED", uri.toString(), error);
      status = 500;
    }
    exchange.sendResponseHeaders(status, -1);
    exchange.close();
  }

  private boolean serve(String path, String order) throws Exception {
    int number = Integer.parseInt(order);
    var task = engine.getTaskService().createTaskQuery().processInstanceBusinessKey(order);
    switch (path) {
      case "/order" -> {
        books.sell(number % PRODUCTS);
        engine.getRuntimeService().startProcessInstanceByKey("order", order);
      }
      case "/pay" -> {
        books.pay(number % PRODUCTS);
        engine.getTaskService().complete(task.singleResult().getId());
      }
      case "/packed" -> {
        return task.count() > 0;
      }
      case "/shipped" -> {
        var running = engine.getRuntimeService().createProcessInstanceQuery();
        return running.processInstanceBusinessKey(order).count() == 0;
      }
      default -> throw new IllegalArgumentException(path);
    }
    // Jobs run after, across and before the decision.
    Thread.sleep(number % 4 * 100);
    return true;
  }
}
