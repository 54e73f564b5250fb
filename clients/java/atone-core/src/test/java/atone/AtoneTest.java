package atone;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import atone.dubbo.AtoneDubbo;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.FutureTask;
import java.util.concurrent.SubmissionPublisher;
import java.util.concurrent.TimeUnit;
import javax.sql.DataSource;
import org.apache.dubbo.common.URL;
import org.apache.dubbo.rpc.Invocation;
import org.apache.dubbo.rpc.Invoker;
import org.apache.dubbo.rpc.RpcException;
import org.apache.seata.core.context.RootContext;
import org.apache.seata.core.model.BranchType;
import org.junit.jupiter.api.Test;

class AtoneTest {
  private static final String XID = "01ARZ3NDEKTSV4RRFFQ69G5FAV";

  private final List<String> sent = new ArrayList<>();
  private boolean autocommits = true;
  private int failingCommits;
  private final DataSource driver = (DataSource) recorder(DataSource.class, null);
  private final DataSource source = new AtoneDataSource(driver);
  private final Atone atone = new Atone(() -> driver);

  /** A driver that records its statements. One that starts with FAIL is a deadlock's victim. */
  private Object recorder(Class<?> type, String prepared) {
    return ConnectionHandler.proxy(
        type,
        (proxy, method, arguments) -> {
          String name = method.getName();
          String text = arguments != null && arguments[0] instanceof String own ? own : prepared;
          if (name.startsWith("execute")) {
            sent.add(
                text.replace(Sql.tag("", XID), " @").replaceAll("SELECT atone_(\\w+).*", "$1"));
            if (text.startsWith("FAIL")) {
              throw new SQLException("deadlock", "40001");
            }
            if (text.contains("atone_commit") && failingCommits-- > 0) {
              throw new SQLException("a read saw a change that has rolled back", "40001");
            }
          } else if (name.equals("setAutoCommit")) {
            autocommits = (Boolean) arguments[0];
          } else if (name.equals("setInt")) {
            sent.add("= " + arguments[1]);
          } else if (type == ResultSet.class && name.equals("getString")) {
            return text.contains("rollback") ? "rolled_back" : XID;
          }
          Class<?> result = method.getReturnType();
          if (result == boolean.class) {
            return name.equals("getAutoCommit") && autocommits;
          }
          return result.isInterface() ? recorder(result, text) : result == int.class ? 0 : null;
        });
  }

  private boolean run(String text) throws SQLException {
    return source.getConnection().createStatement().execute(text);
  }

  @Test
  void statementsAreClassifiedAndTagged() throws Exception {
    var lines = Files.readAllLines(Path.of("../../statements.tsv"));
    for (String line : lines.subList(1, lines.size())) {
      var row = line.replace("\\n@", "\n/*atone_xid='X'*/").replace("\\n", "\n").split("\t");
      assertEquals(row[0], Sql.of(row[1]).name().toLowerCase(Locale.ROOT), line);
      assertEquals(row[2], Sql.tag(row[1], "X"));
    }
  }

  @Test
  void aLocalTransactionJoinsOnceAndAgainAfterAnError() throws Exception {
    var connection = new AtoneDataSource(source).getConnection();
    var statement = connection.createStatement();
    try (var entered = atone.join(XID).enter()) {
      connection.setAutoCommit(false);
      statement.execute("A");
      assertThrows(SQLException.class, () -> statement.execute("FAIL"));
      statement.execute("B");
      connection.commit();
      statement.execute("C");
    }
    assertEquals(List.of("join_local", "A", "FAIL", "join_local", "B", "join_local", "C"), sent);
  }

  @Test
  void aReusedStatementKeepsItsParametersButNotItsTag() throws Exception {
    var statement = new AtoneDataSource(source).getConnection().prepareStatement("A");
    statement.setInt(1, 7);
    atone.transaction("test", statement::execute);
    statement.execute();
    assertEquals(List.of("= 7", "create", "= 7", "xid", "A @", "commit", "= 7", "A"), sent);
    statement.addBatch();
    assertThrows(SQLException.class, () -> atone.transaction("test", statement::executeBatch));
  }

