package atone;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;

/** A call to a JDBC object, which can be repeated on another. */
record Call(Method method, Object[] arguments) {
  String name() {
    return method.getName();
  }

  /** The first argument, if it has this type. Otherwise null. */
  <T> T first(Class<T> type) {
    return arguments != null && type.isInstance(arguments[0]) ? type.cast(arguments[0]) : null;
  }

  /** The same call, with a tag in its first argument unless the xid is null. */
  Call tagged(String xid) {
    if (xid == null) {
      return this;
    }
    Object[] changed = arguments.clone();
    changed[0] = Sql.tag(first(String.class), xid);
    return new Call(method, changed);
  }

  /** Calls the object that {@code wrapper} wraps, unless the call is about the wrapper itself. */
  Object through(Object wrapper, Object target) throws Throwable {
    return switch (name()) {
      case "equals" -> wrapper == arguments[0];
      case "hashCode" -> System.identityHashCode(wrapper);
      case "unwrap" -> ((Class<?>) arguments[0]).isInstance(wrapper) ? wrapper : on(target);
      default -> on(target);
    };
  }

  /** Another wrapper may lie below, as with a routing source and its targets. It must not act. */
  Object on(Object target) throws Throwable {
    try (var outside = Scope.current() == null ? null : Scope.enter(null)) {
      return method.invoke(target, arguments);
    } catch (InvocationTargetException error) {
      throw error.getCause();
    }
  }
}
