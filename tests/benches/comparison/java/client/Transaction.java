import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import javax.sql.DataSource;

/** A transaction of several local ones. By default each commits as soon as it is finished. */
abstract class Transaction {
  final DataSource[] db;

  Transaction(DataSource[] db) {
    this.db = db;
  }

  /** Begins a local transaction. */
  Branch branch(int server, boolean writes) throws SQLException {
    return new Branch(db[server].getConnection());
  }

  abstract void end(boolean commits) throws Exception;

  /** A local transaction. Closing it rolls it back unless it is finished. */
  static class Branch implements AutoCloseable {
    final Connection c;
    String tag = "";

    Branch(Connection c) throws SQLException {
      this.c = c;
      begin();
    }

    void begin() throws SQLException {
      c.setAutoCommit(false);
    }

    void finish() throws SQLException {
      c.commit();
    }

    @Override
    public void close() throws SQLException {
      // The pool rolls back what is not committed.
      c.close();
    }

    private PreparedStatement prepare(String sql, Object[] values) throws SQLException {
      PreparedStatement s = c.prepareStatement(tag + sql);
      for (int i = 0; i < values.length; i++) s.setObject(i + 1, values[i]);
      return s;
    }

    void write(String sql, Object... values) throws SQLException {
      try (PreparedStatement s = prepare(sql, values)) {
        if (s.executeUpdate() == 0) throw new SQLException("no such row");
      }
    }

    List<Object[]> rows(String sql, Object... values) throws SQLException {
      List<Object[]> rows = new ArrayList<>();
      try (PreparedStatement s = prepare(sql, values);
          ResultSet r = s.executeQuery()) {
        while (r.next()) {
          Object[] row = new Object[r.getMetaData().getColumnCount()];
          for (int i = 0; i < row.length; i++) row[i] = r.getObject(i + 1);
          rows.add(row);
        }
      }
      return rows;
    }

    Object[] row(String sql, Object... values) throws SQLException {
      return rows(sql, values).stream()
          .findFirst()
          .orElseThrow(() -> new SQLException("no such row"));
    }
  }

  /** Its writers stay open until the decision: as they are, or prepared for two-phase commit. */
  static final class Held extends Transaction {
    private final boolean prepares, postgres;
    private final String xid = "'x" + Bench.SERIAL.incrementAndGet() + "'";
    private final List<Connection> finished = new ArrayList<>();

    Held(DataSource[] db, boolean prepares, boolean postgres) {
      super(db);
      this.prepares = prepares;
      this.postgres = postgres;
    }

    @Override
    Branch branch(int server, boolean writes) throws SQLException {
      if (!writes) return super.branch(server, false);
      boolean xa = prepares && !postgres;
      return new Branch(db[server].getConnection()) {
        @Override
        void begin() throws SQLException {
          Bench.execute(c, xa ? "XA START " + xid : "BEGIN");
        }

        @Override
        void finish() throws SQLException {
          if (xa) Bench.execute(c, "XA END " + xid);
          if (prepares) Bench.execute(c, (xa ? "XA PREPARE " : "PREPARE TRANSACTION ") + xid);
          finished.add(c);
        }

        @Override
        public void close() throws SQLException {
          if (finished.contains(c)) return;
          try (c) {
            try {
              if (xa) Bench.execute(c, "XA END " + xid);
            } finally {
              // A deadlock has ended it already.
              Bench.execute(c, xa ? "XA ROLLBACK " + xid : "ROLLBACK");
            }
          }
        }
      };
    }

    @Override
    void end(boolean commits) throws SQLException {
      String verb = commits ? "COMMIT" : "ROLLBACK";
      String sql =
          !prepares ? verb : postgres ? verb + " PREPARED " + xid : "XA " + verb + " " + xid;
      for (Connection c : finished) {
        try (c) {
          Bench.execute(c, sql);
        }
      }
    }
  }

  /** A global transaction of Atone. Branches join by tags, or by a call as with the packages. */
  static final class Global extends Transaction {
    private final String xid;
    private final boolean tags;

    Global(DataSource[] db, boolean tags) throws SQLException {
      super(db);
      this.xid = Bench.ask(db[0], "SELECT atone_create()");
      this.tags = tags;
    }

    @Override
    Branch branch(int server, boolean writes) throws SQLException {
      Branch branch = super.branch(server, writes);
      if (tags) branch.tag = "/*atone_xid='" + xid + "'*/ ";
      else if (writes) Bench.ask(branch.c, "SELECT atone_join_local(?)", xid);
      return branch;
    }

    @Override
    void end(boolean commits) throws SQLException {
      String sql = commits ? "SELECT atone_commit(?)" : "SELECT atone_rollback(?)";
      Bench.expect(commits ? "committed" : "rolled_back", Bench.ask(db[0], sql, xid));
    }
  }
}
