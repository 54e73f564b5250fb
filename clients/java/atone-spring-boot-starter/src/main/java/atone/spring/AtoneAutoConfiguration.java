package atone.spring;

import atone.Atone;
import atone.ConnectionObserver;
import atone.Hosts;
import atone.dubbo.AtoneDubbo;
import java.lang.annotation.Annotation;
import java.lang.invoke.MethodHandle;
import java.lang.invoke.MethodHandleProxies;
import java.lang.invoke.MethodHandles;
import java.lang.invoke.MethodType;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.function.Consumer;
import java.util.function.Predicate;
import java.util.stream.Collectors;
import javax.sql.DataSource;
import org.aopalliance.aop.Advice;
import org.springframework.aop.Advisor;
import org.springframework.aop.ClassFilter;
import org.springframework.aop.config.AopConfigUtils;
import org.springframework.aop.support.ComposablePointcut;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.aop.support.annotation.AnnotationMatchingPointcut;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.beans.factory.config.BeanFactoryPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.beans.factory.support.BeanDefinitionRegistry;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Lazy;
import org.springframework.context.annotation.Role;
import org.springframework.core.env.Environment;
import org.springframework.util.ClassUtils;
import org.springframework.util.function.SingletonSupplier;

/** Connects Atone to the application's data sources, requests and HTTP clients. */
// @AutoConfiguration came only with Spring Boot 2.7.
@Configuration(proxyBeanMethods = false)
@ConditionalOnProperty(name = "atone.enabled", matchIfMissing = true)
@EnableConfigurationProperties(AtoneProperties.class)
public class AtoneAutoConfiguration {
  /** Outside {@code @Transactional}, whose default order is the last. */
  private static final int ADVICE_ORDER = -100;

  /** Outside {@code @Transactional}. {@link SeataAdviceOrder} keeps it inside Seata's advice. */
  private static final int SEATA_ADVICE_ORDER = 100;

