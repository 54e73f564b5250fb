import com.mysql.cj.jdbc.MysqlXADataSource;
import com.zaxxer.hikari.HikariDataSource;
import io.seata.core.context.RootContext;
import io.seata.core.protocol.Version;
import io.seata.rm.datasource.DataSourceProxy;
import io.seata.rm.datasource.xa.DataSourceProxyXANative;
import io.seata.rm.tcc.api.BusinessActionContext;
import io.seata.rm.tcc.api.BusinessActionContextParameter;
import io.seata.rm.tcc.api.LocalTCC;
import io.seata.rm.tcc.api.TwoPhaseBusinessAction;
import io.seata.spring.annotation.GlobalLock;
import io.seata.spring.annotation.GlobalTransactionScanner;
import io.seata.spring.annotation.GlobalTransactional;
import io.seata.tm.TransactionManagerHolder;
import io.seata.tm.api.GlobalTransaction;
import io.seata.tm.api.GlobalTransactionContext;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import javax.sql.DataSource;
import org.springframework.beans.factory.support.BeanDefinitionBuilder;
import org.springframework.context.support.GenericApplicationContext;

/**
 * Checks a coordinator with Seata's stock client: {@code SeataCheck HOST:PORT[;HOST:PORT...]
 * JDBC_URL PROXY_URL}.
 *
 * <p>The URL is {@code jdbc:mysql://...} with its user, and names a scratch database on MySQL: the
 * tables {@code seata_check} and {@code undo_log} are created there. Exits with 1 if anything
 * fails, and with 2 for wrong arguments.
 *
 * <p>With {@code -Dregistry.type=nacos} and the settings of that registry, the first argument is
 * not used.
 *
 * <p>Clients 1.x need {@code --add-opens=java.base/java.lang=ALL-UNNAMED}.
 */
public class SeataCheck {
  static final String START = "1=100,2=100";
  static final List<String> calls = new CopyOnWriteArrayList<>();
  static DataSource plain, at;
  static Global global;
  static Reservation reservation;
  static int passed, failed;

  public interface Work {
    void run() throws Exception;
  }

  static final class Abort extends RuntimeException {}

  public static class Global {
    @GlobalLock
    public void locked(Work work) throws Exception {
      work.run();
    }

    @GlobalTransactional(name = "seata-check", rollbackFor = Exception.class)
    public void run(Work work) throws Exception {
      expect("inside a global transaction", true, RootContext.inGlobalTransaction());
      work.run();
    }
  }

  @LocalTCC
  public interface Reservation {
    @TwoPhaseBusinessAction(
        name = "seata-check-reservation",
        commitMethod = "confirm",
        rollbackMethod = "cancel")
    boolean reserve(
        BusinessActionContext context,
        @BusinessActionContextParameter(paramName = "item") String item);

    boolean confirm(BusinessActionContext context);

    boolean cancel(BusinessActionContext context);
  }

  /** Records its calls. The item reaches phase two only by way of the coordinator. */
  public static class Recorder implements Reservation {
    public boolean reserve(
        BusinessActionContext context,
        @BusinessActionContextParameter(paramName = "item") String item) {
      return calls.add("try " + item);
    }

    public boolean confirm(BusinessActionContext context) {
      return calls.add("confirm " + context.getActionContext("item"));
    }

    public boolean cancel(BusinessActionContext context) {
      return calls.add("cancel " + context.getActionContext("item"));
    }
  }

  // ---- the checks

  static void writeBranches() throws SQLException {
    add(1, 5);
    execute(at, "DELETE FROM seata_check WHERE id = 2");
    execute(at, "INSERT INTO seata_check (id, n) VALUES (3, 1)");
    expect("undo records", "3", undoRecords());
  }

  static void atCommit() throws Exception {
    global.run(SeataCheck::writeBranches);
    await("undo records", "0", SeataCheck::undoRecords);
    expect("rows", "1=105,3=1", rows());
  }

  static void atRollback() throws Exception {
    rolledBack(SeataCheck::writeBranches);
    expect("rows when the rollback returns", START, rows());
  }

  /** Two branches change one row, so they can only be undone newest first. */
  static void undoOrder() throws Exception {
    rolledBack(
        () -> {
          add(1, 5);
          add(1, 7);
        });
    expect("rows when the rollback returns", START, rows());
  }

  static void timeoutRollback() throws Exception {
    GlobalTransaction tx = GlobalTransactionContext.createNew();
    tx.begin(3000, "seata-check-timeout");
    add(1, 5);
    expect("rows before the timeout", "1=105,2=100", rows());
    await("rows after the timeout", START, SeataCheck::rows);
    expectError("RmTransactionException", () -> add(2, 1));
    expectRefusedCommit(tx);
  }

  static void commitAfterRollback() throws Exception {
    GlobalTransaction tx = GlobalTransactionContext.createNew();
    tx.begin(60_000, "seata-check-refused");
    add(1, 5);
    tx.rollback();
    expectRefusedCommit(tx);
  }

