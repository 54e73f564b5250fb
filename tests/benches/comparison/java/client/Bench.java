import com.fasterxml.jackson.databind.ObjectMapper;
import com.zaxxer.hikari.HikariConfig;
import com.zaxxer.hikari.HikariDataSource;
import io.seata.core.context.RootContext;
import io.seata.core.model.GlobalStatus;
import io.seata.rm.RMClient;
import io.seata.rm.datasource.DataSourceProxy;
import io.seata.tm.TMClient;
import io.seata.tm.api.GlobalTransaction;
import io.seata.tm.api.GlobalTransactionContext;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import javax.sql.DataSource;

/**
 * The load generator: transactions over two database servers. Each mode has its own JVM.
 *
 * <p>Arguments: {@code mode user password}, then {@code name pool_size url url} for each pair of
 * servers. Each line of standard input is one run, {@code pair workload clients ramp_seconds
 * seconds}, and is answered by one line of JSON.
 */
public final class Bench {
  static final int ROWS = 10_000;

  enum Workload {
    /** See {@link Tpcc}. */
    TPCC,
    /** Two branches of one UPDATE of a random row. */
    UPDATE,
    /** Two branches of BEGIN, SELECT, UPDATE, INSERT, COMMIT. */
    ORDER,
    /** Like UPDATE, but in the first database all clients update the same row. */
    HOT,
    /** Like UPDATE, but rolled back globally. */
    ROLLBACK,
    /** Like ORDER, on pools that prepare statements on the server. */
    PREPARED,
    /** Like ORDER on a hot row, with a call to another service between the branches. */
    CALL,
    /** Like CALL, on a table whose column is a declared counter in Atone. */
    COUNTER;

    boolean calls() {
      return this == CALL || this == COUNTER;
    }

    boolean orders() {
      return this == ORDER || this == PREPARED || calls();
    }

    String table() {
      return this == COUNTER ? "stock" : "account";
    }

    void callBefore(int branch) {
      if (calls() && branch > 0) LockSupport.parkNanos(20_000_000);
    }

    int row(int branch) {
      boolean hot = this == HOT || calls();
      return hot && branch == 0 ? 1 : 1 + ThreadLocalRandom.current().nextInt(ROWS);
    }
  }

  /** One transaction. It returns if it ended as the workload wants, and throws otherwise. */
  interface Mode {
    void transact(Workload w) throws Exception;
  }

  /**
   * The application's statements, which are the same in every mode. {@code tag} is a comment or
   * empty.
   */
  static void statements(Connection c, Workload w, int id, String tag) throws SQLException {
    if (w.orders()) {
      try (PreparedStatement s =
          c.prepareStatement(tag + "SELECT v, note FROM " + w.table() + " WHERE id = ?")) {
        s.setInt(1, id);
        try (ResultSet r = s.executeQuery()) {
          if (!r.next()) throw new SQLException("no such row");
        }
      }
    }
    try (PreparedStatement s =
        c.prepareStatement(tag + "UPDATE " + w.table() + " SET v = v + 1 WHERE id = ?")) {
      s.setInt(1, id);
      if (s.executeUpdate() != 1) throw new SQLException("no such row");
    }
    if (w.orders()) {
      try (PreparedStatement s =
          c.prepareStatement(
              tag + "INSERT INTO entry (account_id, amount, note) VALUES (?, ?, ?)")) {
        s.setInt(1, id);
        s.setInt(2, 1);
        s.setString(3, "one teapot, gift wrapped");
        s.executeUpdate();
      }
    }
  }

  /** One local transaction: autocommit if it is one statement. */
  static void branch(Connection c, Workload w, int branch, String tag) throws SQLException {
    w.callBefore(branch);
    if (!w.orders()) {
      statements(c, w, w.row(branch), tag);
      return;
    }
    c.setAutoCommit(false);
    try {
      statements(c, w, w.row(branch), tag);
      c.commit();
    } catch (SQLException e) {
      c.rollback();
      throw e;
    } finally {
      c.setAutoCommit(true);
    }
  }

  static void branches(DataSource[] db, Workload w) throws SQLException {
    for (int i = 0; i < db.length; i++) {
      try (Connection c = db[i].getConnection()) {
        branch(c, w, i, "");
      }
    }
  }

  static void execute(Connection c, String sql) throws SQLException {
    try (Statement s = c.createStatement()) {
      s.execute(sql);
    }
  }

  static String ask(Connection c, String sql, String... parameters) throws SQLException {
    try (PreparedStatement s = c.prepareStatement(sql)) {
      for (int i = 0; i < parameters.length; i++) s.setString(i + 1, parameters[i]);
      try (ResultSet r = s.executeQuery()) {
        r.next();
        return r.getString(1);
      }
    }
  }

  static void expect(Object wanted, Object got) {
    if (!wanted.equals(got)) throw new IllegalStateException("ended as " + got);
  }

  static final AtomicLong SERIAL = new AtomicLong(System.currentTimeMillis() * 1000);

