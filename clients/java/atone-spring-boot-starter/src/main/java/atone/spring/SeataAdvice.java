package atone.spring;

import atone.Atone;
import java.lang.annotation.Annotation;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.core.annotation.AnnotationAttributes;
import org.springframework.core.annotation.AnnotationUtils;
import org.springframework.util.ClassUtils;

/**
 * Runs a method with Seata's {@code @GlobalTransactional} as a nested block of the transaction that
 * Seata has chosen. So its failure cannot be swallowed, and a future that it returns is awaited.
 */
final class SeataAdvice implements MethodInterceptor {
  /** The annotation's classes. Release 2.1 and later have two. */
  final List<Class<? extends Annotation>> annotations = new ArrayList<>();

  private final Supplier<Atone> atone;

  SeataAdvice(Supplier<Atone> atone) {
    this.atone = atone;
    for (String prefix : Arrays.asList("org.apache.seata", "io.seata")) {
      String name = prefix + ".spring.annotation.GlobalTransactional";
      if (ClassUtils.isPresent(name, null)) {
        annotations.add(ClassUtils.resolveClassName(name, null).asSubclass(Annotation.class));
      }
    }
  }

  @Override
  public Object invoke(MethodInvocation call) throws Throwable {
    for (Class<? extends Annotation> type : annotations) {
      Annotation found = Atone.isActive() ? TransactionAdvice.annotationOf(call, type) : null;
      if (found != null) {
        AnnotationAttributes block = AnnotationUtils.getAnnotationAttributes(found, true, false);
        long timeoutMs = block.getNumber("timeoutMills").longValue();
        Duration timeout = timeoutMs > 0 ? Duration.ofMillis(timeoutMs) : Duration.ofMinutes(1);
        return atone
            .get()
            .transaction("", timeout, 0, error -> rollsBack(block, error), call::proceed);
      }
    }
    return call.proceed();
  }

  private static boolean rollsBack(AnnotationAttributes block, Throwable error) {
    for (Class<?> type = error.getClass(); type != null; type = type.getSuperclass()) {
      if (names(block, "rollbackFor", type)) {
        return true;
      } else if (names(block, "noRollbackFor", type)) {
        return false;
      }
    }
    return true;
  }

  /** Seata's rules match any part of a class's name. */
  private static boolean names(AnnotationAttributes block, String rule, Class<?> type) {
    return Stream.of(rule, rule + "ClassName")
        .flatMap(attribute -> Stream.of(block.getStringArray(attribute)))
        .anyMatch(type.getName()::contains);
  }
}
