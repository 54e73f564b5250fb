package conformance;

import java.net.URI;
import org.springframework.http.HttpEntity;
import org.springframework.stereotype.Component;
import org.springframework.web.client.RestClient;

/** The client named "client", from Spring Boot 3.2 on. */
@Component
class FourthClient {
  private final RestClient client;

  FourthClient(RestClient.Builder builder) {
    client = builder.build();
  }

  void post(URI url, HttpEntity<?> request) {
    client
        .post()
        .uri(url)
        .headers(all -> all.addAll(request.getHeaders()))
        .body(request.getBody())
        .retrieve()
        .toBodilessEntity();
  }
}
