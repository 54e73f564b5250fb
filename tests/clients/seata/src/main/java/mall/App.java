package mall;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.loadbalancer.LoadBalanced;
import org.springframework.cloud.openfeign.EnableFeignClients;
import org.springframework.context.annotation.Bean;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.RestControllerAdvice;
import org.springframework.web.client.RestTemplate;

/** A service with Feign, Sentinel, Dubbo, MyBatis-Plus, Druid and dynamic-datasource. */
@SpringBootApplication
@EnableFeignClients
@RestControllerAdvice
public class App {
  public static void main(String[] arguments) {
    SpringApplication.run(App.class, arguments);
  }

  @Bean
  @LoadBalanced
  RestTemplate template() {
    return new RestTemplate();
  }

  /** It answers with 200, as many such systems do. */
  @ExceptionHandler
  String describe(Exception error) {
    StringBuilder text = new StringBuilder("failed");
    for (Throwable cause = error; cause != null; cause = cause.getCause()) {
      text.append(": ").append(cause);
    }
    return text.toString();
  }
}
