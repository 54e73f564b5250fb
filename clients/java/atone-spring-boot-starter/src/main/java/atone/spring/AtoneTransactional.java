package atone.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Inherited;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Runs a bean's method in the current global transaction, or else in a new one. That commits on
 * return, and rolls back on any exception. It encloses a {@code @Transactional} of the same method.
 */
@Documented
@Inherited
@Retention(RetentionPolicy.RUNTIME)
@Target({ElementType.METHOD, ElementType.TYPE})
public @interface AtoneTransactional {
  /** The name that operators see. The default is that of the class and the method. */
  String name() default "";

  /** At most 10 minutes, such as {@code 30s} or {@code ${checkout.timeout}}. */
  String timeout() default "60s";

  /** Whether the method joins, begins or suspends a global transaction. */
  Propagation propagation() default Propagation.REQUIRED;

  /** How often the method runs again after a deadlock or a lock timeout. */
  int retries() default 0;

  /** Exceptions that roll back although one of their superclasses is in {@link #noRollbackFor}. */
  Class<? extends Throwable>[] rollbackFor() default {};

  /** Exceptions that are thrown after a commit. The class nearest to an exception's own decides. */
  Class<? extends Throwable>[] noRollbackFor() default {};
}
