package atone;

/** A global transaction could not be begun or committed. */
public class AtoneException extends RuntimeException {
  private static final long serialVersionUID = 1;

  AtoneException(String message, Throwable cause) {
    super(message, cause);
  }

  /** The commit was refused, and the transaction's writes are undone. */
  public static final class RolledBack extends AtoneException {
    private static final long serialVersionUID = 1;

    RolledBack(Throwable cause) {
      super("the global transaction was rolled back: " + cause.getMessage(), cause);
    }
  }

  /** The commit got no answer. The transaction has either committed whole, or is undone whole. */
  public static final class OutcomeUnknown extends AtoneException {
    private static final long serialVersionUID = 1;
    private final String xid;

    OutcomeUnknown(String xid, Throwable cause) {
      super("the outcome of the global transaction is unknown", cause);
      this.xid = xid;
    }

    /** For {@code atone tx show}, or for another {@code atone_commit}. */
    public String xid() {
      return xid;
    }
  }
}
