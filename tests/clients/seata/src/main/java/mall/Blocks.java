package mall;

import atone.spring.AtoneTransactional;
import io.seata.spring.annotation.GlobalTransactional;
import io.seata.tm.api.transaction.Propagation;
import java.util.concurrent.CompletableFuture;
import org.springframework.boot.autoconfigure.jdbc.DataSourceProperties;
import org.springframework.context.annotation.Profile;
import org.springframework.stereotype.Component;

/** Runs code under the annotation of the service's step. */
public interface Blocks {
  void required(Runnable work);

  void requiresNew(Runnable work);

  void notSupported(Runnable work);

  /** Runs the work, and returns the result that it is given. */
  CompletableFuture<?> returning(Runnable work, CompletableFuture<?> result);

  /** Seata names the transaction after this method's signature, which exceeds 256 bytes. */
  void withLongSignature(
      Runnable work,
      DataSourceProperties first,
      DataSourceProperties second,
      DataSourceProperties third,
      DataSourceProperties fourth);

  @Component
  @Profile({"step1", "step3", "step5"})
  class OfSeata implements Blocks {
    @Override
    @GlobalTransactional
    public void required(Runnable work) {
      work.run();
    }

    @Override
    @GlobalTransactional(propagation = Propagation.REQUIRES_NEW)
    public void requiresNew(Runnable work) {
      work.run();
    }

    @Override
    @GlobalTransactional(propagation = Propagation.NOT_SUPPORTED)
    public void notSupported(Runnable work) {
      work.run();
    }

    @Override
    @GlobalTransactional
    public CompletableFuture<?> returning(Runnable work, CompletableFuture<?> result) {
      work.run();
      return result;
    }

    @Override
    @GlobalTransactional
    public void withLongSignature(
        Runnable work,
        DataSourceProperties first,
        DataSourceProperties second,
        DataSourceProperties third,
        DataSourceProperties fourth) {
      work.run();
    }
  }

  @Component
  @Profile({"step6", "step7"})
  class OfAtone implements Blocks {
    @Override
    @AtoneTransactional
    public void required(Runnable work) {
      work.run();
    }

    @Override
    @AtoneTransactional(propagation = atone.spring.Propagation.REQUIRES_NEW)
    public void requiresNew(Runnable work) {
      work.run();
    }

    @Override
    @AtoneTransactional(propagation = atone.spring.Propagation.NOT_SUPPORTED)
    public void notSupported(Runnable work) {
      work.run();
    }

    @Override
    @AtoneTransactional
    public CompletableFuture<?> returning(Runnable work, CompletableFuture<?> result) {
      work.run();
      return result;
    }

    @Override
    @AtoneTransactional
    public void withLongSignature(
        Runnable work,
        DataSourceProperties first,
        DataSourceProperties second,
        DataSourceProperties third,
        DataSourceProperties fourth) {
      work.run();
    }
  }
}