  /** Two-phase commit without a transaction manager's log, so it costs less than any real XA. */
  static Mode xa(DataSource[] db, boolean postgres) {
    return w -> {
      String xid = "'x" + SERIAL.incrementAndGet() + "'";
      try (Connection a = db[0].getConnection();
          Connection b = db[1].getConnection()) {
        Connection[] both = {a, b};
        for (int i = 0; i < 2; i++) {
          w.callBefore(i);
          execute(both[i], postgres ? "BEGIN" : "XA START " + xid);
          statements(both[i], w, w.row(i), "");
          if (!postgres) execute(both[i], "XA END " + xid);
        }
        for (Connection c : both)
          execute(c, (postgres ? "PREPARE TRANSACTION " : "XA PREPARE ") + xid);
        String verb = w == Workload.ROLLBACK ? "ROLLBACK " : "COMMIT ";
        for (Connection c : both)
          execute(c, postgres ? verb + "PREPARED " + xid : "XA " + verb + xid);
      }
    };
  }

  static String ask(DataSource pool, String sql, String... parameters) throws SQLException {
    try (Connection c = pool.getConnection()) {
      return ask(c, sql, parameters);
    }
  }

  /** Each step takes any connection of its pool. */
  static Mode tagged(DataSource[] db) {
    return w -> {
      String xid = ask(db[0], "SELECT atone_create()");
      try {
        for (int i = 0; i < db.length; i++) {
          try (Connection c = db[i].getConnection()) {
            branch(c, w, i, "/*atone_xid='" + xid + "'*/ ");
          }
        }
      } catch (SQLException e) {
        expect("rolled_back", ask(db[0], "SELECT atone_rollback(?)", xid));
        throw e;
      }
      if (w == Workload.ROLLBACK) {
        expect("rolled_back", ask(db[0], "SELECT atone_rollback(?)", xid));
      } else {
        expect("committed", ask(db[0], "SELECT atone_commit(?)", xid));
      }
    };
  }

  static void secondBranch(Connection c, Workload w, String xid) throws SQLException {
    ask(c, "SELECT atone_join(?)", xid);
    try {
      branch(c, w, 1, "");
    } finally {
      ask(c, "SELECT atone_leave()");
    }
  }

  static Mode bound(DataSource[] db) {
    return w -> {
      try (Connection a = db[0].getConnection()) {
        String xid = ask(a, "SELECT atone_begin()");
        try {
          branch(a, w, 0, "");
          try (Connection b = db[1].getConnection()) {
            secondBranch(b, w, xid);
          }
        } catch (SQLException e) {
          expect("rolled_back", ask(a, "SELECT atone_rollback()"));
          throw e;
        }
        if (w == Workload.ROLLBACK) expect("rolled_back", ask(a, "SELECT atone_rollback()"));
        else expect("committed", ask(a, "SELECT atone_commit()"));
      }
    };
  }

  /** A separate class, so that the other modes load nothing of Seata. */
  static final class Seata {
    static {
      TMClient.init("bench", "default_tx_group");
      RMClient.init("bench", "default_tx_group");
    }

    static Transaction transaction(DataSource[] db, GlobalTransaction tx) {
      return new Transaction(db) {
        @Override
        Branch branch(int server, boolean writes) throws SQLException {
          return new Branch(db[server].getConnection()) {
            private boolean finished;

            @Override
            void finish() throws SQLException {
              super.finish();
              finished = true;
            }

            @Override
            public void close() throws SQLException {
              // Seata must hear of the rollback.
              try (c) {
                if (!finished) c.rollback();
              }
            }
          };
        }

        @Override
        void end(boolean commits) throws Exception {
          if (commits) tx.commit();
          else tx.rollback();
          expect(commits ? GlobalStatus.Committed : GlobalStatus.Rollbacked, tx.getLocalStatus());
        }
      };
    }

    static Mode mode(DataSource[] plain) {
      DataSource[] db = {new DataSourceProxy(plain[0]), new DataSourceProxy(plain[1])};
      return w -> {
        GlobalTransaction tx = GlobalTransactionContext.createNew();
        try {
          tx.begin(60_000, "bench");
          if (w == Workload.TPCC) {
            Tpcc.transact(transaction(db, tx));
            return;
          }
          try {
            branches(db, w);
          } catch (SQLException e) {
            tx.rollback();
            expect(GlobalStatus.Rollbacked, tx.getLocalStatus());
            throw e;
          }
          if (w == Workload.ROLLBACK) tx.rollback();
          else tx.commit();
          expect(
              w == Workload.ROLLBACK ? GlobalStatus.Rollbacked : GlobalStatus.Committed,
              tx.getLocalStatus());
        } finally {
          RootContext.unbind();
        }
      };
    }
  }

  /**
   * What one client saw. {@code done} counts the whole run; the latencies are of those that ended
   * inside the window.
   */
  static final class Tally {
    long done;
    final List<Long> micros = new ArrayList<>();
    final Map<String, Integer> errors = new TreeMap<>();
  }

