package mall;

import com.baomidou.dynamic.datasource.toolkit.DynamicDataSourceContextHolder;
import com.baomidou.mybatisplus.core.mapper.BaseMapper;
import java.io.Serializable;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import org.apache.ibatis.annotations.Mapper;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.util.function.SingletonSupplier;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;

/** Runs a request's steps. */
@RestController
public class Script {
  public static class Step implements Serializable {
    public String op;
    public String text;
    public int number;
    public List<Step> steps;
  }

  public static class Entry {
    public Long id;
  }

  @Mapper
  public interface Entries extends BaseMapper<Entry> {}

  @Autowired Blocks blocks;

  @Autowired(required = false)
  Tcc tcc;

  @Autowired Entries entries;
  @Autowired JdbcTemplate jdbc;
  @Autowired TransactionTemplate local;
  @Autowired RestTemplate template;
  @Autowired Remote.Peer peer;
  @Autowired Remote.Hasty hasty;
  @Autowired Remote.Absent absent;
  @Autowired Remote.New added;
  private final Supplier<Remote> dubbo =
      SingletonSupplier.of(() -> Remote.OverDubbo.serve(this::run));

  @PostMapping("/run")
  public String run(@RequestBody List<Step> steps) {
    steps.forEach(step -> run(step, () -> run(step.steps)));
    return "succeeded";
  }

  private void run(Step step, Runnable rest) {
    switch (step.op) {
      case "write":
        Entry entry = new Entry();
        entry.id = (long) step.number;
        entries.insert(entry);
        break;
      case "sql":
        jdbc.execute(step.text);
        break;
      case "transaction":
        blocks.required(rest);
        break;
      case "requires_new":
        blocks.requiresNew(rest);
        break;
      case "not_supported":
        blocks.notSupported(rest);
        break;
      case "long_signature":
        blocks.withLongSignature(rest, null, null, null, null);
        break;
      case "failed_future":
        CompletableFuture<?> failed = new CompletableFuture<>();
        failed.completeExceptionally(new IllegalStateException("planned"));
        blocks.returning(rest, failed).join();
        break;
      case "tcc":
        tcc.reserve(step.number);
        break;
      case "fenced_tcc":
        tcc.reserveWithFence(step.number);
        break;
      case "local":
        local.executeWithoutResult(status -> rest.run());
        break;
      case "after_commit":
        local.executeWithoutResult(status -> afterCommit(rest));
        break;
      case "other_source":
        DynamicDataSourceContextHolder.push("other");
        try {
          rest.run();
        } finally {
          DynamicDataSourceContextHolder.poll();
        }
        break;
      case "try":
        try {
          rest.run();
        } catch (RuntimeException ignored) {
          // The fallback.
        }
        break;
      case "call":
        String reply = client(step.text.trim()).run(step.steps);
        if (reply != null && reply.startsWith("failed")) {
          throw new IllegalStateException(reply);
        }
        break;
      case "sleep":
        try {
          Thread.sleep(step.number);
        } catch (InterruptedException error) {
          throw new IllegalStateException(error);
        }
        break;
      default:
        throw new IllegalStateException("planned");
    }
  }

  private static void afterCommit(Runnable hook) {
    TransactionSynchronizationManager.registerSynchronization(
        new TransactionSynchronization() {
          @Override
          public void afterCommit() {
            hook.run();
          }
        });
  }

  private Remote client(String name) {
    switch (name) {
      case "peer":
        return peer;
      case "hasty":
        return hasty;
      case "absent":
        return absent;
      case "new":
        return added;
      case "dubbo":
        return dubbo.get();
      default:
        return steps -> template.postForObject("http://peer/run", steps, String.class);
    }
  }
}
