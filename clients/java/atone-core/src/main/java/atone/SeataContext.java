package atone;

import java.lang.reflect.Method;
import java.util.Map;
import java.util.Objects;

/** The thread's xid and branch type in Seata's client. Without that client, there are none. */
final class SeataContext {
  static final String NO_SAGAS =
      "Atone does not serve Seata's saga modes; keep this service on seata-server, or use POST"
          + " /v1/sagas";

  private static final String BRANCH_TYPE_KEY = "TX_BRANCH_TYPE";

  private static final Class<?> ROOT = find("core.context.RootContext");
  private static final Method GET = method("getXID");
  private static final Method BIND = method("bind", String.class);
  private static final Method UNBIND = method("unbind");
  private static final Method ENTRIES = method("entries");

  private SeataContext() {}

  /** One of Seata's classes, or null. Release 2.1 has moved them to another package. */
  static Class<?> find(String name) {
    for (String prefix : new String[] {"org.apache.seata.", "io.seata."}) {
      try {
        return Class.forName(prefix + name);
      } catch (ClassNotFoundException absent) {
        // Try the older package.
      }
    }
    return null;
  }

  static String xid() {
    return ROOT == null ? null : (String) call(GET);
  }

  static void set(String xid) {
    if (ROOT == null || Objects.equals(xid, xid())) {
      return;
    }
    if (xid == null) {
      call(UNBIND);
    } else {
      call(BIND, xid);
    }
  }

  /** Whether the thread runs the try of a TCC action. */
  static boolean isInTry() {
    return "TCC".equals(String.valueOf(branchType()));
  }

  /** Whether the thread runs a state machine or an annotated saga action. */
  static boolean isInSaga() {
    return String.valueOf(branchType()).startsWith("SAGA");
  }

  /**
   * The type that Seata has bound to the thread, or null. Seata's own getter would hide it while
   * the xid is suspended.
   */
  static Object branchType() {
    return ROOT == null ? null : ((Map<?, ?>) call(ENTRIES)).get(BRANCH_TYPE_KEY);
  }

  /** Binds a result of {@link #branchType}. */
  static void setBranchType(Object type) {
    if (Objects.equals(type, branchType())) {
      return;
    }
    if (type == null) {
      call(method("unbindBranchType"));
    } else {
      call(method("bindBranchType", find("core.model.BranchType")), type);
    }
  }

  private static Method method(String name, Class<?>... parameters) {
    try {
      return ROOT == null ? null : ROOT.getMethod(name, parameters);
    } catch (NoSuchMethodException error) {
      throw new IllegalStateException("this release of Seata's client is not supported", error);
    }
  }

  private static Object call(Method method, Object... arguments) {
    try {
      return method.invoke(null, arguments);
    } catch (ReflectiveOperationException error) {
      throw new IllegalStateException("cannot reach Seata's xid", error);
    }
  }
}
