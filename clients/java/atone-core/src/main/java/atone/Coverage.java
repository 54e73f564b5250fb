package atone;

import java.lang.System.Logger.Level;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/** Tells the user about work that a global transaction may not cover. */
final class Coverage {
  private static final Set<String> WARNED = ConcurrentHashMap.newKeySet();

  static volatile boolean isStrict;

  private Coverage() {}

  static void warnOnce(String message) {
    if (WARNED.add(message)) {
      System.getLogger("atone").log(Level.WARNING, message);
    }
  }

  /** Warns once. In strict mode, prevents the commit and throws instead. */
  static void notCovered(Scope scope, String message) {
    if (!isStrict) {
      warnOnce(message);
      return;
    }
    var error = new AtoneException(message, null);
    scope.failure = error;
    throw error;
  }
}
