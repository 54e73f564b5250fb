package atone;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import org.junit.jupiter.api.Test;

class CallTest {
  // Unlike its successor, isAccessible reports the flag itself.
  @SuppressWarnings("deprecation")
  @Test
  void accessChecksEndWithTheFirstCallOfAMethod() throws SQLException {
    Object driver = ConnectionHandler.proxy(ResultSet.class, (proxy, method, arguments) -> 7);
    List<Boolean> areChecksOff = new ArrayList<>();
    // No other test calls this method, which all proxies of a result set share.
    ResultSet wrapper =
        (ResultSet)
            ConnectionHandler.proxy(
                ResultSet.class,
                (proxy, method, arguments) -> {
                  areChecksOff.add(method.isAccessible());
                  return new Call(method, arguments).directlyOn(driver);
                });
    for (int call = 0; call < 3; call++) {
      assertEquals(7, wrapper.getHoldability());
    }
    assertEquals(Arrays.asList(false, true, true), areChecksOff);
  }
}
