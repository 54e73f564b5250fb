package atone.spring;

/** What a method does about its caller's global transaction. The modes are those of Seata. */
public enum Propagation {
  /** Joins the current transaction, or begins one. */
  REQUIRED,
  /** Suspends the current transaction, and begins another. */
  REQUIRES_NEW,
  /** Suspends the current transaction, and runs without one. */
  NOT_SUPPORTED,
  /** Joins the current transaction, or runs without one. */
  SUPPORTS,
  /** Runs without a transaction, and fails if there is one. */
  NEVER,
  /** Joins the current transaction, and fails if there is none. */
  MANDATORY
}
