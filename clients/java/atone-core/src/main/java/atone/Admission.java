package atone;

import java.time.Duration;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;

/** Begins global transactions. Each has a turn under max-concurrency, and the process's owner. */
final class Admission {
  private final Control control;
  private final Ownership ownership;
  private final Semaphore turns;

  Admission(Control control, Ownership ownership, int maxConcurrency) {
    this.control = control;
    this.ownership = ownership;
    turns = new Semaphore(maxConcurrency, true);
  }

  /** A transaction that has begun. Close it after the decision. */
  final class Admitted implements AutoCloseable {
    private final AtomicBoolean isClosed = new AtomicBoolean();
    private Owner owner;
    Scope scope;

    @Override
    public void close() {
      if (isClosed.getAndSet(true)) {
        return;
      }
      if (owner != null) {
        owner.release();
      }
      turns.release();
    }
  }

  Admitted begin(String name, Duration timeout) {
    takeTurn(timeout);
    Admitted admitted = new Admitted();
    try {
      admitted.owner = ownership.acquire();
      String xid = control.create(name, timeout, admitted.owner);
      admitted.scope = new Scope(xid, new ConcurrentLinkedQueue<>());
      return admitted;
    } catch (RuntimeException | Error error) {
      admitted.close();
      throw error;
    }
  }

  private void takeTurn(Duration timeout) {
    try {
      if (turns.tryAcquire(timeout.toMillis(), TimeUnit.MILLISECONDS)) {
        return;
      }
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
    throw new AtoneException(
        "the transaction did not get its turn within its timeout; see max-concurrency", null);
  }
}