  /** Such a client throws only for a response of the wrong type. */
  static boolean ignoresCommitStatus() {
    return Version.getCurrent().matches("1\\.[45]\\..*");
  }

  /** The client takes a plain Rollbacked, in answer to a commit, for success. */
  static void expectRefusedCommit(GlobalTransaction tx) throws Exception {
    if (ignoresCommitStatus()) {
      expectError("ClassCastException", tx::commit);
    } else {
      tx.commit();
      String status = tx.getLocalStatus().name();
      if (!List.of("TimeoutRollbacking", "TimeoutRollbacked", "Finished").contains(status))
        throw new IllegalStateException("the refused commit was answered with " + status);
    }
    expect("rows", START, rows());
  }

  static void lockConflict() throws Exception {
    Work write = () -> add(1, 1000),
        read = () -> execute(at, "SELECT n FROM seata_check WHERE id = 1 FOR UPDATE");
    global.run(
        () -> {
          add(1, 5);
          read.run();
          expectError("LockWaitTimeoutException", () -> onNewThread(() -> global.run(write)));
          expectError("LockWaitTimeoutException", () -> onNewThread(() -> global.run(read)));
          onNewThread(() -> global.run(() -> add(2, 1)));
        });
    expect("rows after the conflict", "1=105,2=101", rows());
    global.run(write);
    expect("rows after the release", "1=1105,2=101", rows());
  }

  static void reserveAndWrite() throws SQLException {
    reservation.reserve(null, "lamp\u706f");
    add(1, 5);
  }

  static void tccConfirm() throws Exception {
    global.run(SeataCheck::reserveAndWrite);
    expect("calls when the commit returns", List.of("try lamp\u706f", "confirm lamp\u706f"), calls);
    expect("rows", "1=105,2=100", rows());
  }

  static void tccCancel() throws Exception {
    rolledBack(SeataCheck::reserveAndWrite);
    expect(
        "calls when the rollback returns", List.of("try lamp\u706f", "cancel lamp\u706f"), calls);
    expect("rows", START, rows());
  }

  static void globalLock() throws Exception {
    Work write = () -> global.locked(() -> add(1, 1000));
    global.run(
        () -> {
          add(1, 5);
          expectError("LockWaitTimeoutException", () -> onNewThread(write));
        });
    write.run();
    expect("rows", "1=1105,2=100", rows());
  }

  static void refusedCommitThrows() throws Exception {
    String timeout =
        Version.getCurrent().startsWith("1.") ? "TimeoutException" : "TmTransactionException";
    expectError(
        ignoresCommitStatus() ? "ClassCastException" : timeout,
        () ->
            global.run(
                () -> {
                  add(1, 5);
                  TransactionManagerHolder.get().rollback(RootContext.getXID());
                }));
    expect("rows", START, rows());
  }

  static void commitAndRollBack(Work write) throws Exception {
    rolledBack(write);
    expect("rows when the rollback returns", START, rows());
    global.run(write);
    expect("rows when the commit returns", "1=105,2=100", rows());
  }

  static void xa() throws Exception {
    MysqlXADataSource source = new MysqlXADataSource();
    // Seata allows one kind of branch for each resource id.
    source.setUrl(((HikariDataSource) plain).getJdbcUrl().replace("127.0.0.1", "localhost"));
    DataSource xa = new DataSourceProxyXANative(source);
    commitAndRollBack(() -> execute(xa, "UPDATE seata_check SET n = n + 5 WHERE id = 1"));
  }

  /** A service that has dropped DataSourceProxy, and connects to Atone's proxy. */
  static void tags(String url) throws Exception {
    HikariDataSource pool = new HikariDataSource();
    pool.setJdbcUrl(url);
    commitAndRollBack(
        () ->
            execute(
                pool,
                "/*atone_xid='"
                    + RootContext.getXID()
                    + "'*/ UPDATE seata_check SET n = n + 5 WHERE id = 1"));
  }

  // ---- support

  static void execute(DataSource source, String sql) throws SQLException {
    try (Connection c = source.getConnection();
        Statement s = c.createStatement()) {
      s.execute(sql);
    }
  }

  static String value(String sql) throws SQLException {
    try (Connection c = plain.getConnection();
        Statement s = c.createStatement();
        ResultSet r = s.executeQuery(sql)) {
      r.next();
      return r.getString(1);
    }
  }

  static void add(int id, int amount) throws SQLException {
    execute(at, "UPDATE seata_check SET n = n + " + amount + " WHERE id = " + id);
  }

  static String rows() throws SQLException {
    return value("SELECT GROUP_CONCAT(id, '=', n ORDER BY id) FROM seata_check");
  }

  static String undoRecords() throws SQLException {
    return value("SELECT COUNT(*) FROM undo_log WHERE log_status = 0");
  }

  static void rolledBack(Work work) throws Exception {
    expectError(
        "Abort",
        () ->
            global.run(
                () -> {
                  work.run();
                  throw new Abort();
                }));
  }

