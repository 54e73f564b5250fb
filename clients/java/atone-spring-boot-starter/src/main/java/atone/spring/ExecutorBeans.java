package atone.spring;

import java.lang.reflect.Modifier;
import java.util.Collection;
import java.util.concurrent.Callable;
import java.util.concurrent.Executor;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.core.task.TaskDecorator;
import org.springframework.core.task.support.TaskExecutorAdapter;
import org.springframework.scheduling.TaskScheduler;
import org.springframework.scheduling.concurrent.ConcurrentTaskExecutor;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;

/**
 * Makes each Executor bean run a task in the transaction of the thread that submits it. A scheduler
 * is left alone, because its tasks are meant to outlive a block.
 */
final class ExecutorBeans implements BeanPostProcessor {
  private static final Pattern SUBMITS = Pattern.compile("execute|submit\\w*|invokeAll|invokeAny");

  private final ConfigurableListableBeanFactory beans;

  ExecutorBeans(ConfigurableListableBeanFactory beans) {
    this.beans = beans;
  }

  /** Spring's executors read their decorator when they are initialized. */
  @Override
  public Object postProcessBeforeInitialization(Object bean, String name) {
    if (takesDecorator(bean) && !isScheduler(bean)) {
      Object holder =
          bean instanceof ConcurrentTaskExecutor ? Reflection.field(bean, "adaptedExecutor") : bean;
      TaskDecorator own = (TaskDecorator) Reflection.field(holder, "taskDecorator");
      TaskDecorator both = task -> Tasks.carry(own == null ? task : own.decorate(task));
      Reflection.call(bean, "setTaskDecorator", both);
    }
    return bean;
  }

  /** Any other executor is wrapped, if the wrapper has the type that the bean is declared with. */
  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    if (!(bean instanceof Executor) || takesDecorator(bean) || isScheduler(bean)) {
      return bean;
    }
    Class<?> type = bean.getClass();
    if (type == ThreadPoolExecutor.class) {
      return new CarryingThreadPool((ThreadPoolExecutor) bean);
    }
    boolean isSubclassed = canBeSubclassed(type);
    if (!isSubclassed && !declaredType(bean, name).isInterface()) {
      return bean;
    }
    ProxyFactory factory = new ProxyFactory(bean);
    factory.setProxyTargetClass(isSubclassed);
    factory.addAdvice((MethodInterceptor) ExecutorBeans::carryArguments);
    return factory.getProxy(beans.getBeanClassLoader());
  }

  private Class<?> declaredType(Object bean, String name) {
    if (!beans.containsBeanDefinition(name)) {
      return bean.getClass();
    }
    return beans.getMergedBeanDefinition(name).getResolvableType().resolve(bean.getClass());
  }

  /**
   * The JDK's packages are closed to proxies. A final method would run on the proxy, whose fields
   * are empty.
   */
  private static boolean canBeSubclassed(Class<?> type) {
    if (type.getName().startsWith("java.")
        || type.isSynthetic()
        || Modifier.isFinal(type.getModifiers())) {
      return false;
    }
    return Stream.of(type.getMethods())
        .filter(method -> method.getDeclaringClass() != Object.class)
        .noneMatch(method -> Modifier.isFinal(method.getModifiers()));
  }

  private static boolean takesDecorator(Object bean) {
    return bean instanceof ThreadPoolTaskExecutor
        || bean instanceof SimpleAsyncTaskExecutor
        || bean instanceof ConcurrentTaskExecutor
        || bean instanceof TaskExecutorAdapter;
  }

  private static boolean isScheduler(Object bean) {
    return bean instanceof TaskScheduler || bean instanceof ScheduledExecutorService;
  }

  @SuppressWarnings("unchecked")
  private static Object carryArguments(MethodInvocation call) throws Throwable {
    Object[] arguments = call.getArguments();
    String name = call.getMethod().getName();
    if (arguments.length == 0 || !SUBMITS.matcher(name).matches()) {
      return call.proceed();
    }
    Class<?> type = call.getMethod().getParameterTypes()[0];
    if (type == Runnable.class) {
      arguments[0] = Tasks.carry((Runnable) arguments[0]);
    } else if (type == Callable.class) {
      arguments[0] = Tasks.carry((Callable<?>) arguments[0]);
    } else if (type == Collection.class && name.startsWith("invoke")) {
      arguments[0] = Tasks.carryAll((Collection<Callable<Object>>) arguments[0]);
    }
    return call.proceed();
  }
}
