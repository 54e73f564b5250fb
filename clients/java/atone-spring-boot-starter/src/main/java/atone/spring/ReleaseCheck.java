package atone.spring;

import org.springframework.context.ApplicationContextInitializer;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.util.ClassUtils;

/**
 * Stops an application whose Spring Boot or Spring Cloud is too old for the starter. It would
 * otherwise run with writes that no rollback undoes.
 *
 * <p>Releases are told apart by their classes, since a repackaged jar has no version.
 */
final class ReleaseCheck implements ApplicationContextInitializer<ConfigurableApplicationContext> {
  private static final String OF_BOOT_2_3 =
      "org.springframework.boot.availability.ApplicationAvailability";
  private static final String OF_REACTOR_3_4 = "reactor.util.context.ContextView";
  private static final String WEB_CLIENT =
      "org.springframework.web.reactive.function.client.WebClient";
  private static final String FEIGN_SETTINGS =
      "org.springframework.cloud.openfeign.FeignClientProperties$FeignClientConfiguration";

  @Override
  public void initialize(ConfigurableApplicationContext context) {
    if ("false".equalsIgnoreCase(context.getEnvironment().getProperty("atone.enabled"))) {
      return;
    }
    ClassLoader loader = context.getClassLoader();
    if (!ClassUtils.isPresent(OF_BOOT_2_3, loader)) {
      throw new IllegalStateException(
          "Atone's starter needs Spring Boot 2.3 or later; upgrade, or remove the starter and keep"
              + " Seata's DataSourceProxy");
    }
    // Earlier releases ignore the bean FeignClients, so their calls would leave the transaction.
    if (ClassUtils.isPresent(FEIGN_SETTINGS, loader)
        && !ClassUtils.hasMethod(
            ClassUtils.resolveClassName(FEIGN_SETTINGS, loader), "getCapabilities")) {
      throw new IllegalStateException(
          "Atone's starter needs Spring Cloud OpenFeign 3.0.2 or later (Spring Cloud 2020.0.2) to"
              + " send the xid; upgrade, or remove the starter and keep Seata's DataSourceProxy");
    }
    if (ClassUtils.isPresent(WEB_CLIENT, loader) && !ClassUtils.isPresent(OF_REACTOR_3_4, loader)) {
      throw new IllegalStateException(
          "Atone's starter needs Spring Boot 2.4 or later to send the xid with WebClient; upgrade,"
              + " or remove spring-webflux");
    }
  }
}
