package atone.spring;

import static org.assertj.core.api.Assertions.assertThat;

import atone.Atone;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.AsyncConfigurer;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.scheduling.concurrent.ConcurrentTaskExecutor;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;

class ExecutorBeansTest {
  private static final String XID = "01ARZ3NDEKTSV4RRFFQ69G5FAV";

  private final ApplicationContextRunner runner =
      new ApplicationContextRunner()
          .withConfiguration(AutoConfigurations.of(AtoneAutoConfiguration.class))
          .withUserConfiguration(Pools.class, Jobs.class);

  static class OwnPool extends ThreadPoolExecutor {
    OwnPool() {
      super(1, 1, 0, TimeUnit.SECONDS, new LinkedBlockingQueue<>());
    }
  }

  @Configuration
  @EnableAsync
  static class Pools implements AsyncConfigurer {
    /** It is no bean. */
    @Override
    public Executor getAsyncExecutor() {
      return new SimpleAsyncTaskExecutor();
    }

    @Bean
    Executor spring() {
      var executor = new ThreadPoolTaskExecutor();
      executor.initialize();
      return executor;
    }

    @Bean
    SimpleAsyncTaskExecutor simple() {
      return new SimpleAsyncTaskExecutor();
    }

    @Bean
    ConcurrentTaskExecutor adapted() {
      return new ConcurrentTaskExecutor(ForkJoinPool.commonPool());
    }

    @Bean
    ThreadPoolExecutor fixed() {
      return (ThreadPoolExecutor) Executors.newFixedThreadPool(1);
    }

    @Bean
    ExecutorService single() {
      return Executors.newSingleThreadExecutor();
    }

    @Bean
    ExecutorService stealing() {
      return Executors.newWorkStealingPool(1);
    }

    @Bean
    OwnPool own() {
      return new OwnPool();
    }

    @Bean
    ThreadPoolExecutor anonymous() {
      return new ThreadPoolExecutor(1, 1, 0, TimeUnit.SECONDS, new LinkedBlockingQueue<>()) {};
    }

    @Bean
    Executor lambda() {
      return task -> new Thread(task).start();
    }
  }

  static class Jobs {
    @Async
    public CompletableFuture<Boolean> isActive() {
      return CompletableFuture.completedFuture(Atone.isActive());
    }

    @Async("spring")
    public void report(CompletableFuture<Boolean> isActive) {
      isActive.complete(Atone.isActive());
    }

    @Async("decorated")
    public void reportDecorated(CompletableFuture<Boolean> isActive) {
      isActive.complete(Atone.isActive());
    }
  }

  private static boolean isActiveOn(Executor executor) {
    return CompletableFuture.supplyAsync(Atone::isActive, executor).join();
  }

  @Test
  void aTaskGetsTheTransactionOfItsSubmitter() {
    runner.run(
        context -> {
          var executors = context.getBeansOfType(Executor.class);
          assertThat(executors).hasSize(9);
          executors.forEach(
              (name, executor) -> {
                try (var entered = context.getBean(Atone.class).join(XID).enter()) {
                  assertThat(isActiveOn(executor)).as(name).isTrue();
                  assertThat(Atone.detached(() -> isActiveOn(executor))).as(name).isFalse();
                }
                assertThat(isActiveOn(executor)).as(name).isFalse();
              });
          Callable<Boolean> task = Atone::isActive;
          try (var entered = context.getBean(Atone.class).join(XID).enter()) {
            for (var service : context.getBeansOfType(ExecutorService.class).values()) {
              assertThat(service.submit(task).get()).isTrue();
              assertThat(service.invokeAll(List.of(task)).get(0).get()).isTrue();
              assertThat(service.invokeAny(List.of(task))).isTrue();
            }
          }
        });
  }

  @Test
  void aVoidAsyncMethodStaysOutsideUnlessADecoratorCarriesIt() {
    var decorated = new SimpleAsyncTaskExecutor();
    decorated.setTaskDecorator(Atone::carry);
    runner
        .withBean("decorated", Executor.class, () -> decorated)
        .run(
            context -> {
              var jobs = context.getBean(Jobs.class);
              var plain = new CompletableFuture<Boolean>();
              var carried = new CompletableFuture<Boolean>();
              try (var entered = context.getBean(Atone.class).join(XID).enter()) {
                jobs.report(plain);
                jobs.reportDecorated(carried);
                assertThat(plain.get()).isFalse();
                assertThat(carried.get()).isTrue();
                assertThat(jobs.isActive().get()).isTrue();
                assertThat(Atone.detached(jobs::isActive).get()).isFalse();
              }
            });
  }
}
