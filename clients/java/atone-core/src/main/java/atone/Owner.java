package atone;

import java.io.BufferedReader;
import java.io.IOException;
import java.lang.management.ManagementFactory;
import java.nio.file.Files;
import java.nio.file.Paths;
import java.security.SecureRandom;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.IdentityHashMap;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.logging.Level;
import java.util.logging.Logger;
import javax.sql.DataSource;

/**
 * Makes this process the owner of its global transactions, so that Atone rolls them back when it
 * ends.
 *
 * <p>An owner is an id that one connection announces with {@code atone_own}. A daemon thread keeps
 * that connection, repeats the announcement, and reopens the connection when it breaks. A
 * transaction names the owner only while that works.
 */
final class Owner {
  /** How long after an owner's start a begin may wait for the first announcement. */
  private static final Duration FIRST_WAIT = Duration.ofSeconds(2);

  private static final Duration REPEAT_PAUSE = Duration.ofSeconds(2);

  /** The pause after a failure while transactions are open. Atone waits 5 s for an announcement. */
  private static final Duration REOPEN_PAUSE = Duration.ofMillis(500);

  /** An older announcement does not show that the connection is still open. */
  private static final Duration VALID_FOR = Duration.ofSeconds(4);

  /** An owner ends after this long without a transaction. */
  private static final Duration IDLE_TIMEOUT = Duration.ofSeconds(60);

  private static final int ANSWER_TIMEOUT_MS = 10_000;
  private static final int MAX_HOST_LENGTH = 63;
  private static final AtomicBoolean HAS_WARNED = new AtomicBoolean();

  /** The running owners by their source, because two sources may lead to different clusters. */
  private static final Map<DataSource, Owner> RUNNING = new IdentityHashMap<>();

  final String id = newId();
  private final OwnerSource source;
  private final CountDownLatch started;
  private final long startTime = System.nanoTime();

  /** Only the owner's thread uses the connection. */
  private Connection connection;

  /** Why the last announcement has failed, or null. */
  private String failure;

  private boolean hasEnded;
  private int transactions;
  private long lastUsed = startTime;
  private long validUntil = startTime;

  private Owner(OwnerSource source, boolean shouldWait) {
    this.source = source;
    started = new CountDownLatch(shouldWait ? 1 : 0);
  }

  /** Returns the owner of this source. It is started if there is none. */
  static Owner running(OwnerSource source, boolean shouldWait) {
    synchronized (RUNNING) {
      Owner owner = RUNNING.get(source.dataSource);
      if (owner == null || !owner.keepRunning()) {
        owner = new Owner(source, shouldWait);
        Thread thread = new Thread(owner::run, "atone owner");
        thread.setDaemon(true);
        thread.start();
        RUNNING.put(source.dataSource, owner);
      }
      return owner;
    }
  }

  /** Restarts the idle timeout. Returns false if the owner has already ended. */
  synchronized boolean keepRunning() {
    lastUsed = System.nanoTime();
    return !hasEnded;
  }

  synchronized boolean hasFailed() {
    return failure != null;
  }

  /** Returns whether a new transaction may name this owner. If so, release must follow its end. */
  boolean acquire() {
    try {
      started.await(startTime + FIRST_WAIT.toNanos() - System.nanoTime(), TimeUnit.NANOSECONDS);
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
    synchronized (this) {
      long now = System.nanoTime();
      if (hasEnded || now - validUntil >= 0) {
        warn(failure == null ? "the announcement is late" : failure);
        return false;
      }
      transactions++;
      return true;
    }
  }

  synchronized void release() {
    transactions--;
    lastUsed = System.nanoTime();
  }

  private void run() {
    try {
      do {
        Duration pause = announce();
        started.countDown();
        Control.pause(pause.toMillis());
        // An interrupt must not end the owner of open transactions.
      } while (!endIfIdle(Thread.interrupted() || source.isClosed()));
    } finally {
      synchronized (this) {
        hasEnded = true;
      }
      synchronized (RUNNING) {
        RUNNING.remove(source.dataSource, this);
      }
      close();
    }
  }

  private synchronized boolean endIfIdle(boolean isShuttingDown) {
    boolean isIdle = System.nanoTime() - lastUsed >= IDLE_TIMEOUT.toNanos();
    hasEnded = transactions == 0 && (isShuttingDown || isIdle);
    return hasEnded;
  }

  /** Returns the pause until the next announcement. */
  private Duration announce() {
    try {
      if (connection == null) {
        connection = source.connect();
        connection.setNetworkTimeout(Runnable::run, ANSWER_TIMEOUT_MS);
        connection.setAutoCommit(true);
      }
      try (Statement statement = connection.createStatement()) {
        statement.execute("SELECT atone_own('" + id + "')");
      }
      return recordSuccess();
    } catch (SQLException | ReflectiveOperationException | RuntimeException error) {
      Duration pause = recordFailure(error);
      close();
      return pause;
    }
  }

  private synchronized Duration recordSuccess() {
    failure = null;
    validUntil = System.nanoTime() + VALID_FOR.toNanos();
    return REPEAT_PAUSE;
  }

  private synchronized Duration recordFailure(Exception error) {
    failure = describe(error);
    validUntil = startTime;
    if (transactions > 0) {
      return REOPEN_PAUSE;
    }
    return REPEAT_PAUSE;
  }

  private void close() {
    try {
      if (connection != null) {
        connection.close();
      }
    } catch (SQLException | RuntimeException broken) {
      // Only a connection that is already broken fails to close.
    }
    connection = null;
  }

  private static String describe(Exception error) {
    if (error instanceof AtoneException) {
      return error.getMessage();
    }
    // A driver's message may contain the connection's URL.
    String code = error instanceof SQLException ? ((SQLException) error).getSQLState() : null;
    return "the announcement failed with " + (code == null ? error.getClass().getName() : code);
  }

  private static String newId() {
    String host = hostName().replaceAll("[^A-Za-z0-9._-]", "-");
    String shortHost = host.substring(0, Math.min(host.length(), MAX_HOST_LENGTH));
    String random = String.format("%016x", new SecureRandom().nextLong());
    return processId() + "@" + shortHost + ":" + random;
  }

  private static Object processId() {
    try {
      Class<?> handle = Class.forName("java.lang.ProcessHandle");
      return handle.getMethod("pid").invoke(handle.getMethod("current").invoke(null));
    } catch (ReflectiveOperationException java8) {
      return ManagementFactory.getRuntimeMXBean().getName().split("@")[0];
    }
  }

  /** InetAddress would ask the DNS, which can take seconds. */
  private static String hostName() {
    try (BufferedReader file = Files.newBufferedReader(Paths.get("/proc/sys/kernel/hostname"))) {
      return String.valueOf(file.readLine());
    } catch (IOException notLinux) {
      Map<String, String> variables = System.getenv();
      return variables.getOrDefault("HOSTNAME", variables.getOrDefault("COMPUTERNAME", "unknown"));
    }
  }

  private static void warn(String cause) {
    if (!HAS_WARNED.getAndSet(true)) {
      String message =
          "a global transaction has no owner, so a crash would leave its locks until its timeout: ";
      Logger.getLogger("atone").log(Level.WARNING, message + cause);
    }
  }
}
