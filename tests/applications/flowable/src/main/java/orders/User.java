package orders;

import java.net.HttpURLConnection;
import java.net.URI;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** Places orders, and pays for each when it is packed. */
final class User extends Thread {
  private static final int ORDERS = 5;

  private final String port;
  private final int number;
  private final boolean hasRollbacks;
  private int requests;

  User(String port, int number, boolean hasRollbacks) {
    this.port = port;
    this.number = number;
    this.hasRollbacks = hasRollbacks;
    this.requests = number;
  }

  @Override
  public void run() {
    try {
      for (int order = number * ORDERS; order < (number + 1) * ORDERS; order++) {
        String query = "?" + order;
        post("/order" + query);
        await("/packed" + query);
        post("/pay" + query);
        await("/shipped" + query);
      }
    } catch (Exception error) {
      Errors.print("FAILED", "user " + number, error);
    }
  }

  private void post(String path) throws Exception {
    boolean fails = hasRollbacks && requests++ % 10 == 0;
    int status = send("POST", path, fails);
    if (status != (fails ? App.PLANNED_FAILURE : 200)) {
      throw new IllegalStateException(path + " returned " + status);
    }
    if (fails) {
      post(path);
    }
  }

  private void await(String path) throws Exception {
    long start = System.nanoTime();
    while (send("GET", path, false) != 200) {
      if (System.nanoTime() - start > TimeUnit.SECONDS.toNanos(60)) {
        throw new TimeoutException(path);
      }
      Thread.sleep(200);
    }
  }

  private int send(String method, String path, boolean fails) throws Exception {
    var http =
        (HttpURLConnection) URI.create("http://127.0.0.1:" + port + path).toURL().openConnection();
    http.setRequestMethod(method);
    http.setReadTimeout(90_000);
    http.setRequestProperty("Fail", String.valueOf(fails));
    return http.getResponseCode();
  }
}
