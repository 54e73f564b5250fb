package example;

import org.apache.seata.core.context.RootContext;
import org.apache.seata.spring.annotation.GlobalTransactional;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.http.client.SimpleClientHttpRequestFactory;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.HttpClientErrorException;
import org.springframework.web.client.RestClient;

/** An ordinary Seata service in AT mode. It connects to MySQL directly. */
@SpringBootApplication
public class Orders {
  public static void main(String[] args) {
    SpringApplication.run(Orders.class, args);
  }

  @RestController
  public static class Controller {
    private final JdbcTemplate jdbc;
    private final RestClient payments;

    public Controller(JdbcTemplate jdbc, @Value("${payments.url}") String url) {
      this.jdbc = jdbc;
      this.payments =
          RestClient.builder()
              .baseUrl(url)
              .requestFactory(new SimpleClientHttpRequestFactory())
              .build();
    }

    @PostMapping("/orders")
    @ResponseStatus(HttpStatus.CREATED)
    @GlobalTransactional(name = "order", timeoutMills = 15_000)
    public void order(
        @RequestParam int id,
        @RequestParam int item,
        @RequestParam(defaultValue = "") String card) {
      jdbc.update("INSERT INTO purchase (id, item) VALUES (?, ?)", id, item);
      jdbc.update("UPDATE stock SET sold = sold + 1 WHERE item = ?", item);
      payments
          .post()
          .uri("/payments?order={id}&item={item}&card={card}", id, item, card)
          .header(RootContext.KEY_XID, RootContext.getXID())
          .retrieve()
          .toBodilessEntity();
    }

    @ExceptionHandler
    public ResponseEntity<String> declined(HttpClientErrorException error) {
      return ResponseEntity.status(error.getStatusCode()).body("the payment was refused");
    }
  }
}
