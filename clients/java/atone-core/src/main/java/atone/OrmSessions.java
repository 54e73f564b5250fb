package atone;

/**
 * The sessions of an ORM that a thread keeps around its blocks. After a rollback they hold values
 * that were undone, and would send no write that seems to be stored already.
 */
public interface OrmSessions {
  /** For a thread that keeps none. */
  OrmSessions NONE =
      new OrmSessions() {
        @Override
        public void clear() {}

        @Override
        public String obstacleToRetry() {
          return null;
        }
      };

  /** Makes the sessions forget their objects. It is called after each rollback. */
  void clear();

  /** Why an attempt after {@link #clear} would not find what the first one has found, or null. */
  String obstacleToRetry();
}
