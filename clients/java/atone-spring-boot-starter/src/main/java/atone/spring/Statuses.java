package atone.spring;

import java.io.IOException;
import java.lang.reflect.UndeclaredThrowableException;
import org.springframework.http.client.ClientHttpResponse;
import org.springframework.util.ClassUtils;

/** Reads an HTTP status. No method for that is in all of Spring 5, 6 and 7. */
final class Statuses {
  /** A class that came with Spring 6, as did the move from javax to jakarta. */
  static final String OF_SPRING_6 = "org.springframework.http.HttpStatusCode";

  static final boolean IS_SPRING_5 = !ClassUtils.isPresent(OF_SPRING_6, null);

  private Statuses() {}

  static int of(ClientHttpResponse response) throws IOException {
    if (!IS_SPRING_5) {
      return response.getStatusCode().value();
    }
    try {
      return (Integer) Reflection.call(response, "getRawStatusCode");
    } catch (UndeclaredThrowableException checked) {
      throw (IOException) checked.getCause();
    }
  }
}
