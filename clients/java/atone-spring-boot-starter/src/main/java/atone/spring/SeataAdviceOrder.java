package atone.spring;

import org.springframework.aop.Advisor;
import org.springframework.aop.framework.Advised;
import org.springframework.beans.factory.config.SmartInstantiationAwareBeanPostProcessor;

/**
 * Puts {@link SeataAdvice} inside Seata's own advice, which chooses the transaction.
 *
 * <p>No order can express that. Seata adds its advice to a finished proxy: first in 1.x, but in 2.x
 * directly before {@code @Transactional}, or else last. This post-processor has no order, so it
 * runs after Seata's.
 */
final class SeataAdviceOrder implements SmartInstantiationAwareBeanPostProcessor {
  /** A bean in a circular reference gets its proxy here. */
  @Override
  public Object getEarlyBeanReference(Object bean, String name) {
    return postProcessAfterInitialization(bean, name);
  }

  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    if (bean instanceof Advised) {
      moveInside((Advised) bean);
    }
    return bean;
  }

  private static void moveInside(Advised proxy) {
    Advisor[] advisors = proxy.getAdvisors();
    int own = -1;
    int lastOfSeata = -1;
    for (int at = 0; at < advisors.length; at++) {
      Object advice = advisors[at].getAdvice();
      String type = advice.getClass().getName();
      if (advice instanceof SeataAdvice) {
        own = at;
      } else if (type.startsWith("org.apache.seata.") || type.startsWith("io.seata.")) {
        lastOfSeata = at;
      }
    }
    if (own >= 0 && own < lastOfSeata) {
      proxy.removeAdvisor(own);
      proxy.addAdvisor(lastOfSeata, advisors[own]);
    }
  }
}
