package atone.spring;

import atone.Atone;
import java.lang.reflect.AccessibleObject;
import java.lang.reflect.Method;
import java.util.function.Supplier;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.PointcutAdvisor;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.scheduling.annotation.AsyncAnnotationBeanPostProcessor;

/**
 * Runs an {@code @Async} method with a future in its caller's transaction, on whichever executor.
 * Nobody can wait for a {@code void} method, so that stays outside.
 */
final class AsyncMethods implements BeanPostProcessor {
  /**
   * Spring puts its advice before all others, so only a replacement runs on the caller's thread.
   */
  @Override
  public Object postProcessBeforeInitialization(Object bean, String name) {
    if (bean instanceof AsyncAnnotationBeanPostProcessor) {
      PointcutAdvisor spring = (PointcutAdvisor) Reflection.field(bean, "advisor");
      MethodInterceptor submitter = (MethodInterceptor) spring.getAdvice();
      MethodInterceptor advice = call -> submit(submitter, call);
      Reflection.setField(
          bean, "advisor", new DefaultPointcutAdvisor(spring.getPointcut(), advice));
    }
    return bean;
  }

  private static Object submit(MethodInterceptor submitter, MethodInvocation call)
      throws Throwable {
    if (!Atone.isActive()) {
      return submitter.invoke(call);
    }
    if (call.getMethod().getReturnType() != void.class) {
      return submitter.invoke(new Entering(call, Atone.capture()));
    }
    // A TaskDecorator of the application may still carry the transaction. The method itself may
    // run on this thread, and submit tasks of its own.
    try (Atone.Entered suspended = Tasks.setCarrying(false)) {
      return submitter.invoke(new Entering(call, () -> Tasks.setCarrying(true)));
    }
  }

  /** A call that enters a context on the thread that runs it. */
  private static final class Entering implements MethodInvocation {
    private final MethodInvocation call;
    private final Supplier<Atone.Entered> context;

    Entering(MethodInvocation call, Supplier<Atone.Entered> context) {
      this.call = call;
      this.context = context;
    }

    @Override
    public Object proceed() throws Throwable {
      try (Atone.Entered entered = context.get()) {
        return call.proceed();
      }
    }

    @Override
    public Method getMethod() {
      return call.getMethod();
    }

    @Override
    public Object[] getArguments() {
      return call.getArguments();
    }

    @Override
    public Object getThis() {
      return call.getThis();
    }

    @Override
    public AccessibleObject getStaticPart() {
      return call.getStaticPart();
    }
  }
}