  @Test
  void onlyAConflictIsRetried() {
    var texts = new ArrayList<>(List.of("FAIL"));
    var minute = Duration.ofMinutes(1);
    assertThrows(
        IndexOutOfBoundsException.class,
        () -> atone.transaction("test", minute, 5, () -> run(texts.remove(0))));
    assertEquals(List.of("create", "xid", "FAIL @", "rollback", "create", "rollback"), sent);
  }

  @Test
  void aCommitThatFailsForAnUndoneReadIsRetried() {
    failingCommits = 1;
    atone.transaction("test", Duration.ofMinutes(1), 1, () -> null);
    assertEquals(List.of("create", "commit", "rollback", "create", "commit"), sent);
  }

  @Test
  void aCallWithoutAnAcknowledgementFailsUnlessStrictModeIsTurnedOff() {
    Atone.Work<Object, RuntimeException> call =
        () -> {
          OutgoingCall.begin("stock", "POST /", false).orElseThrow().answered(200, header -> false);
          return null;
        };
    Atone.Work<Object, RuntimeException> swallowing =
        () -> assertThrows(AtoneException.class, call::run);
    assertThrows(AtoneException.RolledBack.class, () -> atone.transaction("test", swallowing));

    Atone.setStrict(false);
    try {
      atone.transaction("test", call);
    } finally {
      Atone.setStrict(true);
    }
    assertEquals(List.of("create", "rollback", "create", "commit"), sent);
  }

  @Test
  void aBlockWaitsForAFutureAndRefusesAPublisher() {
    var failed = CompletableFuture.failedFuture(new IllegalStateException());
    assertEquals(failed, atone.transaction("test", () -> failed));
    assertThrows(AtoneException.class, () -> atone.transaction("test", SubmissionPublisher::new));
    atone.transaction(
        "test",
        () ->
            CompletableFuture.runAsync(
                () -> sent.add("work"),
                CompletableFuture.delayedExecutor(50, TimeUnit.MILLISECONDS)));
    assertEquals(
        List.of("create", "rollback", "create", "rollback", "create", "work", "commit"), sent);
  }

  @Test
  void aTransactionWaitsForItsTurnButNotBeyondItsTimeout() {
    var one = new Atone(() -> driver, 1);
    Atone.Work<Object, RuntimeException> second =
        () -> one.transaction("test", Duration.ofMillis(1), 0, () -> null);
    one.transaction("test", () -> assertThrows(AtoneException.class, () -> Atone.detached(second)));
    second.run();
    assertEquals(List.of("create", "commit", "create", "commit"), sent);
  }

  @Test
  void seatasContextIsASource() throws Exception {
    RootContext.XID.set(XID);
    try {
      atone.transaction("test", () -> run("A"));
      run("B");
      Atone.detached(() -> run("C"));
    } finally {
      RootContext.XID.remove();
    }
    assertEquals(List.of("xid", "A @", "xid", "B @", "C"), sent);
  }

  @Test
  void theReadFunctionsAreThoseOfAllPackages() throws Exception {
    assertEquals(
        Set.of(Files.readString(Path.of("../../read-functions.txt")).split("\\s")),
        Sql.READ_FUNCTIONS);
  }

  @Test
  void seatasContextFollowsABlockAndCanSuspendIt() throws Exception {
    atone.transaction(
        "test",
        () -> {
          assertEquals(null, Atone.detached(RootContext::getXID));
          assertEquals(XID, RootContext.getXID());
          RootContext.unbind();
          run("A");
          RootContext.bind(XID);
          return run("B");
        });
    assertEquals(null, RootContext.getXID());
    assertEquals(List.of("create", "A", "xid", "B @", "commit"), sent);
  }

  /** Runs the work as Seata's interceptor runs a TCC try or a saga's action. */
  private static <T> T inBranch(BranchType type, Atone.Work<T, Exception> work) throws Exception {
    RootContext.bindBranchType(type);
    try {
      return work.run();
    } finally {
      RootContext.unbindBranchType();
    }
  }

  @Test
  void aTryIsLeftToItsCancelAlsoWithAReusedStatementOrOnAnotherThread() throws Exception {
    try (var entered = atone.join(XID).enter()) {
      var reused = source.getConnection().prepareStatement("A");
      reused.execute();
      inBranch(BranchType.TCC, reused::execute);
      var write = new FutureTask<>(() -> run("B"));
      var thread = new Thread(inBranch(BranchType.TCC, () -> Atone.carry(write)));
      thread.start();
      write.get();
      reused.execute();
    }
    assertEquals(List.of("xid", "A @", "A", "B", "xid", "A @"), sent);
  }

