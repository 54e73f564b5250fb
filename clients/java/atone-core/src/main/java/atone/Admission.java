package atone;

import java.nio.ByteBuffer;
import java.nio.CharBuffer;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;

/** Begins global transactions. Each has a turn under max-concurrency, and the process's owner. */
final class Admission {
  /** The coordinator's limit for a name, in UTF-8. */
  private static final int MAX_NAME_BYTES = 256;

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
    if (SeataContext.isInTry()) {
      throw new AtoneException(
          "a global transaction cannot begin within a TCC try, whose writes Atone does not undo",
          null);
    }
    takeTurn(timeout);
    Admitted admitted = new Admitted();
    try {
      admitted.owner = ownership.acquire();
      String xid = control.create(shorten(name), timeout, admitted.owner);
      admitted.scope = new Scope(xid, new ConcurrentLinkedQueue<>());
      return admitted;
    } catch (RuntimeException | Error error) {
      admitted.close();
      throw error;
    }
  }

  /** Seata names a transaction after its method, with the full class of each parameter. */
  static String shorten(String name) {
    if (name == null) {
      return null;
    }
    // The encoder stops before the first character that does not fit.
    CharBuffer rest = CharBuffer.wrap(name);
    StandardCharsets.UTF_8.newEncoder().encode(rest, ByteBuffer.allocate(MAX_NAME_BYTES), true);
    return name.substring(0, rest.position());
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
