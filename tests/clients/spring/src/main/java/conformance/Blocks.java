package conformance;

import atone.spring.AtoneTransactional;
import java.util.concurrent.CompletableFuture;
import org.springframework.scheduling.annotation.Async;
import org.springframework.stereotype.Component;
import org.springframework.transaction.annotation.Transactional;

/** Runs code under each annotation. */
@Component
public class Blocks {
  @AtoneTransactional(timeout = "30s")
  public void global(Runnable work) {
    work.run();
  }

  @AtoneTransactional(name = "it's conformance", retries = 3)
  public void repeated(Runnable work) {
    work.run();
  }

  @AtoneTransactional(timeout = "600s")
  public void longLived(Runnable work) {
    work.run();
  }

  @Transactional
  public void local(Runnable work) {
    work.run();
  }

  @Async
  public CompletableFuture<Void> async(Runnable work) {
    work.run();
    return CompletableFuture.completedFuture(null);
  }
}
