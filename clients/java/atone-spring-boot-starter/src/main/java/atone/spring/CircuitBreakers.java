package atone.spring;

import atone.Atone;
import java.util.function.Function;
import java.util.function.Supplier;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.beans.factory.config.BeanPostProcessor;

/**
 * Carries the transaction to the thread on which one of Spring Cloud's circuit breakers runs a
 * call, such as Feign's.
 */
final class CircuitBreakers implements BeanPostProcessor {
  private final Class<?> factoryType;

  CircuitBreakers(Class<?> factoryType) {
    this.factoryType = factoryType;
  }

  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    if (!factoryType.isInstance(bean)) {
      return bean;
    }
    return advised(
        bean,
        call ->
            call.getMethod().getName().equals("create")
                ? advised(call.proceed(), CircuitBreakers::carry)
                : call.proceed());
  }

  private static Object carry(MethodInvocation call) throws Throwable {
    Object[] arguments = call.getArguments();
    Supplier<Atone.Entered> transaction = Atone.capture();
    for (int at = 0; Atone.isActive() && at < arguments.length; at++) {
      if (arguments[at] instanceof Supplier) {
        Supplier<?> work = (Supplier<?>) arguments[at];
        Supplier<Object> carried = () -> within(transaction, work);
        arguments[at] = carried;
      } else if (arguments[at] instanceof Function) {
        @SuppressWarnings("unchecked")
        Function<Object, ?> fallback = (Function<Object, ?>) arguments[at];
        Function<Object, Object> carried =
            error -> within(transaction, () -> fallback.apply(error));
        arguments[at] = carried;
      }
    }
    return call.proceed();
  }

  private static Object within(Supplier<Atone.Entered> transaction, Supplier<?> work) {
    try (Atone.Entered entered = transaction.get()) {
      return work.get();
    }
  }

  private static Object advised(Object target, MethodInterceptor advice) {
    ProxyFactory factory = new ProxyFactory(target);
    factory.setProxyTargetClass(true);
    factory.addAdvice(advice);
    return factory.getProxy(target.getClass().getClassLoader());
  }
}
