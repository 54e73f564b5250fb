package atone.spring;

import java.util.List;

/** Recognizes Spring Cloud's {@code @LoadBalanced} clients, whose hosts are service names. */
final class LoadBalancers {
  private static final String PACKAGE = "org.springframework.cloud.client.loadbalancer.";

  private LoadBalancers() {}

  /** Whether one of a client's interceptors or filters is a balancer. */
  static boolean isAmong(List<?> chain) {
    for (Object link : chain.toArray()) {
      for (Class<?> type = link.getClass(); type != null; type = type.getSuperclass()) {
        if (type.getName().startsWith(PACKAGE)) {
          return true;
        }
      }
    }
    return false;
  }
}
