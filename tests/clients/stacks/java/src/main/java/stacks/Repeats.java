package stacks;

import atone.Atone;
import atone.AtoneException;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import org.springframework.web.reactive.function.BodyInserters;
import org.springframework.web.reactive.function.client.WebClient;

/** Checks which of WebClient's uploads repeats one that got no answer. */
final class Repeats {
  private final Atone atone;
  private final WebClient client;
  private final String url;

  Repeats(Atone atone, WebClient client) throws IOException {
    this.atone = atone;
    this.client = client;
    var server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
    server.createContext(
        "/",
        exchange -> {
          exchange.getRequestBody().readAllBytes();
          int status = Integer.parseInt(exchange.getRequestHeaders().getFirst("Status"));
          if (status == 200) {
            exchange.getResponseHeaders().add(Atone.JOINED_HEADER, "true");
          }
          exchange.sendResponseHeaders(status, -1);
          exchange.close();
        });
    server.start();
    url = "http://127.0.0.1:" + server.getAddress().getPort();
  }

  /** An upload of the same text lets the current transaction commit, and another text does not. */
  void check() {
    afterFailure("same");
    try {
      Atone.detached(() -> atone.transaction("other", () -> afterFailure("other")));
    } catch (AtoneException.RolledBack expected) {
      return;
    }
    throw new IllegalStateException("another upload has counted as a repeat");
  }

  private Object afterFailure(String text) {
    upload("same", "503");
    return upload(text, "200");
  }

  private Object upload(String text, String status) {
    return client
        .post()
        .uri(url)
        .header("Status", status)
        .body(BodyInserters.fromMultipartData("file", text))
        .exchangeToMono(response -> response.toBodilessEntity())
        .block();
  }
}