  private static final String SPRING_MVC = "org.springframework.web.servlet.DispatcherServlet";
  private static final String DUBBO = "org.apache.dubbo.rpc.Filter";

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
    Atone atone = new Atone(pool, properties.maxConcurrency());
    atone.setOwnership(properties.ownership());
    return atone;
  }

  @Bean
  @Lazy(false)
  @ConditionalOnProperty(name = "seata.enabled", matchIfMissing = true)
  SeataSupervision atoneSeataSupervision(Atone atone) {
    return new SeataSupervision(atone);
  }

  /** It starts late, because Seata's classes read their configuration when they are first used. */
  static final class SeataSupervision implements SmartInitializingSingleton, AutoCloseable {
    private final Atone atone;
    private Atone.Entered supervised = () -> {};

    SeataSupervision(Atone atone) {
      this.atone = atone;
    }

    @Override
    public void afterSingletonsInstantiated() {
      supervised = atone.superviseSeata();
    }

    @Override
    public void close() {
      supervised.close();
    }
  }

  @Bean
  @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
  static CommitHooks atoneCommitHooks(ObjectProvider<CommitHookContext> contexts) {
    return new CommitHooks(
        SingletonSupplier.of(() -> contexts.orderedStream().collect(Collectors.toList())));
  }

  /** What depends on which libraries the application has. */
  @Bean
  static BeanFactoryPostProcessor atoneLibraries(Environment environment, CommitHooks hooks) {
    AtoneProperties properties = early(environment);
    Hosts hosts = properties.hosts();
    Atone.setStrict(properties.strict());
    Atone.setOrmSessions(EntityManagers::ofThread);
    return beans -> {
      Predicate<String> has = name -> ClassUtils.isPresent(name, beans.getBeanClassLoader());
      if (properties.participant() && !has.test(SPRING_MVC) && !has.test(DUBBO)) {
        throw new IllegalStateException("atone.participant needs Spring MVC or Dubbo");
      }
      // With spring.aop.auto=false, nothing else may apply the advisors.
      AopConfigUtils.registerAutoProxyCreatorIfNecessary((BeanDefinitionRegistry) beans);
      if (properties.deferCommitHooks()
          && has.test("org.springframework.transaction.TransactionExecutionListener")) {
        beans.addBeanPostProcessor(hooks.new OfOtherManagers());
      }
      if (has.test(CIRCUIT_BREAKER_FACTORY)) {
        beans.addBeanPostProcessor(
            new CircuitBreakers(
                ClassUtils.resolveClassName(CIRCUIT_BREAKER_FACTORY, beans.getBeanClassLoader())));
      }
      beans.addBeanPostProcessor(new AsyncMethods());
      beans.addBeanPostProcessor(new ExecutorBeans(beans));
      // Without a listed host, the clients still notice a call to a participant.
      if (has.test("org.springframework.web.client.RestTemplate")) {
        Rest.install(beans, hosts);
      }
      if (has.test("org.springframework.web.reactive.function.client.WebClient")) {
        Reactive.install(beans, hosts);
      }
    };
  }

  @Bean
  static DataSources atoneDataSources(Environment environment, CommitHooks hooks) {
    AtoneProperties properties = early(environment);
    return new DataSources(
        properties.excludedDataSources(),
        properties.deferCommitHooks() ? hooks::observe : source -> ConnectionObserver.NONE);
  }

  @Bean
  @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
  static Advisor atoneAdvisor(ObjectProvider<Atone> atone, Environment environment) {
    Advice advice = new TransactionAdvice(SingletonSupplier.of(atone::getObject), environment);
    return advisor(Collections.singletonList(AtoneTransactional.class), advice, ADVICE_ORDER);
  }

  @Bean
  @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
  static Advisor atoneSeataAdvisor(ObjectProvider<Atone> atone) {
    SeataAdvice advice = new SeataAdvice(SingletonSupplier.of(atone::getObject));
    return advisor(advice.annotations, advice, SEATA_ADVICE_ORDER);
  }

  @Bean
  static SeataAdviceOrder atoneSeataAdviceOrder() {
    return new SeataAdviceOrder();
  }

  /** Advises the methods that have one of these annotations, or whose class has. */
  private static Advisor advisor(
      List<Class<? extends Annotation>> annotations, Advice advice, int order) {
    ComposablePointcut annotated = new ComposablePointcut((ClassFilter) type -> false);
    for (Class<? extends Annotation> annotation : annotations) {
      annotated
          .union(new AnnotationMatchingPointcut(annotation, true))
          .union(new AnnotationMatchingPointcut(null, annotation, true));
    }
    DefaultPointcutAdvisor advisor = new DefaultPointcutAdvisor(annotated, advice);
    advisor.setOrder(order);
    return advisor;
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnProperty("atone.participant")
  @ConditionalOnClass(name = {SPRING_MVC, Statuses.OF_SPRING_6})
  static class Requests {
    @Bean
    atone.spring.jakarta.ParticipantFilter atoneParticipantFilter(Atone transactions) {
      return new atone.spring.jakarta.ParticipantFilter(transactions);
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnProperty("atone.participant")
  @ConditionalOnClass(name = SPRING_MVC)
  @ConditionalOnMissingClass(Statuses.OF_SPRING_6)
  static class RequestsOnBoot2 {
    @Bean
    atone.spring.javax.ParticipantFilter atoneParticipantFilter(Atone transactions) {
      return new atone.spring.javax.ParticipantFilter(transactions);
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnProperty("atone.participant")
  @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.REACTIVE)
  static class ReactiveRequests {
    ReactiveRequests() {
      throw new IllegalStateException("atone.participant does not support WebFlux");
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(name = "feign.Capability")
  static class Feign {
    @Bean
    FeignClients atoneFeignClients(AtoneProperties properties) {
      return new FeignClients(properties.hosts());
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(name = DUBBO)
  static class Dubbo {
    Dubbo(AtoneProperties properties, Atone atone) {
      AtoneDubbo.configure(properties.hosts(), properties.participant() ? atone : null);
    }
  }

  /** A class of its own, so that it is loaded only with its library. */
  private static final class Rest {
    static void install(ConfigurableListableBeanFactory beans, Hosts hosts) {
      RestClients clients = new RestClients(hosts);
      beans.addBeanPostProcessor(clients);
      for (String parent : Arrays.asList("web.client", "restclient")) {
        addCustomizer(beans, parent + ".RestTemplateCustomizer", clients::customize);
        addCustomizer(beans, parent + ".RestClientCustomizer", clients::customizeBuilder);
      }
    }
  }

  private static final class Reactive {
    static void install(ConfigurableListableBeanFactory beans, Hosts hosts) {
      WebClients clients = new WebClients(hosts);
      beans.addBeanPostProcessor(clients);
      for (String parent : Arrays.asList("web.reactive.function.client", "webclient")) {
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
      MethodType signature = MethodType.methodType(void.class, Object.class);
      MethodHandle accept =
          MethodHandles.publicLookup().findVirtual(Consumer.class, "accept", signature);
      Class<?> type = ClassUtils.resolveClassName(name, beans.getBeanClassLoader());
      beans.registerSingleton(
          name, MethodHandleProxies.asInterfaceInstance(type, accept.bindTo(action)));
    } catch (ReflectiveOperationException error) {
      throw new IllegalStateException(error);
    }
  }
}
