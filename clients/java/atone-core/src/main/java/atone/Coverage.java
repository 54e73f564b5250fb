package atone;

import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.logging.Level;
import java.util.logging.Logger;

/** Tells the user about work that a global transaction may not cover. */
final class Coverage {
  private static final Set<String> WARNED = ConcurrentHashMap.newKeySet();

  static volatile boolean isStrict = true;

  private Coverage() {}

  static void warnOnce(String message) {
    if (WARNED.add(message)) {
      Logger.getLogger("atone").log(Level.WARNING, message);
    }
  }

  static void warnIfEmpty(Scope committed, String name) {
    if (committed.writes.get() == 0) {
      warnOnce("the global transaction " + name + " committed without a write that Atone saw");
    }
  }

  /** Prevents the commit and throws. If strict mode is turned off, it only warns once. */
  static void notCovered(Scope scope, String message) {
    if (!isStrict) {
      warnOnce(message);
      return;
    }
    AtoneException error = new AtoneException(message, null);
    scope.failure = error;
    throw error;
  }
}
