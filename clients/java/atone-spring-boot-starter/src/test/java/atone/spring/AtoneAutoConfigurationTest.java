package atone.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatCode;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import atone.Atone;
import atone.AtoneException;
import atone.OutgoingCall;
import atone.spring.jakarta.ParticipantFilter;
import com.zaxxer.hikari.HikariDataSource;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;
import org.springframework.aop.support.AopUtils;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.autoconfigure.aop.AopAutoConfiguration;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.http.HttpStatus;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.web.reactive.function.client.ClientResponse;
import org.springframework.web.reactive.function.client.WebClient;
import reactor.core.publisher.Mono;

class AtoneAutoConfigurationTest {
  private final ApplicationContextRunner runner =
      new ApplicationContextRunner()
          .withConfiguration(
              AutoConfigurations.of(AopAutoConfiguration.class, AtoneAutoConfiguration.class));

  static class Orders {
    @AtoneTransactional
    public void place() {}

    @AtoneTransactional(propagation = Propagation.SUPPORTS)
    public boolean supports() {
      return Atone.isActive();
    }

    @AtoneTransactional(propagation = Propagation.NEVER)
    public boolean never() {
      return Atone.isActive();
    }

    @AtoneTransactional(propagation = Propagation.MANDATORY)
    public boolean mandatory() {
      return Atone.isActive();
    }
  }

  @Test
  void aServiceIsNoParticipantUnlessItSaysSo() {
    runner.run(context -> assertThat(context).doesNotHaveBean(ParticipantFilter.class));
    runner
        .withPropertyValues("atone.participant=true")
        .run(context -> assertThat(context).hasSingleBean(ParticipantFilter.class));
  }

  private static void callWithoutAcknowledgement(Atone atone) {
    try (var entered = atone.join("01ARZ3NDEKTSV4RRFFQ69G5FAV").enter()) {
      OutgoingCall.begin("stock", "POST /", false).orElseThrow().answered(200, header -> false);
    }
  }

  @Test
  void aServiceIsStrictUnlessItSaysOtherwise() {
    runner
        .withPropertyValues("atone.strict=false")
        .run(
            context ->
                assertThatCode(() -> callWithoutAcknowledgement(context.getBean(Atone.class)))
                    .doesNotThrowAnyException());
    runner.run(
        context ->
            assertThatThrownBy(() -> callWithoutAcknowledgement(context.getBean(Atone.class)))
                .isInstanceOf(AtoneException.class)
                .hasMessageContaining("make it a participant"));
  }

  @Test
  void aWebClientNoticesAParticipantWithoutAListOfHosts() {
    var marked = ClientResponse.create(HttpStatus.OK).header(Atone.UNJOINED_HEADER, "true");
    var plain = WebClient.builder().exchangeFunction(request -> Mono.just(marked.build())).build();
    runner
        .withBean(WebClient.class, () -> plain)
        .withPropertyValues("atone.excluded-services=audit")
        .run(
            context -> {
              var client = context.getBean(WebClient.class);
              Consumer<String> post =
                  url -> client.post().uri(url).retrieve().toBodilessEntity().block();
              post.accept("http://stock/");
              try (var entered =
                  context.getBean(Atone.class).join("01ARZ3NDEKTSV4RRFFQ69G5FAV").enter()) {
                post.accept("http://audit/");
                assertThatThrownBy(() -> post.accept("http://stock/"))
                    .isInstanceOf(AtoneException.class)
                    .hasMessageContaining("atone.forward-to");
              }
            });
  }

  @Test
  void threePropagationModesNeverBeginATransaction() {
    runner
        .withBean(Orders.class)
        .run(
            context -> {
              var orders = context.getBean(Orders.class);
              assertThat(orders.supports()).isFalse();
              assertThat(orders.never()).isFalse();
              assertThatThrownBy(orders::mandatory)
                  .isInstanceOf(IllegalTransactionStateException.class);
              try (var entered =
                  context.getBean(Atone.class).join("01ARZ3NDEKTSV4RRFFQ69G5FAV").enter()) {
                assertThat(orders.supports()).isTrue();
                assertThat(orders.mandatory()).isTrue();
                assertThatThrownBy(orders::never)
                    .isInstanceOf(IllegalTransactionStateException.class);
              }
            });
  }

  @Test
  void theAnnotationWorksWithoutBootsAopConfiguration() {
    runner
        .withPropertyValues("spring.aop.auto=false")
        .withBean(Orders.class)
        .run(
            context ->
                assertThatThrownBy(context.getBean(Orders.class)::mandatory)
                    .isInstanceOf(IllegalTransactionStateException.class));
  }

  @Test
  void wrongPropertiesStopTheStart() {
    for (String wrong : new String[] {"atone.partisipant=true", "atone.forward-to=http://stock"}) {
      runner.withPropertyValues(wrong).run(context -> assertThat(context).hasFailed());
    }
  }

  @Test
  void dataSourcesKeepTheirClassAndCanBeExcluded() {
    runner
        .withBean("orders", HikariDataSource.class)
        .withBean("reports", HikariDataSource.class)
        .withPropertyValues("atone.excluded-data-sources=reports")
        .run(
            context -> {
              assertThat(context.getBean("orders", HikariDataSource.class))
                  .matches(AopUtils::isAopProxy);
              assertThat(AopUtils.isAopProxy(context.getBean("reports"))).isFalse();
            });
  }

  @Test
  void decisionsHaveAPoolOfTheirOwnAtThePrimarysUrl() {
    runner
        .withBean(DriverManagerDataSource.class, "jdbc:other://proxy", "app", "secret")
        .run(
            context -> {
              var pool = (HikariDataSource) context.getBean(DecisionPool.class).get();
              assertThat(pool.getJdbcUrl() + pool.getPassword())
                  .isEqualTo("jdbc:other://proxysecret");
            });
  }

  @Test
  void aGlobalTransactionCannotBeginInsideALocalOne() {
    TransactionSynchronizationManager.setActualTransactionActive(true);
    try {
      runner
          .withBean(Orders.class)
          .run(
              context ->
                  assertThatThrownBy(context.getBean(Orders.class)::place)
                      .isInstanceOf(IllegalTransactionStateException.class));
    } finally {
      TransactionSynchronizationManager.clear();
    }
  }
}
