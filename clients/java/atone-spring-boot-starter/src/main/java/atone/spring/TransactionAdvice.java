package atone.spring;

import atone.Atone;
import java.util.List;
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
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Carries out {@link AtoneTransactional}. */
record TransactionAdvice(Supplier<Atone> atone, Environment environment)
    implements MethodInterceptor {
  @Override
  public Object invoke(MethodInvocation call) throws Throwable {
    Class<?> type = AopUtils.getTargetClass(call.getThis());
    var method = AopUtils.getMostSpecificMethod(call.getMethod(), type);
    var block = AnnotatedElementUtils.findMergedAnnotation(method, AtoneTransactional.class);
    if (block == null && method.getDeclaringClass() == Object.class) {
      return call.proceed();
    } else if (block == null) {
      block = AnnotatedElementUtils.findMergedAnnotation(type, AtoneTransactional.class);
    }
    String name =
        block.name().isEmpty() ? type.getSimpleName() + "." + method.getName() : block.name();
    if (!Atone.isActive() && TransactionSynchronizationManager.isActualTransactionActive()) {
      throw new IllegalTransactionStateException(
          name + " cannot begin a global transaction inside a local one, which would outlast it");
    }
    var timeout =
        DurationStyle.detectAndParse(environment.resolveRequiredPlaceholders(block.timeout()));
    // Each attempt needs the rest of the interceptor chain anew.
    Atone.Work<Object, Throwable> work =
        () -> ((ProxyMethodInvocation) call).invocableClone().proceed();
    return atone.get().transaction(name, timeout, block.retries(), rollsBack(block), work);
  }

  private static Predicate<Throwable> rollsBack(AtoneTransactional block) {
    return error -> {
      for (Class<?> type = error.getClass(); type != null; type = type.getSuperclass()) {
        if (List.of(block.rollbackFor()).contains(type)) {
          return true;
        } else if (List.of(block.noRollbackFor()).contains(type)) {
          return false;
        }
      }
      return true;
    };
  }
}
