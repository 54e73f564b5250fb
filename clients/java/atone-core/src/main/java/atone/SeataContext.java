package atone;

import java.lang.reflect.Method;
import java.util.Objects;

/** The thread's xid in Seata's client. Without that client, there is none. */
final class SeataContext {
  private static final Class<?> ROOT = find("core.context.RootContext");
  private static final Method GET = method("getXID");
  private static final Method BIND = method("bind", String.class);
  private static final Method UNBIND = method("unbind");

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
