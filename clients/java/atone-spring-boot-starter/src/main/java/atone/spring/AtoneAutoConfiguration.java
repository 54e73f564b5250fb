package atone.spring;

import atone.Atone;
import atone.Hosts;
import java.lang.invoke.MethodHandleProxies;
import java.lang.invoke.MethodHandles;
import java.lang.invoke.MethodType;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.springframework.aop.Advisor;
import org.springframework.aop.support.ComposablePointcut;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.aop.support.annotation.AnnotationMatchingPointcut;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.beans.factory.config.BeanFactoryPostProcessor;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Role;
import org.springframework.core.env.ConfigurableEnvironment;
import org.springframework.core.env.Environment;
import org.springframework.core.env.MapPropertySource;
import org.springframework.util.ClassUtils;
import org.springframework.util.function.SingletonSupplier;
import org.springframework.web.client.RestTemplate;

/** Connects Atone to the application's data sources, requests and HTTP clients. */
@AutoConfiguration
@ConditionalOnProperty(name = "atone.enabled", matchIfMissing = true)
@EnableConfigurationProperties(AtoneProperties.class)
public class AtoneAutoConfiguration {
  /** Outside {@code @Transactional}, whose default order is the last. */
  private static final int ADVICE_ORDER = -100;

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
  Atone atone(DecisionPool pool) {
    return new Atone(pool);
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
  @ConditionalOnClass(name = "org.springframework.web.client.RestClient")
  static class Rest {
    /** As Spring Boot 3 and 4 name them. */
    private static final List<String> TEMPLATE_CUSTOMIZERS =
        List.of(
            "org.springframework.boot.web.client.RestTemplateCustomizer",
            "org.springframework.boot.restclient.RestTemplateCustomizer");

    private static final Map<String, Object> NO_REDIRECTS =
        Map.of(
            "spring.http.client.redirects", "dont-follow",
            "spring.http.clients.redirects", "dont-follow");

    /** Interceptors do not see redirects, and the clients would take the xid along. */
    @Bean
    static BeanFactoryPostProcessor atoneRestClients(ConfigurableEnvironment environment) {
      var hosts = early(environment).forwardTo();
      var clients = new RestClients(new Hosts(hosts));
      return beans -> {
        if (hosts.isEmpty()) {
          return;
        }
        environment.getPropertySources().addLast(new MapPropertySource("atone", NO_REDIRECTS));
        beans.addBeanPostProcessor(clients);
        for (String name : TEMPLATE_CUSTOMIZERS) {
          if (ClassUtils.isPresent(name, beans.getBeanClassLoader())) {
            var type = ClassUtils.resolveClassName(name, beans.getBeanClassLoader());
            beans.registerSingleton(name, implement(type, clients::customize));
          }
        }
      };
    }

    private static Object implement(Class<?> customizer, Consumer<RestTemplate> action) {
      try {
        var signature = MethodType.methodType(void.class, Object.class);
        var accept = MethodHandles.publicLookup().findVirtual(Consumer.class, "accept", signature);
        return MethodHandleProxies.asInterfaceInstance(customizer, accept.bindTo(action));
      } catch (ReflectiveOperationException error) {
        throw new IllegalStateException(error);
      }
    }
  }
}