  @Test
  void aTryLeavesALocalTransactionThatHasReadAndIsRefusedInOneThatHasWritten() throws Exception {
    var connection = source.getConnection();
    connection.setAutoCommit(false);
    var statement = connection.createStatement();
    try (var participant = atone.join(XID);
        var entered = participant.enter()) {
      statement.execute("SELECT 1");
      inBranch(BranchType.TCC, () -> statement.execute("A"));
      connection.commit();
      statement.execute("B");
      assertThrows(
          SQLException.class, () -> inBranch(BranchType.TCC, () -> statement.execute("C")));
    }
    assertEquals(
        List.of("join_local", "SELECT 1", "leave", "A", "join_local", "B", "rollback"), sent);
  }

  @Test
  void noGlobalTransactionBeginsInATry() {
    assertThrows(
        AtoneException.class,
        () -> inBranch(BranchType.TCC, () -> atone.transaction("test", () -> run("A"))));
    assertEquals(List.of(), sent);
  }

  @Test
  void aSagasWriteIsRefusedAndPreventsTheCommit() {
    for (var type : List.of(BranchType.SAGA, BranchType.SAGA_ANNOTATION)) {
      Atone.Work<Object, RuntimeException> swallowing =
          () -> assertThrows(SQLException.class, () -> inBranch(type, () -> run("A")));
      assertThrows(AtoneException.RolledBack.class, () -> atone.transaction("test", swallowing));
    }
    assertEquals(List.of("create", "rollback", "create", "rollback"), sent);
  }

  @Test
  void seatasJarWithoutItsConfigurationDoesNotStopTheStart() {
    assertDoesNotThrow(Atone::checkSeataDataSources);
  }

  @Test
  void aLongNameIsShortenedBetweenCharacters() {
    assertEquals("a".repeat(256), Admission.shorten("a".repeat(300)));
    assertEquals("订".repeat(85), Admission.shorten("订".repeat(100)));
    assertEquals("a".repeat(253), Admission.shorten("a".repeat(253) + "𠮷"));
    assertEquals("checkout", Admission.shorten("checkout"));
  }

  @Test
  void dubboSendsAndReadsSeatasKey() {
    var attachments = new HashMap<Object, Object>();
    var invocation =
        (Invocation)
            ConnectionHandler.proxy(
                Invocation.class,
                (proxy, method, arguments) ->
                    switch (method.getName()) {
                      case "getObjectAttachments" -> attachments;
                      case "getAttachment" -> attachments.get(arguments[0]);
                      case "setObjectAttachment" -> attachments.put(arguments[0], arguments[1]);
                      default -> null;
                    });
    var invoker =
        (Invoker<?>)
            ConnectionHandler.proxy(
                Invoker.class,
                (proxy, method, arguments) -> {
                  if (method.getName().equals("getUrl")) {
                    return new URL("dubbo", "127.0.0.1", 1, "shop.Stock");
                  }
                  throw new RpcException(Atone.current().orElse("outside"));
                });
    AtoneDubbo.configure(new Hosts(List.of("shop.Stock")), atone);
    assertThrows(
        RpcException.class,
        () -> atone.join(XID, () -> new AtoneDubbo.Consumer().invoke(invoker, invocation)));
    attachments.keySet().retainAll(Set.of("TX_XID"));
    var seen =
        assertThrows(
            RpcException.class, () -> new AtoneDubbo.Provider().invoke(invoker, invocation));
    assertEquals(XID, seen.getMessage());
  }

  @Test
  void onlyListedHostsMatch() {
    var hosts = new Hosts(List.of("my_stock", "pay:443", "*.svc", "[::1]:8080"));
    for (String url : "http://MY_STOCK:81 https://pay http://a.svc http://[::1]:8080".split(" ")) {
      assertTrue(hosts.contains(URI.create(url)), url);
    }
    for (String url : "http://pay http://my_stock.example http://xsvc http://a.svc@b".split(" ")) {
      assertFalse(hosts.contains(URI.create(url)), url);
    }
    assertThrows(IllegalArgumentException.class, () -> new Hosts(List.of("http://stock")));
  }
}
