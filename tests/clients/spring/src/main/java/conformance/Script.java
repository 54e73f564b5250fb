package conformance;

import atone.Atone;
import java.net.URI;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicInteger;
import org.springframework.boot.web.client.RestTemplateBuilder;
import org.springframework.context.event.EventListener;
import org.springframework.http.HttpEntity;
import org.springframework.http.HttpHeaders;
import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;
import org.springframework.web.context.support.RequestHandledEvent;

/** Runs a request's steps. */
@RestController
public class Script {
  public static class Step {
    public String op;
    public String text;
    public int number;
    public List<Step> steps;
  }

  private static final ThreadLocal<Runnable> AFTER_RESPONSE = new ThreadLocal<>();

  private final Atone atone;
  private final Database database;
  private final Blocks blocks;
  private final Peer feign;
  private final RestTemplate template;
  private final RestTemplate built;
  private final FourthClient client;
  private final Executor executor;

  Script(
      Atone atone,
      Database database,
      Blocks blocks,
      Peer feign,
      RestTemplate template,
      RestTemplateBuilder templates,
      FourthClient client,
      Executor executor) {
    this.atone = atone;
    this.database = database;
    this.blocks = blocks;
    this.feign = feign;
    this.template = template;
    built = templates.build();
    this.client = client;
    this.executor = executor;
  }

  @PostMapping("/run")
  ResponseEntity<String> respond(@RequestBody List<Step> steps) {
    AtomicInteger status = new AtomicInteger(200);
    run(steps, status);
    return ResponseEntity.status(status.get()).body("done");
  }

  @EventListener(RequestHandledEvent.class)
  void logAccess() {
    Runnable log = AFTER_RESPONSE.get();
    AFTER_RESPONSE.remove();
    if (log != null) {
      log.run();
    }
  }

  private void run(List<Step> steps, AtomicInteger status) {
    for (Step step : steps) {
      Runnable rest = () -> run(step.steps, status);
      switch (step.op) {
        case "write":
          database.write(step.text, step.number);
          break;
        case "bypass":
          database.routed("direct", step.text, step.number);
          break;
        case "read":
          database.read(step.text);
          break;
        case "tenant":
        case "route":
          Database.within(App.ROUTE, "tenant", rest);
          break;
        case "lost_route":
          Database.within(App.LOST_ROUTE, "tenant", rest);
          break;
        case "after_response":
          AFTER_RESPONSE.set(rest);
          break;
        case "load":
          database.load(step.text, step.number);
          break;
        case "pay":
          database.pay(step.number);
          break;
        case "submitted":
          CompletableFuture.runAsync(rest, executor).join();
          break;
        case "abort":
          database.abort(step.number);
          break;
        case "add":
          database.add(step.number);
          break;
        case "transaction":
          if (step.text.equals("long")) {
            blocks.longLived(rest);
          } else if (step.number == 0) {
            blocks.global(rest);
          } else {
            blocks.repeated(rest);
          }
          break;
        case "detached":
          Atone.detached(() -> blocks.async(rest).join());
          break;
        case "after_commit":
          database.afterCommit(rest);
          break;
        case "reuse":
        case "unfinished":
          database.aroundBlocks(step);
          break;
        case "rejoin":
          String xid = Atone.current().get();
          Atone.detached(
              () ->
                  atone.join(
                      xid,
                      () -> {
                        rest.run();
                        return null;
                      }));
          break;
        case "on_commit":
          Atone.onCommit(rest);
          break;
        case "carried":
          blocks.async(rest).join();
          break;
        case "later":
          blocks.async(
              () -> {
                sleep(300);
                rest.run();
              });
          break;
        case "try":
          try {
            rest.run();
          } catch (RuntimeException ignored) {
            // The fallback.
          }
          break;
        case "call":
          call(step.text.split(" "), step.number, step.steps);
          break;
        case "sleep":
          sleep(step.number);
          break;
        case "status":
          status.set(step.number);
          break;
        default:
          throw new IllegalStateException(step.text);
      }
    }
  }

  private void call(String[] clientAndUrl, int key, List<Step> steps) {
    HttpHeaders headers = new HttpHeaders();
    if (key != 0) {
      headers.set("Idempotency-Key", String.valueOf(key));
    }
    HttpEntity<List<Step>> request = new HttpEntity<>(steps, headers);
    URI url = URI.create(clientAndUrl[1]);
    switch (clientAndUrl[0]) {
      case "feign":
        feign.run(url, headers.toSingleValueMap(), steps);
        break;
      case "template":
        template.postForObject(url, request, String.class);
        break;
      case "built":
        built.postForObject(url, request, String.class);
        break;
      default:
        client.post(url, request);
    }
  }

  private static void sleep(int milliseconds) {
    System.out.println("sleeping for " + milliseconds + " ms");
    try {
      Thread.sleep(milliseconds);
    } catch (InterruptedException error) {
      throw new IllegalStateException(error);
    }
  }
}
