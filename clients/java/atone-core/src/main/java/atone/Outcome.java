package atone;

import java.util.ArrayList;
import java.util.List;
import java.util.function.Consumer;
import java.util.logging.Level;
import java.util.logging.Logger;

/**
 * Whether a transaction has committed, and the hooks that wait to learn it. They run in their
 * order.
 */
final class Outcome {
  private final List<Consumer<Boolean>> waiting = new ArrayList<>();
  private Boolean hasCommitted;

  void add(Consumer<Boolean> hook) {
    synchronized (this) {
      if (hasCommitted == null) {
        waiting.add(hook);
        return;
      }
    }
    run(hook);
  }

  void complete(boolean hasCommitted) {
    synchronized (this) {
      this.hasCommitted = hasCommitted;
    }
    waiting.forEach(this::run);
    waiting.clear();
  }

  private void run(Consumer<Boolean> hook) {
    try (Atone.Entered outside = Scope.enter(null)) {
      hook.accept(hasCommitted);
    } catch (RuntimeException error) {
      Logger.getLogger("atone").log(Level.SEVERE, "a commit hook failed", error);
    }
  }
}
