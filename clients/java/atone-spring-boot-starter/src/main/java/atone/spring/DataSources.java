package atone.spring;

import atone.Atone;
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
    if (!(bean instanceof DataSource)) {
      return bean;
    }
    // The check at the end of the start misses a lazy bean. It also comes after the error of an
    // injection by the class DataSourceProxy, which does not name the fix.
    if (isProxyOfSeata(bean)) {
      Atone.checkSeataDataSources();
    }
    if (excluded.contains(name)) {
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

  /** Seata's automatic proxy gives a bean the interface SeataProxy. */
  private static boolean isProxyOfSeata(Object bean) {
    return ClassUtils.getAllInterfacesAsSet(bean).stream()
        .map(Class::getName)
        .anyMatch(name -> name.endsWith(".SeataDataSourceProxy") || name.endsWith(".SeataProxy"));
  }
}
