package conformance;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.Collections;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;
import org.springframework.stereotype.Component;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.web.context.request.RequestAttributes;
import org.springframework.web.context.request.RequestContextHolder;

/** The steps that use the database. */
@Component
class Database {
  private static final String INSERT = "INSERT INTO entry (id) VALUES (?)";
  private static final String LOADED = "account";

  private final Blocks blocks;
  private final JdbcTemplate jdbc;
  private final Entry.Store store;
  private final Entries mybatis;
  private PreparedStatement reused;

  Database(Blocks blocks, JdbcTemplate jdbc, Entry.Store store, Entries mybatis) {
    this.blocks = blocks;
    this.jdbc = jdbc;
    this.store = store;
    this.mybatis = mybatis;
  }

  void write(String way, long id) {
    switch (way) {
      case "jpa":
        blocks.local(() -> store.jpa.persist(new Entry(id)));
        break;
      case "mybatis":
        blocks.local(() -> write("mybatis-autocommit", id));
        break;
      case "mybatis-autocommit":
        mybatis.insert(new Entry(id));
        break;
      case "local":
        blocks.local(() -> jdbc.update(INSERT, id));
        break;
      case "second":
        routed("second", "local", id);
        break;
      case "autocommit":
        jdbc.update(INSERT, id);
        break;
      case "batch":
        jdbc.batchUpdate(INSERT + ";", Collections.singletonList(new Object[] {id}));
        break;
      case "texts":
        jdbc.batchUpdate(INSERT.replace("?", "" + id), "DELETE FROM entry WHERE id = 0");
        break;
      case "reused":
        reuse(id);
        break;
      default:
        throw new IllegalArgumentException(way);
    }
  }

  void routed(String target, String way, long id) {
    within(App.ROUTE, target, () -> write(way, id));
  }

  static void within(ThreadLocal<String> route, String target, Runnable work) {
    route.set(target);
    try {
      work.run();
    } finally {
      route.remove();
    }
  }

  void read(String text) {
    jdbc.queryForList(text);
  }

  /** Keeps the account for the rest of the request. */
  void load(String way, int id) {
    Account account =
        way.equals("reference")
            ? store.jpa.getReference(Account.class, id)
            : store.jpa.find(Account.class, id);
    RequestContextHolder.currentRequestAttributes()
        .setAttribute(LOADED, account, RequestAttributes.SCOPE_REQUEST);
  }

  void pay(int id) {
    Object loaded =
        RequestContextHolder.currentRequestAttributes()
            .getAttribute(LOADED, RequestAttributes.SCOPE_REQUEST);
    blocks.local(
        () -> {
          Account account = loaded == null ? store.jpa.find(Account.class, id) : (Account) loaded;
          account.pay();
        });
  }

  void abort(long id) {
    blocks.local(
        () -> {
          jdbc.update(INSERT, id);
          TransactionAspectSupport.currentTransactionStatus().setRollbackOnly();
        });
  }

  void add(long id) {
    blocks.local(() -> jdbc.update("UPDATE account SET n = n + 1 WHERE id = ?", id));
  }

  void afterCommit(Runnable hook) {
    TransactionSynchronization synchronization =
        new TransactionSynchronization() {
          @Override
          public void afterCommit() {
            hook.run();
          }
        };
    blocks.local(() -> TransactionSynchronizationManager.registerSynchronization(synchronization));
  }

  /** Keeps one local transaction open around blocks, as the steps reuse and unfinished describe. */
  void aroundBlocks(Script.Step step) {
    try (Connection connection = jdbc.getDataSource().getConnection()) {
      connection.setAutoCommit(false);
      JdbcTemplate local = new JdbcTemplate(new SingleConnectionDataSource(connection, true));
      if (step.op.equals("unfinished")) {
        blocks.global(() -> local.update(INSERT, step.number));
      }
      blocks.global(() -> local.execute("SELECT id FROM entry"));
      Runnable finish =
          () -> {
            local.update(INSERT, step.number);
            local.execute("COMMIT");
          };
      if (step.text.equals("block")) {
        blocks.global(finish);
      } else {
        finish.run();
      }
    } catch (SQLException error) {
      throw new IllegalStateException(error);
    }
  }

  /** The second parameter is set only once. */
  private synchronized void reuse(long id) {
    try {
      if (reused == null) {
        Connection connection = jdbc.getDataSource().getConnection();
        reused = connection.prepareStatement("INSERT INTO entry (id, tenant_id) VALUES (?, ?)");
        reused.setInt(2, 7);
      }
      reused.setLong(1, id);
      reused.executeUpdate();
    } catch (SQLException error) {
      throw new IllegalStateException(error);
    }
  }
}
