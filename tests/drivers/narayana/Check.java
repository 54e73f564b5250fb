// Narayana's two-phase commit over MySQL and PostgreSQL, through the proxy and outside any global
// transaction. Takes the two ports as arguments; prints ok.

import com.mysql.cj.jdbc.MysqlXADataSource;
import jakarta.transaction.RollbackException;
import jakarta.transaction.TransactionManager;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.Statement;
import javax.sql.XAConnection;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import org.postgresql.xa.PGXADataSource;

public final class Check {
  private Check() {}

  public static void main(String[] ports) throws Exception {
    var mysql = new MysqlXADataSource();
    mysql.setUrl("jdbc:mysql://127.0.0.1:" + ports[0] + "/shop?allowPublicKeyRetrieval=true");
    var postgres = new PGXADataSource();
    postgres.setUrl("jdbc:postgresql://127.0.0.1:" + ports[1] + "/shop?currentSchema=shop");
    XAConnection from = mysql.getXAConnection("app", "app-password");
    XAConnection to = postgres.getXAConnection("app", "app-password");
    TransactionManager manager = com.arjuna.ats.jta.TransactionManager.transactionManager();

    transfer(manager, from, to);
    manager.commit();

    transfer(manager, from, to);
    int[] prepared = {0};
    manager.getTransaction().enlistResource(veto(to.getXAResource(), prepared));
    try {
      manager.commit();
      throw new AssertionError("the vetoed transaction has committed");
    } catch (RollbackException expected) {
      if (prepared[0] != 1) {
        throw new AssertionError(
            "recovery saw " + prepared[0] + " prepared transactions", expected);
      }
    }
    System.out.println("ok");
    System.exit(0);
  }

  private static void transfer(TransactionManager manager, XAConnection from, XAConnection to)
      throws Exception {
    manager.begin();
    add(manager, from, -1);
    add(manager, to, 1);
  }

  private static void add(TransactionManager manager, XAConnection database, int amount)
      throws Exception {
    Connection connection = database.getConnection();
    manager.getTransaction().enlistResource(database.getXAResource());
    try (Statement statement = connection.createStatement()) {
      statement.executeUpdate("UPDATE t SET v = v + " + amount + " WHERE id = 1");
    }
  }

  /** A last participant, which counts what {@code earlier} has prepared and then votes no. */
  private static XAResource veto(XAResource earlier, int[] prepared) {
    return (XAResource)
        Proxy.newProxyInstance(
            Check.class.getClassLoader(),
            new Class<?>[] {XAResource.class},
            (self, method, arguments) ->
                switch (method.getName()) {
                  case "prepare" -> {
                    prepared[0] = earlier.recover(XAResource.TMSTARTRSCAN).length;
                    throw new XAException(XAException.XA_RBROLLBACK);
                  }
                  case "equals", "isSameRM" -> self == arguments[0];
                  case "setTransactionTimeout" -> false;
                  case "hashCode", "getTransactionTimeout" -> 0;
                  case "toString" -> "veto";
                  default -> null;
                });
  }
}
