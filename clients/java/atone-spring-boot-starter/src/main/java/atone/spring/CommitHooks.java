package atone.spring;

import atone.Atone;
import atone.ConnectionObserver;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.Consumer;
import java.util.function.Supplier;
import javax.sql.DataSource;
import org.slf4j.MDC;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.core.Ordered;
import org.springframework.transaction.ConfigurableTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionExecution;
import org.springframework.transaction.TransactionExecutionListener;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Makes {@code @TransactionalEventListener} and the application's {@code afterCommit} wait for the
 * global commit. A local commit is not final within a global transaction.
 *
 * <p>Spring reads its list of hooks again after the local commit. So they are replaced during that.
 */
final class CommitHooks {
  /** The package of the listeners' hooks. Spring 5.3 has renamed their class. */
  private static final String EVENT_LISTENER = "org.springframework.transaction.event.";

  /** These libraries release resources in their hooks, which cannot wait. */
  private static final List<String> INFRASTRUCTURE =
      Arrays.asList("org.springframework.", "org.mybatis.", "org.hibernate.", "com.baomidou.");

  private static final List<CommitHookContext> BUILT_IN =
      Arrays.asList(
          HookRoutes::carryDynamicKey,
          CommitHookContext.of(
              MDC::getCopyOfContextMap,
              map -> MDC.setContextMap(map == null ? Collections.emptyMap() : map)));

  private final List<DataSource> sources = new CopyOnWriteArrayList<>();
  private final Supplier<List<CommitHookContext>> contexts;

  CommitHooks(Supplier<List<CommitHookContext>> contexts) {
    this.contexts = contexts;
  }

  /** Returns the observer for the connections of a DataSource bean. */
  ConnectionObserver observe(DataSource source) {
    sources.add(source);
    return new ConnectionObserver() {
      @Override
      public void beforeCommit(Connection connection) {
        List<Waiting> hooks = replaceHooks();
        Object location;
        try {
          location = hooks.isEmpty() ? null : HookRoutes.locationOf(connection);
        } catch (SQLException aborted) {
          // No connection has this location, so the hooks cannot write without a choice.
          location = null;
        }
        for (Waiting hook : hooks) {
          hook.routes.committedAt(source, location);
        }
      }

      @Override
      public void beforeWrite(Connection connection) throws SQLException {
        HookRoutes.checkWrite(source, connection);
      }
    };
  }

  /** Makes the hooks of this thread's local transaction wait, and returns those that do. */
  private List<Waiting> replaceHooks() {
    List<Waiting> waiting = new ArrayList<>();
    if (!Atone.isActive() || !TransactionSynchronizationManager.isSynchronizationActive()) {
      return waiting;
    }
    List<TransactionSynchronization> hooks =
        TransactionSynchronizationManager.getSynchronizations();
    TransactionSynchronizationManager.clearSynchronization();
    TransactionSynchronizationManager.initSynchronization();
    for (TransactionSynchronization hook : hooks) {
      String type = hook.getClass().getName();
      boolean isListener = type.startsWith(EVENT_LISTENER);
      if (isListener || INFRASTRUCTURE.stream().noneMatch(type::startsWith)) {
        hook = hook instanceof Waiting ? hook : new Waiting(hook, isListener);
        waiting.add((Waiting) hook);
      }
      TransactionSynchronizationManager.registerSynchronization(hook);
    }
    return waiting;
  }

  /** Covers transaction managers that commit no wrapped connection. It needs Spring 6.1. */
  final class OfOtherManagers implements BeanPostProcessor, TransactionExecutionListener {
    @Override
    public Object postProcessBeforeInitialization(Object bean, String name) {
      if (bean instanceof PlatformTransactionManager
          && bean instanceof ConfigurableTransactionManager) {
        ((ConfigurableTransactionManager) bean).addListener(this);
      }
      return bean;
    }

    @Override
    public void beforeCommit(TransactionExecution transaction) {
      if (transaction.isNewTransaction()) {
        replaceHooks();
      }
    }
  }

  /**
   * An event's listener does its work in {@code afterCompletion}. Any other hook may clean up
   * there, so that runs at once. The earlier callbacks are passed on, because the commit that has
   * replaced the hook may have been another connection's.
   */
  private final class Waiting implements TransactionSynchronization, Ordered {
    final HookRoutes routes = new HookRoutes(sources);
    private final TransactionSynchronization hook;
    private final boolean isListener;
    private boolean isDeferred;
    private boolean hasCommitted;

    Waiting(TransactionSynchronization hook, boolean isListener) {
      this.hook = hook;
      this.isListener = isListener;
    }

    @Override
    public int getOrder() {
      // Before Spring 5.3, a hook need not have an order.
      Object any = hook;
      return any instanceof Ordered ? ((Ordered) any).getOrder() : LOWEST_PRECEDENCE;
    }

    @Override
    public void suspend() {
      hook.suspend();
    }

    @Override
    public void resume() {
      hook.resume();
    }

    @Override
    public void flush() {
      hook.flush();
    }

    @Override
    public void beforeCommit(boolean isReadOnly) {
      hook.beforeCommit(isReadOnly);
    }

    @Override
    public void beforeCompletion() {
      hook.beforeCompletion();
    }

    @Override
    public void afterCommit() {
      Consumer<Consumer<Boolean>> afterDecision = Atone.afterDecision().orElse(null);
      if (afterDecision == null) {
        hook.afterCommit();
        return;
      }
      isDeferred = true;
      Runnable carried = carry(contexts.get(), carry(BUILT_IN, routes.checking(this::finish)));
      afterDecision.accept(
          outcome -> {
            hasCommitted = outcome;
            carried.run();
          });
    }

    private void finish() {
      if (hasCommitted) {
        hook.afterCommit();
      }
      if (isListener) {
        hook.afterCompletion(hasCommitted ? STATUS_COMMITTED : STATUS_ROLLED_BACK);
      }
    }

    @Override
    public void afterCompletion(int status) {
      if (isListener && status == STATUS_COMMITTED && !isDeferred && Atone.isActive()) {
        // Spring skips afterCommit once another hook has thrown there.
        afterCommit();
      }
      if (!isListener || !isDeferred) {
        hook.afterCompletion(status);
      }
    }
  }

  private static Runnable carry(List<CommitHookContext> contexts, Runnable hook) {
    for (CommitHookContext context : contexts) {
      hook = context.carry(hook);
    }
    return hook;
  }
}
