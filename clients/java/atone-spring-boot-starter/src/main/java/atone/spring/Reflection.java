package atone.spring;

import java.lang.reflect.Field;
import java.lang.reflect.Method;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** Reaches members that are optional, or whose types differ between releases of Spring. */
final class Reflection {
  private Reflection() {}

  /** Calls the method of this name that takes these arguments. For a static one, pass its class. */
  static Object call(Object target, String name, Object... arguments) {
    Class<?> type = target instanceof Class ? (Class<?>) target : target.getClass();
    for (; type != null; type = type.getSuperclass()) {
      for (Method method : ReflectionUtils.getDeclaredMethods(type)) {
        if (method.getName().equals(name) && takes(method, arguments)) {
          ReflectionUtils.makeAccessible(method);
          return ReflectionUtils.invokeMethod(method, target, arguments);
        }
      }
    }
    throw new IllegalStateException(target.getClass().getName() + " has no method " + name);
  }

  private static boolean takes(Method method, Object[] arguments) {
    Class<?>[] types = method.getParameterTypes();
    boolean fits = types.length == arguments.length;
    for (int at = 0; fits && at < types.length; at++) {
      fits = ClassUtils.isAssignableValue(types[at], arguments[at]);
    }
    return fits;
  }

  /** The value of a field, or null if there is no such field. */
  static Object field(Object target, String name) {
    Field field = ReflectionUtils.findField(target.getClass(), name);
    if (field == null) {
      return null;
    }
    ReflectionUtils.makeAccessible(field);
    return ReflectionUtils.getField(field, target);
  }

  static void setField(Object target, String name, Object value) {
    Field field = ReflectionUtils.findField(target.getClass(), name);
    ReflectionUtils.makeAccessible(field);
    ReflectionUtils.setField(field, target, value);
  }

  /** The class of this name, or null. */
  static Class<?> optionalClass(String name) {
    return ClassUtils.isPresent(name, null) ? ClassUtils.resolveClassName(name, null) : null;
  }
}
