package stacks;

import atone.spring.AtoneTransactional;
import com.baomidou.dynamic.datasource.annotation.DSTransactional;
import java.util.NoSuchElementException;
import org.springframework.stereotype.Component;

/** Runs code under each annotation. */
@Component
public class Blocks {
  /** The planned failure is an IllegalStateException. */
  @AtoneTransactional(
      noRollbackFor = RuntimeException.class,
      rollbackFor = IllegalStateException.class)
  public void global(Runnable work) {
    work.run();
  }

  @AtoneTransactional(noRollbackFor = NoSuchElementException.class)
  public void lenient(Runnable work) {
    work.run();
    throw new NoSuchElementException();
  }

  @DSTransactional
  public void dynamic(Runnable work) {
    work.run();
  }
}
