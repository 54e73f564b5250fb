package conformance;

import atone.Atone;
import java.net.URI;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import org.springframework.boot.web.client.RestTemplateBuilder;
import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;

/** Runs a request's steps. */
@RestController
public class Script {
  public record Step(String op, String text, int number, List<Step> steps) {}

  private final Atone atone;
  private final Database database;
  private final Blocks blocks;
  private final Peer feign;
  private final RestTemplate template;
  private final RestTemplate built;
  private final RestClient client;

  Script(
      Atone atone,
      Database database,
      Blocks blocks,
      Peer feign,
      RestTemplate template,
      RestTemplateBuilder templates,
      RestClient.Builder clients) {
    this.atone = atone;
    this.database = database;
    this.blocks = blocks;
    this.feign = feign;
    this.template = template;
    built = templates.build();
    client = clients.build();
  }

  @PostMapping("/run")
  ResponseEntity<String> respond(@RequestBody List<Step> steps) {
    var status = new AtomicInteger(200);
    run(steps, status);
    return ResponseEntity.status(status.get()).body("done");
  }

  private void run(List<Step> steps, AtomicInteger status) {
    for (Step step : steps) {
      Runnable rest = () -> run(step.steps(), status);
      switch (step.op()) {
        case "write" -> database.write(step.text(), step.number());
        case "bypass" -> database.routed("direct", step.text(), step.number());
        case "abort" -> database.abort(step.number());
        case "add" -> database.add(step.number());
        case "transaction" -> {
          if (step.text().equals("long")) {
            blocks.longLived(rest);
          } else if (step.number() == 0) {
            blocks.global(rest);
          } else {
            blocks.repeated(rest);
          }
        }
        case "detached" -> Atone.detached(() -> blocks.async(rest).join());
        case "after_commit" -> database.afterCommit(rest);
        case "reuse", "unfinished" -> database.aroundBlocks(step);
        case "rejoin" -> {
          String xid = Atone.current().orElseThrow();
          Atone.detached(
              () ->
                  atone.join(
                      xid,
                      () -> {
                        rest.run();
                        return null;
                      }));
        }
        case "on_commit" -> Atone.onCommit(rest);
        case "carried" -> blocks.async(rest).join();
        case "later" ->
            blocks.async(
                () -> {
                  sleep(300);
                  rest.run();
                });
        case "try" -> {
          try {
            rest.run();
          } catch (RuntimeException ignored) {
            // The fallback.
          }
        }
        case "call" -> call(step.text().split(" "), step.steps());
        case "sleep" -> sleep(step.number());
        case "status" -> status.set(step.number());
        default -> throw new IllegalStateException(step.text());
      }
    }
  }

  private void call(String[] clientAndUrl, List<Step> steps) {
    var url = URI.create(clientAndUrl[1]);
    switch (clientAndUrl[0]) {
      case "feign" -> feign.run(url, steps);
      case "template" -> template.postForObject(url, steps, String.class);
      case "built" -> built.postForObject(url, steps, String.class);
      default -> client.post().uri(url).body(steps).retrieve().toBodilessEntity();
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