  /** Groups errors: lock conflicts together, and others by their text without xids. */
  static String kind(Throwable e) {
    for (Throwable t = e; t != null; t = t.getCause()) {
      if (t.getClass().getSimpleName().matches("Lock(WaitTimeout|Conflict)Exception"))
        return "lock";
      if (t instanceof SQLException s
          && (s.getErrorCode() == 1205
              || s.getErrorCode() == 1213
              || List.of("55P03", "40P01", "40001").contains(String.valueOf(s.getSQLState()))))
        return "lock";
    }
    String text = String.valueOf(e).replaceAll("\\b[0-9A-Z]{16,}\\b", "#");
    return text.substring(0, Math.min(text.length(), 160));
  }

  static String run(Mode mode, Workload w, int clients, double ramp, double seconds)
      throws Exception {
    long from = System.nanoTime() + (long) (ramp * 1e9), until = from + (long) (seconds * 1e9);
    Callable<Tally> client =
        () -> {
          Tally t = new Tally();
          for (long began = System.nanoTime(), ended; began < until; began = ended) {
            boolean ok = true;
            try {
              mode.transact(w);
              t.done++;
            } catch (Exception e) {
              ok = false;
              t.errors.merge(kind(e), 1, Integer::sum);
            }
            ended = System.nanoTime();
            if (ok && ended >= from && ended < until) t.micros.add((ended - began) / 1000);
          }
          return t;
        };
    Tally all = new Tally();
    for (Future<Tally> f : THREADS.invokeAll(Collections.nCopies(clients, client))) {
      Tally t = f.get();
      all.done += t.done;
      all.micros.addAll(t.micros);
      t.errors.forEach((k, n) -> all.errors.merge(k, n, Integer::sum));
    }
    Collections.sort(all.micros);
    int measured = all.micros.size();
    return new ObjectMapper()
        .writeValueAsString(
            Map.of(
                "done",
                all.done,
                "orders",
                Tpcc.NEW_ORDERS.getAndSet(0),
                "failed",
                all.errors.values().stream().mapToInt(Integer::intValue).sum(),
                "errors",
                all.errors,
                "measured",
                measured,
                "p50",
                measured == 0 ? 0 : all.micros.get(measured / 2),
                "p99",
                measured == 0 ? 0 : all.micros.get(measured * 99 / 100)));
  }

  static final ExecutorService THREADS = Executors.newCachedThreadPool();

  static DataSource pool(String url, String user, String password, int size) {
    HikariConfig c = new HikariConfig();
    c.setJdbcUrl(url);
    c.setUsername(user);
    c.setPassword(password);
    c.setMaximumPoolSize(size);
    return new HikariDataSource(c);
  }

  static Mode withTpcc(Mode others, Callable<Transaction> begin) {
    return w -> {
      if (w == Workload.TPCC) Tpcc.transact(begin.call());
      else others.transact(w);
    };
  }

  static Mode mode(String name, DataSource[] db, boolean postgres) {
    return switch (name) {
      case "local" ->
          withTpcc(w -> branches(db, w), () -> new Transaction.Held(db, false, postgres));
      case "xa", "xa-relay" ->
          withTpcc(xa(db, postgres), () -> new Transaction.Held(db, true, postgres));
      case "atone", "atone-xa" -> withTpcc(tagged(db), () -> new Transaction.Global(db, true));
      case "atone-session" -> withTpcc(bound(db), () -> new Transaction.Global(db, false));
      case "seata", "seata-sync", "seata-db", "seata-on-atone" -> Seata.mode(db);
      default -> throw new IllegalArgumentException(name);
    };
  }

  /** Creates the mode of this name for one pair of pools. */
  interface ModeFactory {
    Mode create(String name, DataSource[] db, boolean postgres);
  }

  static void serve(String[] args, ModeFactory modes, PrintStream answers) throws Exception {
    Map<String, Mode> pairs = new HashMap<>();
    for (int i = 3; i < args.length; i += 4) {
      int size = Integer.parseInt(args[i + 1]);
      DataSource[] db = {
        pool(args[i + 2], args[1], args[2], size), pool(args[i + 3], args[1], args[2], size)
      };
      pairs.put(args[i], modes.create(args[0], db, args[i + 2].startsWith("jdbc:postgresql")));
    }
    BufferedReader in = new BufferedReader(new InputStreamReader(System.in));
    for (String line; (line = in.readLine()) != null; ) {
      String[] f = line.split(" ");
      Workload w = Workload.valueOf(f[1].toUpperCase(Locale.ROOT));
      answers.println(
          run(
              pairs.get(f[0]),
              w,
              Integer.parseInt(f[2]),
              Double.parseDouble(f[3]),
              Double.parseDouble(f[4])));
    }
  }

  public static void main(String[] args) {
    serveAndExit(args, Bench::mode);
  }

  static void serveAndExit(String[] args, ModeFactory modes) {
    PrintStream answers = System.out;
    System.setOut(System.err);
    // Seata's threads would keep the JVM running after the end of this one.
    try {
      serve(args, modes, answers);
    } catch (Throwable e) {
      e.printStackTrace();
      Runtime.getRuntime().halt(1);
    }
    Runtime.getRuntime().halt(0);
  }
}
