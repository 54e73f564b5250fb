package atone.spring;

import atone.Atone;
import atone.Hosts;
import atone.OutgoingCall;
import java.io.IOException;
import java.net.HttpURLConnection;
import java.util.ArrayList;
import java.util.List;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.http.HttpRequest;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestFactory;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.http.client.ClientHttpResponse;
import org.springframework.http.client.SimpleClientHttpRequestFactory;
import org.springframework.util.ReflectionUtils;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;

/** Makes the beans of RestTemplate, RestClient and RestClient.Builder forward the xid. */
record RestClients(Hosts hosts) implements BeanPostProcessor, ClientHttpRequestInterceptor {
  /** Set while this thread sends a request with the xid. */
  private static final ThreadLocal<Boolean> CARRIES_XID = new ThreadLocal<>();

  private static final String FACTORY_BUILDER =
      "org.springframework.boot.http.client.ClientHttpRequestFactoryBuilder";

  @Override
  public ClientHttpResponse intercept(
      HttpRequest request, byte[] body, ClientHttpRequestExecution execution) throws IOException {
    var call = OutgoingCall.begin(hosts, request.getMethod().name(), request.getURI()).orElse(null);
    if (call == null) {
      return execution.execute(request, body);
    }
    request.getHeaders().set(Atone.XID_HEADER, call.xid());
    request.getHeaders().set(Atone.SEATA_HEADER, call.xid());
    ClientHttpResponse response = null;
    CARRIES_XID.set(true);
    try {
      response = execution.execute(request, body);
      var headers = response.getHeaders();
      call.answered(response.getStatusCode().value(), name -> headers.getFirst(name) != null);
      return response;
    } catch (IOException | RuntimeException error) {
      call.failed(error);
      if (response != null) {
        response.close();
      }
      throw error;
    } finally {
      CARRIES_XID.remove();
    }
  }

  /** It runs before the bean is proxied, and before a load balancer replaces the host's name. */
  @Override
  public Object postProcessBeforeInitialization(Object bean, String name) {
    if (bean instanceof RestTemplate template) {
      customize(template);
    } else if (bean instanceof RestClient.Builder builder) {
      customizeBuilder(builder);
    } else if (bean instanceof RestClient client) {
      return client.mutate().requestInterceptors(this::addTo).build();
    }
    return bean;
  }

  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    return Redirects.<ClientHttpRequestFactory>split(
        bean,
        FACTORY_BUILDER,
        (usual, direct) ->
            (uri, method) ->
                (CARRIES_XID.get() == null ? usual : direct.get()).createRequest(uri, method));
  }

  void customizeBuilder(RestClient.Builder builder) {
    builder.requestInterceptors(this::addTo);
  }

  void customize(RestTemplate template) {
    // With interceptors, the template hides its own request factory.
    var interceptors = new ArrayList<>(template.getInterceptors());
    template.setInterceptors(List.of());
    if (template.getRequestFactory().getClass() == SimpleClientHttpRequestFactory.class) {
      var factory = new WithoutRedirects();
      ReflectionUtils.shallowCopyFieldState(template.getRequestFactory(), factory);
      template.setRequestFactory(factory);
    }
    addTo(interceptors);
    template.setInterceptors(interceptors);
  }

  private void addTo(List<ClientHttpRequestInterceptor> interceptors) {
    if (!interceptors.contains(this)) {
      interceptors.add(0, this);
    }
  }

  /** The factory of {@code new RestTemplate()} would take the xid along to any host. */
  private static final class WithoutRedirects extends SimpleClientHttpRequestFactory {
    @Override
    protected void prepareConnection(HttpURLConnection connection, String method)
        throws IOException {
      super.prepareConnection(connection, method);
      if (CARRIES_XID.get() != null) {
        connection.setInstanceFollowRedirects(false);
      }
    }
  }
}
