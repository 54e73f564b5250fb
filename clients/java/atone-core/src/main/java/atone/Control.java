package atone;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Collections;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;
import java.util.logging.Level;
import java.util.logging.Logger;
import javax.sql.DataSource;

/** Begins and decides global transactions, with Atone's SQL functions. */
final class Control {
  private static final Duration REPEAT_FOR = Duration.ofSeconds(10);
  private static final long REPEAT_PAUSE_MS = 250;
  private static final long POLL_PAUSE_MS = 100;

  /** A transaction lasts for at most ten minutes. */
  private static final Duration POLL_FOR = Duration.ofMinutes(11);

  private static final ScheduledThreadPoolExecutor POLLER =
      new ScheduledThreadPoolExecutor(
          2,
          task -> {
            Thread thread = new Thread(task, "atone commit hooks");
            thread.setDaemon(true);
            return thread;
          });

  private static final String FINISHED = "25006";

  /** A commit's error if the transaction has read a change that was then rolled back. */
  private static final String READ_UNDONE = "40001";

  static {
    POLLER.setRemoveOnCancelPolicy(true);
  }

  private final Supplier<DataSource> source;

  Control(Supplier<DataSource> source) {
    this.source = source;
  }

  static Future<?> schedule(Runnable task, long delayMs) {
    return POLLER.schedule(task, delayMs, TimeUnit.MILLISECONDS);
  }

  /** Begins a transaction. The owner may be null. */
  String create(String name, Duration timeout, Owner owner) {
    String milliseconds = String.valueOf(timeout.toMillis());
    String options = owner == null ? "strict" : "strict,owner=" + owner.id;
    try {
      return call("atone_create", name, milliseconds, options);
    } catch (SQLException error) {
      throw new AtoneException("cannot begin a global transaction: " + error.getMessage(), error);
    }
  }

  void commit(Scope scope) {
    try {
      decide("atone_commit", scope.xid);
    } catch (SQLException error) {
      scope.observe(error);
      throw isRefusal(error)
          ? new AtoneException.RolledBack(error)
          : new AtoneException.OutcomeUnknown(scope.xid, error);
    }
  }

  private static boolean isRefusal(SQLException error) {
    return FINISHED.equals(error.getSQLState()) || READ_UNDONE.equals(error.getSQLState());
  }

  /** Returns whether everything is undone. If Atone cannot be reached, the timeout undoes it. */
  boolean rollback(String xid) {
    try {
      return decide("atone_rollback", xid).equals("rolled_back");
    } catch (SQLException error) {
      // The message may contain the xid.
      Logger.getLogger("atone")
          .log(Level.WARNING, "a global rollback failed with SQLSTATE {0}", error.getSQLState());
      return false;
    }
  }

  /** Completes the scope's outcome in the background, once the transaction is decided. */
  void askForOutcome(Scope scope) {
    poll(scope, System.nanoTime());
  }

  private void poll(Scope scope, long start) {
    Runnable ask =
        () -> {
          String status;
          try {
            status = call("atone_status", scope.xid);
          } catch (SQLException | RuntimeException unreachable) {
            status = System.nanoTime() - start < POLL_FOR.toNanos() ? "active" : "unknown";
          }
          if (status.equals("active")) {
            poll(scope, start);
          } else if (status.equals("unknown")) {
            Logger.getLogger("atone")
                .warning(
                    "commit hooks were dropped, because the outcome of their transaction is"
                        + " unknown");
          } else {
            scope.outcome.complete(status.equals("committed"));
          }
        };
    schedule(ask, POLL_PAUSE_MS);
  }

  /** Both decisions are idempotent, so they are repeated until there is an answer. */
  private String decide(String function, String xid) throws SQLException {
    long start = System.nanoTime();
    while (true) {
      try {
        return call(function, xid);
      } catch (SQLException error) {
        if (isRefusal(error)
            || error instanceof NotAtoneException
            || System.nanoTime() - start > REPEAT_FOR.toNanos()
            || !pause(REPEAT_PAUSE_MS)) {
          throw error;
        }
      }
    }
  }

  /** Returns false if the thread is interrupted. */
  static boolean pause(long milliseconds) {
    try {
      Thread.sleep(milliseconds);
      return true;
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
      return false;
    }
  }

  private String call(String function, String... arguments) throws SQLException {
    String marks = String.join(", ", Collections.nCopies(arguments.length, "?"));
    try (Atone.Entered outside = Scope.enter(null);
        Connection connection = source.get().getConnection();
        PreparedStatement statement =
            connection.prepareStatement("SELECT " + function + "(" + marks + ")")) {
      connection.setAutoCommit(true);
      for (int at = 0; at < arguments.length; at++) {
        statement.setString(at + 1, arguments[at]);
      }
      try (ResultSet row = statement.executeQuery()) {
        row.next();
        return row.getString(1);
      }
    } catch (SQLException error) {
      throw NotAtoneException.explain(error);
    }
  }
}
