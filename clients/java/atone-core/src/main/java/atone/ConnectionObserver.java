package atone;

import java.sql.Connection;
import java.sql.SQLException;

/**
 * Lets a framework follow what happens on wrapped connections. An exception stops the operation.
 */
public interface ConnectionObserver {
  /** Observes nothing. */
  ConnectionObserver NONE = new ConnectionObserver() {};

  /** {@code commit()} is about to run on the pool's connection, within a global transaction. */
  default void beforeCommit(Connection connection) throws SQLException {}

  /** A statement that may write is about to run on the pool's connection. */
  default void beforeWrite(Connection connection) throws SQLException {}
}
