package atone.spring;

import atone.Atone;
import atone.Hosts;
import java.io.IOException;
import java.net.HttpURLConnection;
import java.util.ArrayList;
import java.util.List;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.http.HttpRequest;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.http.client.ClientHttpResponse;
import org.springframework.http.client.SimpleClientHttpRequestFactory;
import org.springframework.util.ReflectionUtils;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;

/** Makes the beans of RestTemplate, RestClient and RestClient.Builder forward the xid. */
record RestClients(Hosts hosts) implements BeanPostProcessor, ClientHttpRequestInterceptor {
  @Override
  public ClientHttpResponse intercept(
      HttpRequest request, byte[] body, ClientHttpRequestExecution execution) throws IOException {
    if (hosts.contains(request.getURI())) {
      Atone.forward()
          .ifPresent(
              xid -> {
                request.getHeaders().set(Atone.XID_HEADER, xid);
                request.getHeaders().set(Atone.SEATA_HEADER, xid);
              });
    }
    var response = execution.execute(request, body);
    if (Atone.isActive() && response.getHeaders().getFirst(Atone.CONFLICT_HEADER) != null) {
      Atone.reportConflict();
    }
    return response;
  }

  /** It runs before the bean is proxied, and before a load balancer replaces the host's name. */
  @Override
  public Object postProcessBeforeInitialization(Object bean, String name) {
    if (bean instanceof RestTemplate template) {
      customize(template);
    } else if (bean instanceof RestClient.Builder builder) {
      builder.requestInterceptors(this::addTo);
    } else if (bean instanceof RestClient client) {
      return client.mutate().requestInterceptors(this::addTo).build();
    }
    return bean;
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
      if (Atone.isActive()) {
        connection.setInstanceFollowRedirects(false);
      }
    }
  }
}
