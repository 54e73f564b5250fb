package atone;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.util.Arrays;

/** A call to a JDBC object, which can be repeated on another. */
final class Call {
  /** Becomes false if a security manager refuses {@link #skipAccessChecks()}. */
  private static volatile boolean maySkipAccessChecks = true;

  private final Method method;
  private final Object[] arguments;

  Call(Method method, Object[] arguments) {
    this.method = method;
    this.arguments = arguments;
  }

  String name() {
    return method.getName();
  }

  Class<?> resultType() {
    return method.getReturnType();
  }

  /** The first argument, if it has this type. Otherwise null. */
  <T> T first(Class<T> type) {
    return arguments != null && type.isInstance(arguments[0]) ? type.cast(arguments[0]) : null;
  }

  boolean hasArgument(Object value) {
    return arguments != null && Arrays.asList(arguments).contains(value);
  }

  /** The same call, with another text as its first argument. */
  Call withText(String text) {
    Object[] changed = arguments.clone();
    changed[0] = text;
    return new Call(method, changed);
  }

  /** Calls the object that {@code wrapper} wraps, unless the call is about the wrapper itself. */
  Object through(Object wrapper, Object target) throws Throwable {
    switch (name()) {
      case "equals":
        return wrapper == arguments[0];
      case "hashCode":
        return System.identityHashCode(wrapper);
      case "unwrap":
        return ((Class<?>) arguments[0]).isInstance(wrapper) ? wrapper : on(target);
      default:
        return on(target);
    }
  }

  /** Another wrapper may lie below, as with a routing source and its targets. It must not act. */
  Object on(Object target) throws Throwable {
    try (Atone.Entered outside = Scope.current() == null ? null : Scope.hide()) {
      return directlyOn(target);
    }
  }

  /** Like {@link #on}, for a call that runs no statement. */
  Object directlyOn(Object target) throws Throwable {
    skipAccessChecks();
    try {
      return method.invoke(target, arguments);
    } catch (InvocationTargetException error) {
      throw error.getCause();
    }
  }

  /**
   * JDBC's methods are public, so the access check of each reflective call always passes. It costs
   * several times as much as the getter of a result set. A proxy class passes the same {@link
   * Method} object for each call, so turning the check off lasts.
   */
  private void skipAccessChecks() {
    if (method.isAccessible() || !maySkipAccessChecks) {
      return;
    }
    try {
      method.setAccessible(true);
    } catch (SecurityException refused) {
      // The calls still work, each with its check.
      maySkipAccessChecks = false;
    }
  }
}
