package atone.spring;

import atone.AtoneDataSource;
import atone.ConnectionObserver;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.sql.Connection;
import java.util.List;
import java.util.function.Function;
import javax.sql.DataSource;
import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.util.ClassUtils;

/** Wraps the connections of each DataSource bean. The bean keeps its class. */
final class DataSources implements BeanPostProcessor {
  private final List<String> excluded;
  private final Function<DataSource, ConnectionObserver> observers;

  DataSources(List<String> excluded, Function<DataSource, ConnectionObserver> observers) {
    this.excluded = excluded;
    this.observers = observers;
  }

  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    if (!(bean instanceof DataSource) || excluded.contains(name)) {
      return bean;
    }
    ConnectionObserver observer = observers.apply((DataSource) bean);
    if (bean instanceof AtoneDataSource) {
      ((AtoneDataSource) bean).setObserver(observer);
      return bean;
    }
    ProxyFactory factory = new ProxyFactory(bean);
    // A subclass cannot intercept a final method.
    Class<?> type = AopUtils.getTargetClass(bean);
    Method borrow = ClassUtils.getMethod(type, "getConnection", new Class<?>[0]);
    factory.setProxyTargetClass(
        !Modifier.isFinal(type.getModifiers() | borrow.getModifiers())
            && borrow.getReturnType() == Connection.class);
    factory.addAdvice(
        (MethodInterceptor)
            call ->
                call.getMethod().getName().equals("getConnection")
                    ? AtoneDataSource.wrap((Connection) call.proceed(), observer)
                    : call.proceed());
    return factory.getProxy(bean.getClass().getClassLoader());
  }
}
