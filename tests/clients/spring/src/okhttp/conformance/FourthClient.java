package conformance;

import java.net.URI;
import org.springframework.boot.web.client.RestTemplateBuilder;
import org.springframework.http.HttpEntity;
import org.springframework.http.client.OkHttp3ClientHttpRequestFactory;
import org.springframework.stereotype.Component;
import org.springframework.web.client.RestTemplate;

/** The client named "client", before Spring Boot 3.2. */
@Component
class FourthClient {
  private final RestTemplate client;

  FourthClient(RestTemplateBuilder builder) {
    client = builder.requestFactory(OkHttp3ClientHttpRequestFactory.class).build();
  }

  void post(URI url, HttpEntity<?> request) {
    client.postForObject(url, request, String.class);
  }
}
