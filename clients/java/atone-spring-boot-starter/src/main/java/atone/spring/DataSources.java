package atone.spring;

import atone.AtoneDataSource;
import java.lang.reflect.Modifier;
import java.sql.Connection;
import java.util.List;
import javax.sql.DataSource;
import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.util.ClassUtils;

/** Wraps the connections of each DataSource bean. The bean keeps its class. */
record DataSources(List<String> excluded) implements BeanPostProcessor {
  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    if (!(bean instanceof DataSource)
        || bean instanceof AtoneDataSource
        || excluded.contains(name)) {
      return bean;
    }
    var factory = new ProxyFactory(bean);
    // A subclass cannot intercept a final method.
    Class<?> type = AopUtils.getTargetClass(bean);
    var borrow = ClassUtils.getMethod(type, "getConnection", new Class<?>[0]);
    factory.setProxyTargetClass(
        !Modifier.isFinal(type.getModifiers() | borrow.getModifiers())
            && borrow.getReturnType() == Connection.class);
    factory.addAdvice(
        (MethodInterceptor)
            call ->
                call.getMethod().getName().equals("getConnection")
                    ? AtoneDataSource.wrap((Connection) call.proceed())
                    : call.proceed());
    return factory.getProxy(bean.getClass().getClassLoader());
  }
}
