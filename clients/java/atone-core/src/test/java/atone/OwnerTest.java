package atone;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;

class OwnerTest {
  private static final String XID = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
  private static final String OWNED = "strict,owner=ID";

  private final List<String> options = new ArrayList<>();
  private boolean refusesAnnouncement;
  private boolean refusesBegin;
  private final DataSource driver = (DataSource) recorder(DataSource.class);
  private final Atone atone = new Atone(() -> driver);

  /** A driver that records the options of each begin, with ID for a well-formed id. */
  private Object recorder(Class<?> type) {
    return ConnectionHandler.proxy(
        type,
        (proxy, method, arguments) -> {
          String name = method.getName();
          if (name.equals("execute") && refusesAnnouncement) {
            throw new SQLException("connection lost", "08006");
          } else if (name.equals("setString") && arguments[0].equals(3)) {
            options.add(arguments[1].toString().replaceAll("\\d+@[\\w.-]+:[0-9a-f]{16}$", "ID"));
            if (refusesBegin) {
              throw new SQLException("invalid timeout", "55000");
            }
          } else if (name.equals("getString")) {
            return XID;
          }
          Class<?> result = method.getReturnType();
          if (result == boolean.class) {
            return true;
          }
          return result.isInterface() ? recorder(result) : null;
        });
  }

  private void assertOptionsOfTwoBlocks(String... expected) {
    atone.transaction("test", () -> null);
    atone.transaction("test", () -> null);
    assertEquals(List.of(expected), options);
  }

  @Test
  void theFirstTransactionHasAnOwner() {
    atone.setOwnerSource(driver);
    assertOptionsOfTwoBlocks(OWNED, OWNED);
  }

  @Test
  void noConnectionOfAnUnknownPoolIsKept() {
    assertOptionsOfTwoBlocks("strict", "strict");
  }

  @Test
  void aBlockRunsWithoutAnOwnerIfNoneCanBeAnnounced() {
    refusesAnnouncement = true;
    atone.setOwnerSource(driver);
    assertOptionsOfTwoBlocks("strict", "strict");
  }

  @Test
  void aRefusedBeginIsNotRepeatedWithoutItsOwner() {
    refusesBegin = true;
    atone.setOwnerSource(driver);
    assertThrows(AtoneException.class, () -> atone.transaction("test", () -> null));
    assertEquals(List.of(OWNED), options);
  }

  @Test
  void ownershipCanBeTurnedOff() {
    atone.setOwnerSource(driver);
    atone.setOwnership(false);
    assertOptionsOfTwoBlocks("strict", "strict");
  }
}
