package atone.spring;

import java.lang.reflect.Method;
import java.util.function.BiFunction;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;
import org.springframework.util.function.SingletonSupplier;

/**
 * Interceptors do not see redirects, and an HTTP client would take the xid along to any host. So a
 * request with the xid uses a second client, which follows none.
 *
 * <p>Spring Boot 3 and 4 give the settings of their clients different classes, so they are read by
 * reflection.
 */
final class Redirects {
  private Redirects() {}

  /**
   * If the bean is Boot's builder of that name, makes it build both clients. Returns the bean to
   * use.
   *
   * @param choose joins the usual client and the one without redirects
   */
  @SuppressWarnings("unchecked")
  static <T> Object split(Object bean, String builderName, BiFunction<T, Supplier<T>, T> choose) {
    ClassLoader loader = bean.getClass().getClassLoader();
    Class<?> builder =
        ClassUtils.getAllInterfacesAsSet(bean).stream()
            .filter(type -> type.getName().equals(builderName))
            .findAny()
            .orElse(null);
    if (builder == null) {
      return bean;
    }
    ProxyFactory factory = new ProxyFactory(bean);
    factory.setInterfaces(builder);
    factory.addAdvice(
        (MethodInterceptor)
            call -> {
              Object usual = call.proceed();
              Method method = call.getMethod();
              if (!method.getName().equals("build") || method.getParameterCount() != 1) {
                return usual;
              }
              Object settings =
                  withoutRedirects(method.getParameterTypes()[0], call.getArguments()[0]);
              Supplier<T> direct =
                  SingletonSupplier.of(
                      () -> (T) ReflectionUtils.invokeMethod(method, bean, settings));
              return choose.apply((T) usual, direct);
            });
    return factory.getProxy(loader);
  }

  private static Object withoutRedirects(Class<?> type, Object settings)
      throws ReflectiveOperationException {
    Method with =
        Stream.of(type.getMethods())
            .filter(method -> method.getName().equals("withRedirects"))
            .findAny()
            .orElseThrow(NoSuchMethodException::new);
    Object dontFollow = with.getParameterTypes()[0].getField("DONT_FOLLOW").get(null);
    return with.invoke(
        settings == null ? type.getMethod("defaults").invoke(null) : settings, dontFollow);
  }
}