  static void expect(String what, Object wanted, Object found) {
    if (!wanted.equals(found))
      throw new IllegalStateException(what + ": expected " + wanted + ", found " + found);
  }

  static void await(String what, String wanted, Callable<String> read) throws Exception {
    for (int i = 0; i < 150 && !wanted.equals(read.call()); i++) Thread.sleep(100);
    expect(what, wanted, read.call());
  }

  /** Goes by the simple name, because the exceptions moved to another package in 2.1. */
  static void expectError(String name, Work work) throws Exception {
    try {
      work.run();
    } catch (Exception e) {
      for (Throwable t = e; t != null; t = t.getCause())
        if (t.getClass().getSimpleName().equals(name)) return;
      throw e;
    }
    throw new IllegalStateException("expected " + name + ", but the call succeeded");
  }

  /** An xid belongs to a thread, so a new one starts outside any transaction. */
  static void onNewThread(Work work) throws Exception {
    FutureTask<Void> task =
        new FutureTask<>(
            () -> {
              work.run();
              return null;
            });
    new Thread(task).start();
    task.get(90, TimeUnit.SECONDS);
  }

  static void report(String name, Work work) {
    try {
      onNewThread(work);
      passed++;
      System.out.println("ok   " + name);
    } catch (Exception e) {
      failed++;
      Throwable cause = e;
      while (cause.getCause() != null) cause = cause.getCause();
      System.out.println("FAIL " + name + ": " + cause);
      e.printStackTrace();
    }
  }

  static void check(String name, Work work) {
    report(
        name,
        () -> {
          calls.clear();
          execute(plain, "DELETE FROM seata_check");
          execute(plain, "INSERT INTO seata_check VALUES (1, 100), (2, 100)");
          work.run();
          await("undo records at the end", "0", SeataCheck::undoRecords);
        });
  }

  static void bean(GenericApplicationContext spring, Class<?> type, String... arguments) {
    BeanDefinitionBuilder bean = BeanDefinitionBuilder.genericBeanDefinition(type);
    for (String argument : arguments) bean.addConstructorArgValue(argument);
    spring.registerBeanDefinition(type.getSimpleName(), bean.getBeanDefinition());
  }

  static void connect(String coordinator, String url) throws Exception {
    System.getProperties().putIfAbsent("org.slf4j.simpleLogger.defaultLogLevel", "error");
    System.getProperties().putIfAbsent("registry.type", "file");
    System.setProperty("config.type", "file");
    System.setProperty("config.file.name", "file.conf");
    System.setProperty("service.vgroupMapping.default_tx_group", "default");
    System.setProperty("service.default.grouplist", coordinator);
    System.setProperty("service.disableGlobalTransaction", "false");

    HikariDataSource pool = new HikariDataSource();
    pool.setJdbcUrl(url);
    plain = pool;
    execute(plain, "CREATE TABLE IF NOT EXISTS seata_check (id INT PRIMARY KEY, n INT NOT NULL)");
    execute(
        plain,
        "CREATE TABLE IF NOT EXISTS undo_log (xid VARCHAR(128), branch_id BIGINT, context"
            + " VARCHAR(128), rollback_info LONGBLOB, log_status INT, log_created DATETIME(6),"
            + " log_modified DATETIME(6), PRIMARY KEY (xid, branch_id))");
    expect("undo records left in this database", "0", undoRecords());

    GenericApplicationContext spring = new GenericApplicationContext();
    bean(spring, GlobalTransactionScanner.class, "seata-check", "default_tx_group");
    bean(spring, Global.class);
    bean(spring, Recorder.class);
    spring.refresh();
    global = spring.getBean(Global.class);
    reservation = spring.getBean(Reservation.class);
    at = new DataSourceProxy(plain);
    global.run(() -> {});
  }

  public static void main(String[] args) {
    if (args.length != 3) {
      System.err.println("usage: SeataCheck HOST:PORT JDBC_URL PROXY_URL");
      System.exit(2);
    }
    report("connect", () -> connect(args[0], args[1]));
    if (failed == 0) {
      check("AT commit", SeataCheck::atCommit);
      check("AT rollback", SeataCheck::atRollback);
      check("timeout rollback", SeataCheck::timeoutRollback);
      check("commit after rollback", SeataCheck::commitAfterRollback);
      check("lock conflict", SeataCheck::lockConflict);
      check("TCC confirm", SeataCheck::tccConfirm);
      check("TCC cancel", SeataCheck::tccCancel);
      check("undo order", SeataCheck::undoOrder);
      check("global lock", SeataCheck::globalLock);
      check("refused commit throws", SeataCheck::refusedCommitThrows);
      check("XA", SeataCheck::xa);
      check("tags from RootContext", () -> tags(args[2]));
    }
    System.out.println(passed + " passed, " + failed + " failed");
    Runtime.getRuntime().halt(failed == 0 ? 0 : 1); // The client's shutdown hooks only add delay.
  }
}
