package atone;

import java.time.Duration;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Predicate;
import java.util.function.Supplier;
import java.util.stream.Stream;

/** Runs one piece of work in a global transaction, and decides that. */
final class Block<T, E extends Throwable> {
  private static final long MAX_BACKOFF_MS = 100;

  static volatile Supplier<OrmSessions> ormSessions = () -> OrmSessions.NONE;

  private final Atone.Work<T, E> work;
  private final Duration timeout;
  private final Predicate<Throwable> rollsBack;

  /** The work's last result, or else what it has thrown. */
  private T result;

  private Throwable thrown;

  Block(Atone.Work<T, E> work, Duration timeout, Predicate<Throwable> rollsBack) {
    this.work = work;
    this.timeout = timeout;
    this.rollsBack = rollsBack;
  }

  /** Runs it in a transaction that an outer block or another service decides. */
  T runNested(Scope scope) throws E {
    int before = scope.writes.get();
    boolean isOutermost = scope.awaitsOutermostBlock.getAndSet(false);
    Throwable failure = runWork();
    // Seata's client commits whenever its method returns, even with a future that has failed.
    boolean isHiddenFromSeata = isOutermost && result != null;
    if (failure != null && (isHiddenFromSeata || scope.writes.get() > before)) {
      scope.failure = failure;
    }
    return outcome();
  }

  /** Runs it in a new transaction, and again after each conflict. */
  T run(Control control, Admission admission, String name, int retries) throws E {
    OrmSessions sessions = ormSessions.get();
    for (int attempt = 0; ; attempt++) {
      Scope scope;
      boolean mayRepeat;
      try (Admission.Admitted admitted = admission.begin(name, timeout)) {
        scope = admitted.scope;
        mayRepeat = attempt(control, scope);
      }
      if (scope.isCommitted) {
        Coverage.warnIfEmpty(scope, name);
        scope.outcome.complete(true);
        scope.onCommit.forEach(Runnable::run);
      } else {
        sessions.clear();
      }
      if (!mayRepeat || attempt == retries) {
        return outcome();
      }
      String obstacle = sessions.obstacleToRetry();
      if (obstacle != null) {
        Coverage.warnOnce(
            "the global transaction " + name + " is not retried, because " + obstacle);
        return outcome();
      }
      Control.pause(ThreadLocalRandom.current().nextLong(MAX_BACKOFF_MS * (attempt + 1)));
    }
  }

  /** Returns whether the attempt is wholly undone, and has met a conflict. */
  private boolean attempt(Control control, Scope scope) {
    Throwable failure;
    try (Atone.Entered entered = Scope.enter(scope)) {
      failure = runWork();
    }
    if (failure == null) {
      try {
        commit(control, scope);
        return false;
      } catch (AtoneException.OutcomeUnknown unknown) {
        scope.isRolledBack = true;
        thrown = unknown;
        control.askForOutcome(scope);
        return false;
      } catch (AtoneException refused) {
        thrown = refused;
      }
    }
    scope.isRolledBack = true;
    scope.hasEnded = true;
    boolean isUndone = control.rollback(scope.xid);
    scope.outcome.complete(false);
    return isUndone && scope.hasConflict;
  }

  private static void commit(Control control, Scope scope) {
    Throwable obstacle = scope.obstacleToOwnCommit();
    if (obstacle != null) {
      throw new AtoneException.RolledBack(obstacle);
    }
    scope.hasEnded = true;
    control.commit(scope);
    scope.isCommitted = true;
  }

  /** Runs the work to its end. Returns its failure if that calls for a rollback, or else null. */
  private Throwable runWork() {
    thrown = null;
    try {
      result = work.run();
    } catch (Throwable error) {
      thrown = error;
      return rollsBack.test(error) ? error : null;
    }
    try {
      awaitResult();
    } catch (ExecutionException failed) {
      // The caller gets the failed future itself.
      return rollsBack.test(failed.getCause()) ? failed.getCause() : null;
    } catch (InterruptedException | TimeoutException | RuntimeException unfinished) {
      if (unfinished instanceof InterruptedException) {
        Thread.currentThread().interrupt();
      }
      thrown = new AtoneException.RolledBack(unfinished);
    }
    return thrown;
  }

  /** The work of a future or a publisher would otherwise come after the commit. */
  private void awaitResult() throws ExecutionException, InterruptedException, TimeoutException {
    if (result instanceof Future) {
      ((Future<?>) result).get(timeout.toMillis(), TimeUnit.MILLISECONDS);
    } else if (result instanceof CompletionStage) {
      ((CompletionStage<?>) result)
          .toCompletableFuture()
          .get(timeout.toMillis(), TimeUnit.MILLISECONDS);
    } else if (result != null && isPublisher(result.getClass())) {
      throw new IllegalStateException(
          "the block returned a publisher, whose work would run after the commit; call block()"
              + " inside it");
    }
  }

  private static boolean isPublisher(Class<?> type) {
    return type != null
        && (type.getName().equals("java.util.concurrent.Flow$Publisher")
            || type.getName().equals("org.reactivestreams.Publisher")
            || isPublisher(type.getSuperclass())
            || Stream.of(type.getInterfaces()).anyMatch(Block::isPublisher));
  }

  /** The work can have thrown only an E or an unchecked exception. */
  @SuppressWarnings("unchecked")
  private T outcome() throws E {
    if (thrown != null) {
      throw (E) thrown;
    }
    return result;
  }
}
