package atone.spring;

import atone.Atone;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * Gives a thread-local context, such as the tenant, back to the commit hooks that have waited for
 * the global commit. Declare a bean of this type for each context of your own.
 */
@FunctionalInterface
public interface CommitHookContext {
  /**
   * Is called at the local commit, on its thread. The result must set the context of that moment,
   * run the hook, and restore the context that it found.
   */
  Runnable carry(Runnable hook);

  /** A context that is read and set by these functions. Both must accept its absence. */
  static <T> CommitHookContext of(Supplier<T> get, Consumer<T> set) {
    return hook -> {
      T captured = get.get();
      return () -> {
        T before = get.get();
        set.accept(captured);
        try {
          hook.run();
        } finally {
          set.accept(before);
        }
      };
    };
  }

  /**
   * Within a commit hook, runs work that writes to another database or schema on purpose. It is
   * needed only if the hook does not choose that by the key of a routing source.
   */
  static <T, E extends Throwable> T elsewhere(Atone.Work<T, E> work) throws E {
    try (Atone.Entered unchecked = HookRoutes.enter(null)) {
      return work.run();
    }
  }
}
