package atone;

import java.io.PrintWriter;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.logging.Logger;
import javax.sql.DataSource;

/** Wraps a pool, and puts all its statements into the global transaction of their thread. */
public final class AtoneDataSource implements DataSource {
  final DataSource pool;
  private volatile ConnectionObserver observer = ConnectionObserver.NONE;

  public AtoneDataSource(DataSource pool) {
    this.pool = pool;
  }

  /** Wraps a connection that has just been borrowed. */
  public static Connection wrap(Connection connection) {
    return wrap(connection, ConnectionObserver.NONE);
  }

  /** Like the shorter form, with an observer. */
  public static Connection wrap(Connection connection, ConnectionObserver observer) {
    return new ConnectionHandler(connection, observer).wrapper;
  }

  /** Sets the observer of the connections that are borrowed from now on. The starter calls it. */
  public void setObserver(ConnectionObserver observer) {
    this.observer = observer;
  }

  @Override
  public Connection getConnection() throws SQLException {
    return wrap(pool.getConnection(), observer);
  }

  @Override
  public Connection getConnection(String user, String password) throws SQLException {
    return wrap(pool.getConnection(user, password), observer);
  }

  @Override
  public PrintWriter getLogWriter() throws SQLException {
    return pool.getLogWriter();
  }

  @Override
  public void setLogWriter(PrintWriter writer) throws SQLException {
    pool.setLogWriter(writer);
  }

  @Override
  public int getLoginTimeout() throws SQLException {
    return pool.getLoginTimeout();
  }

  @Override
  public void setLoginTimeout(int seconds) throws SQLException {
    pool.setLoginTimeout(seconds);
  }

  @Override
  public Logger getParentLogger() throws SQLFeatureNotSupportedException {
    return pool.getParentLogger();
  }

  @Override
  public <T> T unwrap(Class<T> type) throws SQLException {
    return type.isInstance(this) ? type.cast(this) : pool.unwrap(type);
  }

  @Override
  public boolean isWrapperFor(Class<?> type) throws SQLException {
    return type.isInstance(this) || pool.isWrapperFor(type);
  }
}
