package atone.spring;

import java.io.IOException;
import java.net.HttpURLConnection;
import java.util.function.BiFunction;
import java.util.function.Supplier;
import org.springframework.beans.BeanUtils;
import org.springframework.http.client.ClientHttpRequestFactory;
import org.springframework.http.client.SimpleClientHttpRequestFactory;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Keeps Spring's request factories from following a redirect with the xid. It serves the factories
 * that {@link Redirects} does not see: the application's own, and Boot's before 3.4.
 */
final class RequestFactories {
  /** Set while this thread sends a request with the xid. */
  static final ThreadLocal<Boolean> CARRIES_XID = new ThreadLocal<>();

  private static final String PACKAGE = "org.springframework.http.client.";

  private RequestFactories() {}

  static ClientHttpRequestFactory choosing(
      ClientHttpRequestFactory usual, Supplier<ClientHttpRequestFactory> direct) {
    return (uri, method) ->
        (CARRIES_XID.get() == null ? usual : direct.get()).createRequest(uri, method);
  }

  /** Returns the factory to use. One of an unknown class is returned unchanged. */
  static ClientHttpRequestFactory withoutRedirects(ClientHttpRequestFactory factory) {
    switch (factory.getClass().getName()) {
      case PACKAGE + "SimpleClientHttpRequestFactory":
        Simple simple = new Simple();
        ReflectionUtils.shallowCopyFieldState(factory, simple);
        return simple;
      case PACKAGE + "HttpComponentsClientHttpRequestFactory":
        if (!(Reflection.field(factory, "httpContextFactory") instanceof ApacheContexts)) {
          Reflection.call(factory, "setHttpContextFactory", new ApacheContexts(factory));
        }
        return factory;
      case PACKAGE + "OkHttp3ClientHttpRequestFactory":
        return choosing(factory, () -> directOkHttp(factory));
      default:
        return factory;
    }
  }

  /** The copy shares the client's connections and settings. */
  private static ClientHttpRequestFactory directOkHttp(ClientHttpRequestFactory factory) {
    Object builder = Reflection.call(Reflection.field(factory, "client"), "newBuilder");
    Object client = Reflection.call(Reflection.call(builder, "followRedirects", false), "build");
    return BeanUtils.instantiateClass(
        ClassUtils.getConstructorIfAvailable(factory.getClass(), client.getClass()), client);
  }

  private static final class Simple extends SimpleClientHttpRequestFactory {
    @Override
    protected void prepareConnection(HttpURLConnection connection, String method)
        throws IOException {
      super.prepareConnection(connection, method);
      if (CARRIES_XID.get() != null) {
        connection.setInstanceFollowRedirects(false);
      }
    }
  }

  /**
   * Apache's client takes its settings from each request's context. Spring 5 uses its release 4.
   */
  private static final class ApacheContexts implements BiFunction<Object, Object, Object> {
    private final Object factory;
    private final BiFunction<Object, Object, Object> usual;
    private final Class<?> configType;
    private final Class<?> contextType;

    @SuppressWarnings("unchecked")
    ApacheContexts(Object factory) {
      this.factory = factory;
      usual = (BiFunction<Object, Object, Object>) Reflection.field(factory, "httpContextFactory");
      configType =
          ReflectionUtils.findMethod(factory.getClass(), "createRequestConfig", Object.class)
              .getReturnType();
      String name =
          configType.getName().replace("config.RequestConfig", "protocol.HttpClientContext");
      contextType = ClassUtils.resolveClassName(name, configType.getClassLoader());
    }

    @Override
    public Object apply(Object method, Object uri) {
      Object given = usual == null ? null : usual.apply(method, uri);
      if (CARRIES_XID.get() == null) {
        return given;
      }
      Object context =
          given == null
              ? Reflection.call(contextType, "create")
              : Reflection.call(contextType, "adapt", given);
      Object config = Reflection.call(context, "getAttribute", "http.request-config");
      if (config == null) {
        config = Reflection.field(context, "requestConfig");
      }
      if (config == null) {
        config =
            Reflection.call(
                factory, "createRequestConfig", Reflection.call(factory, "getHttpClient"));
      }
      Object builder =
          config == null
              ? Reflection.call(configType, "custom")
              : Reflection.call(configType, "copy", config);
      Object direct =
          Reflection.call(Reflection.call(builder, "setRedirectsEnabled", false), "build");
      // Release 5.4 has moved the settings from the attribute to a field. Spring may read either.
      Reflection.call(context, "setRequestConfig", direct);
      Reflection.call(context, "setAttribute", "http.request-config", direct);
      return context;
    }
  }
}
