package atone.spring;

import atone.Atone;
import java.lang.annotation.Annotation;
import java.lang.reflect.Method;
import java.time.Duration;
import java.util.Arrays;
import java.util.function.Predicate;
import java.util.function.Supplier;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.support.AopUtils;
import org.springframework.boot.convert.DurationStyle;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.env.Environment;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.annotation.AnnotationTransactionAttributeSource;
import org.springframework.transaction.interceptor.TransactionAttributeSource;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Carries out {@link AtoneTransactional}. */
final class TransactionAdvice implements MethodInterceptor {
  private final Supplier<Atone> atone;
  private final Environment environment;
  private final TransactionAttributeSource localTransactions =
      new AnnotationTransactionAttributeSource(false);

  TransactionAdvice(Supplier<Atone> atone, Environment environment) {
    this.atone = atone;
    this.environment = environment;
  }

  @Override
  public Object invoke(MethodInvocation call) throws Throwable {
    AtoneTransactional block = annotationOf(call, AtoneTransactional.class);
    if (block == null) {
      return call.proceed();
    }
    String method =
        AopUtils.getTargetClass(call.getThis()).getSimpleName() + "." + call.getMethod().getName();
    String name = block.name().isEmpty() ? method : block.name();
    Propagation propagation = block.propagation();
    boolean isActive = Atone.isActive();
    if (propagation == (isActive ? Propagation.NEVER : Propagation.MANDATORY)) {
      throw new IllegalTransactionStateException(
          name
              + " has the propagation "
              + propagation
              + ", but is called "
              + (isActive ? "in" : "without")
              + " a global transaction");
    }
    switch (propagation) {
      case REQUIRED:
        return run(call, name, block);
      case REQUIRES_NEW:
        return Atone.detached(() -> run(call, name, block));
      case NOT_SUPPORTED:
        return Atone.detached(call::proceed);
      default:
        return isActive ? run(call, name, block) : call.proceed();
    }
  }

  /** The annotation of the method or else of its class. Null for a method such as toString. */
  static <A extends Annotation> A annotationOf(MethodInvocation call, Class<A> annotation) {
    Class<?> type = AopUtils.getTargetClass(call.getThis());
    Method method = AopUtils.getMostSpecificMethod(call.getMethod(), type);
    A own = AnnotatedElementUtils.findMergedAnnotation(method, annotation);
    if (own != null || method.getDeclaringClass() == Object.class) {
      return own;
    }
    return AnnotatedElementUtils.findMergedAnnotation(type, annotation);
  }

  /** Whether the method's own {@code @Transactional} sets the caller's local transaction aside. */
  private boolean suspendsLocal(MethodInvocation call) {
    TransactionDefinition local =
        localTransactions.getTransactionAttribute(
            call.getMethod(), AopUtils.getTargetClass(call.getThis()));
    return local != null
        && (local.getPropagationBehavior() == TransactionDefinition.PROPAGATION_REQUIRES_NEW
            || local.getPropagationBehavior() == TransactionDefinition.PROPAGATION_NOT_SUPPORTED);
  }

  private Object run(MethodInvocation call, String name, AtoneTransactional block)
      throws Throwable {
    if (!Atone.isActive()
        && TransactionSynchronizationManager.isActualTransactionActive()
        && !suspendsLocal(call)) {
      throw new IllegalTransactionStateException(
          name + " cannot begin a global transaction inside a local one, which would outlast it");
    }
    Duration timeout =
        DurationStyle.detectAndParse(environment.resolveRequiredPlaceholders(block.timeout()));
    // Each attempt needs the rest of the interceptor chain anew.
    Atone.Work<Object, Throwable> work =
        () -> ((ProxyMethodInvocation) call).invocableClone().proceed();
    return atone.get().transaction(name, timeout, block.retries(), rollsBack(block), work);
  }

  private static Predicate<Throwable> rollsBack(AtoneTransactional block) {
    return error -> {
      for (Class<?> type = error.getClass(); type != null; type = type.getSuperclass()) {
        if (Arrays.asList(block.rollbackFor()).contains(type)) {
          return true;
        } else if (Arrays.asList(block.noRollbackFor()).contains(type)) {
          return false;
        }
      }
      return true;
    };
  }
}
