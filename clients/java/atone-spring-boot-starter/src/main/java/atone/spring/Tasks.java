package atone.spring;

import atone.Atone;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.function.Supplier;

/** Gives a task the transaction of the thread that hands it to an executor. */
final class Tasks {
  private static final ThreadLocal<Boolean> IS_CARRYING = ThreadLocal.withInitial(() -> true);

  private Tasks() {}

  /** Chooses whether this thread's tasks get its transaction, until the result is closed. */
  static Atone.Entered setCarrying(boolean isCarrying) {
    boolean before = IS_CARRYING.get();
    IS_CARRYING.set(isCarrying);
    return () -> IS_CARRYING.set(before);
  }

  private static boolean staysOutside(Object task) {
    return task == null || !Atone.isActive() || !IS_CARRYING.get();
  }

  static Runnable carry(Runnable task) {
    return staysOutside(task) ? task : Atone.carry(task);
  }

  static <T> Callable<T> carry(Callable<T> task) {
    if (staysOutside(task)) {
      return task;
    }
    Supplier<Atone.Entered> transaction = Atone.capture();
    return () -> {
      try (Atone.Entered entered = transaction.get()) {
        return task.call();
      }
    };
  }

  static <T> List<Callable<T>> carryAll(Collection<? extends Callable<T>> tasks) {
    List<Callable<T>> carried = new ArrayList<>();
    for (Callable<T> task : tasks) {
      carried.add(carry(task));
    }
    return carried;
  }
}
