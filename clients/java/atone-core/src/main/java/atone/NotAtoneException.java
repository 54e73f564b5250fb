package atone;

import java.sql.SQLException;
import java.sql.SQLNonTransientException;

/** A connection that does not lead to the Atone proxy was used in a global transaction. */
public final class NotAtoneException extends SQLNonTransientException {
  private static final long serialVersionUID = 1;

  private NotAtoneException(SQLException cause) {
    super(
        "this connection does not lead to the Atone proxy, so its writes could not be undone;"
            + " point its URL at the proxy",
        "55000",
        cause);
  }

  /** Explains the error of a call to one of Atone's functions, if the server does not know it. */
  static SQLException explain(SQLException error) {
    // MySQL looks for a stored function: 1046 without a schema, and 1370 without the right.
    int code = error.getErrorCode();
    boolean isUnknown =
        "42883".equals(error.getSQLState()) || code == 1305 || code == 1046 || code == 1370;
    return isUnknown ? new NotAtoneException(error) : error;
  }
}
