package atone.spring;

import atone.Atone;
import atone.Hosts;
import atone.dubbo.AtoneDubbo;
import java.lang.invoke.MethodHandleProxies;
import java.lang.invoke.MethodHandles;
import java.lang.invoke.MethodType;
import java.util.List;
import java.util.function.Consumer;
import java.util.function.Predicate;
import javax.sql.DataSource;
import org.springframework.aop.Advisor;
import org.springframework.aop.support.ComposablePointcut;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.aop.support.annotation.AnnotationMatchingPointcut;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.beans.factory.config.BeanFactoryPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Role;
import org.springframework.core.env.Environment;
import org.springframework.util.ClassUtils;
import org.springframework.util.function.SingletonSupplier;

/** Connects Atone to the application's data sources, requests and HTTP clients. */
@AutoConfiguration
@ConditionalOnProperty(name = "atone.enabled", matchIfMissing = true)
@EnableConfigurationProperties(AtoneProperties.class)
public class AtoneAutoConfiguration {
  /** Outside {@code @Transactional}, whose default order is the last. */
  private static final int ADVICE_ORDER = -100;

  private static final String CIRCUIT_BREAKER_FACTORY =
      "org.springframework.cloud.client.circuitbreaker.CircuitBreakerFactory";

  /** Post-processors are made before the bean of the properties can be. */
  private static AtoneProperties early(Environment environment) {
    return Binder.get(environment).bindOrCreate("atone", AtoneProperties.class);
  }

  @Bean
  DecisionPool atoneDecisionPool(AtoneProperties properties, ObjectProvider<DataSource> sources) {
    return new DecisionPool(properties.datasource(), sources);
  }

  @Bean
  @ConditionalOnMissingBean
  Atone atone(DecisionPool pool, AtoneProperties properties) {
    var atone = new Atone(pool, properties.maxConcurrency());
    atone.setOwnership(properties.ownership());
    return atone;
  }

  /** What depends on which libraries the application has. */
  @Bean
  static BeanFactoryPostProcessor atoneLibraries(Environment environment) {
    var properties = early(environment);
    var hosts = new Hosts(properties.forwardTo());
    Atone.setStrict(properties.strict());
    return beans -> {
      Predicate<String> has = name -> ClassUtils.isPresent(name, beans.getBeanClassLoader());
      if (has.test("org.springframework.transaction.TransactionExecutionListener")) {
        beans.addBeanPostProcessor(new CommitHooks());
      }
      if (has.test(CIRCUIT_BREAKER_FACTORY)) {
        beans.addBeanPostProcessor(
            new CircuitBreakers(
                ClassUtils.resolveClassName(CIRCUIT_BREAKER_FACTORY, beans.getBeanClassLoader())));
      }
      if (properties.forwardTo().isEmpty()) {
        return;
      }
      if (has.test("org.springframework.web.client.RestClient")) {
        Rest.install(beans, hosts);
      } else if (has.test("org.springframework.web.client.RestTemplate")) {
        throw new IllegalStateException("atone.forward-to needs Spring Boot 3.4 or later");
      }
      if (has.test("org.springframework.web.reactive.function.client.WebClient")) {
        Reactive.install(beans, hosts);
      }
    };
  }

  @Bean
  static DataSources atoneDataSources(Environment environment) {
    return new DataSources(early(environment).excludedDataSources());
  }

  @Bean
  @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
  static Advisor atoneAdvisor(ObjectProvider<Atone> atone, Environment environment) {
    var annotated =
        new ComposablePointcut(new AnnotationMatchingPointcut(AtoneTransactional.class, true))
            .union(new AnnotationMatchingPointcut(null, AtoneTransactional.class, true));
    var advice = new TransactionAdvice(SingletonSupplier.of(atone::getObject), environment);
    var advisor = new DefaultPointcutAdvisor(annotated, advice);
    advisor.setOrder(ADVICE_ORDER);
    return advisor;
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnProperty("atone.participant")
  static class Requests {
    @Bean
    ParticipantFilter atoneParticipantFilter(Atone atone) {
      return new ParticipantFilter(atone);
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(name = "feign.Capability")
  static class Feign {
    @Bean
    FeignClients atoneFeignClients(AtoneProperties properties) {
      return new FeignClients(new Hosts(properties.forwardTo()));
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(name = "org.apache.dubbo.rpc.Filter")
  static class Dubbo {
    Dubbo(AtoneProperties properties, Atone atone) {
      AtoneDubbo.configure(
          new Hosts(properties.forwardTo()), properties.participant() ? atone : null);
    }
  }

  /** A class of its own, so that it is loaded only with its library. */
  private static final class Rest {
    static void install(ConfigurableListableBeanFactory beans, Hosts hosts) {
      var clients = new RestClients(hosts);
      beans.addBeanPostProcessor(clients);
      for (String parent : List.of("web.client", "restclient")) {
        addCustomizer(beans, parent + ".RestTemplateCustomizer", clients::customize);
        addCustomizer(beans, parent + ".RestClientCustomizer", clients::customizeBuilder);
      }
    }
  }

  private static final class Reactive {
    static void install(ConfigurableListableBeanFactory beans, Hosts hosts) {
      var clients = new WebClients(hosts);
      beans.addBeanPostProcessor(clients);
      for (String parent : List.of("web.reactive.function.client", "webclient")) {
        addCustomizer(beans, parent + ".WebClientCustomizer", clients::customize);
      }
    }
  }

  /**
   * Spring Boot 3 and 4 have these interfaces in different packages, so they are implemented by
   * name.
   */
  private static <T> void addCustomizer(
      ConfigurableListableBeanFactory beans, String nameInBoot, Consumer<T> action) {
    String name = "org.springframework.boot." + nameInBoot;
    if (!ClassUtils.isPresent(name, beans.getBeanClassLoader())) {
      return;
    }
    try {
      var signature = MethodType.methodType(void.class, Object.class);
      var accept = MethodHandles.publicLookup().findVirtual(Consumer.class, "accept", signature);
      var type = ClassUtils.resolveClassName(name, beans.getBeanClassLoader());
      beans.registerSingleton(
          name, MethodHandleProxies.asInterfaceInstance(type, accept.bindTo(action)));
    } catch (ReflectiveOperationException error) {
      throw new IllegalStateException(error);
    }
  }
}
