package atone.spring;

import atone.Atone;
import atone.Hosts;
import atone.OutgoingCall;
import atone.UnlistedCall;
import java.io.IOException;
import java.util.List;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpRequest;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestFactory;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.http.client.ClientHttpResponse;
import org.springframework.util.ClassUtils;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;

/** Makes the beans of RestTemplate, RestClient and RestClient.Builder forward the xid. */
final class RestClients implements BeanPostProcessor {
  private static final String FACTORY_BUILDER =
      "org.springframework.boot.http.client.ClientHttpRequestFactoryBuilder";

  /** RestClient came with Spring Boot 3.2. */
  private static final boolean HAS_REST_CLIENT =
      ClassUtils.isPresent("org.springframework.web.client.RestClient", null);

  private final Hosts hosts;

  RestClients(Hosts hosts) {
    this.hosts = hosts;
  }

  /** It runs before the bean is proxied, and before a load balancer replaces the host's name. */
  @Override
  public Object postProcessBeforeInitialization(Object bean, String name) {
    if (bean instanceof RestTemplate) {
      customize((RestTemplate) bean);
    } else if (HAS_REST_CLIENT && bean instanceof RestClient.Builder) {
      customizeBuilder(bean);
    } else if (HAS_REST_CLIENT && bean instanceof RestClient) {
      RestClient.Builder builder = ((RestClient) bean).mutate();
      customizeBuilder(builder);
      return builder.build();
    }
    return bean;
  }

  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    return Redirects.split(bean, FACTORY_BUILDER, RequestFactories::choosing);
  }

  /**
   * Takes a RestClient.Builder. With that type in a signature, older releases could not load this
   * class.
   */
  void customizeBuilder(Object given) {
    RestClient.Builder builder = (RestClient.Builder) given;
    builder.requestInterceptors(this::addTo);
    Object factory = Reflection.field(builder, "requestFactory");
    if (factory != null) {
      builder.requestFactory(RequestFactories.withoutRedirects((ClientHttpRequestFactory) factory));
    }
  }

  void customize(RestTemplate template) {
    // With interceptors, the template's getter hides its own request factory.
    Object factory = Reflection.field(template, "requestFactory");
    template.setRequestFactory(
        RequestFactories.withoutRedirects((ClientHttpRequestFactory) factory));
    addTo(template.getInterceptors());
  }

  private void addTo(List<ClientHttpRequestInterceptor> interceptors) {
    interceptors.removeIf(Forwarding.class::isInstance);
    interceptors.add(0, new Forwarding(interceptors));
  }

  private final class Forwarding implements ClientHttpRequestInterceptor {
    /** The client's own list, to which Spring Cloud adds its balancer later. */
    private final List<?> chain;

    Forwarding(List<?> chain) {
      this.chain = chain;
    }

    @Override
    public ClientHttpResponse intercept(
        HttpRequest request, byte[] body, ClientHttpRequestExecution execution) throws IOException {
      boolean isByName = Atone.isActive() && LoadBalancers.isAmong(chain);
      OutgoingCall call =
          OutgoingCall.begin(hosts, request.getMethod().name(), request.getURI(), isByName)
              .orElse(null);
      if (call == null) {
        return sendWithoutXid(request, body, execution);
      }
      call.setContent(request.getHeaders().getFirst(OutgoingCall.IDEMPOTENCY_HEADER), () -> body);
      request.getHeaders().set(Atone.XID_HEADER, call.xid());
      request.getHeaders().set(Atone.SEATA_HEADER, call.xid());
      ClientHttpResponse response = null;
      RequestFactories.CARRIES_XID.set(true);
      try {
        response = execution.execute(request, body);
        int status = Statuses.of(response);
        HttpHeaders headers = response.getHeaders();
        call.answered(status, name -> headers.getFirst(name) != null);
        return response;
      } catch (IOException | RuntimeException error) {
        call.failed(error);
        if (response != null) {
          response.close();
        }
        throw error;
      } finally {
        RequestFactories.CARRIES_XID.remove();
      }
    }

    private ClientHttpResponse sendWithoutXid(
        HttpRequest request, byte[] body, ClientHttpRequestExecution execution) throws IOException {
      ClientHttpResponse response = execution.execute(request, body);
      try {
        UnlistedCall.begin(hosts, request.getURI())
            .ifPresent(call -> call.answered(name -> response.getHeaders().getFirst(name) != null));
        return response;
      } catch (RuntimeException notJoined) {
        response.close();
        throw notJoined;
      }
    }
  }
}
