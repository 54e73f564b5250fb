package atone.spring;

import atone.Atone;
import java.util.List;
import java.util.function.Consumer;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.transaction.ConfigurableTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionExecution;
import org.springframework.transaction.TransactionExecutionListener;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Makes {@code @TransactionalEventListener} and the application's {@code afterCommit} wait for the
 * global commit. A local commit is not final within a global transaction.
 */
final class CommitHooks implements BeanPostProcessor, TransactionExecutionListener {
  private static final String EVENT_LISTENER =
      "org.springframework.transaction.event.TransactionalApplicationListenerSynchronization";

  /** These libraries release resources in their hooks, which cannot wait. */
  private static final List<String> INFRASTRUCTURE =
      List.of("org.springframework.", "org.mybatis.", "org.hibernate.", "com.baomidou.");

  @Override
  public Object postProcessBeforeInitialization(Object bean, String name) {
    if (bean instanceof PlatformTransactionManager
        && bean instanceof ConfigurableTransactionManager manager) {
      manager.addListener(this);
    }
    return bean;
  }

  /**
   * The hooks before the commit have run by now, and Spring reads the list again for those after
   * it.
   */
  @Override
  public void beforeCommit(TransactionExecution transaction) {
    var afterDecision = Atone.afterDecision().orElse(null);
    if (afterDecision == null
        || !transaction.isNewTransaction()
        || !TransactionSynchronizationManager.isSynchronizationActive()) {
      return;
    }
    var hooks = TransactionSynchronizationManager.getSynchronizations();
    TransactionSynchronizationManager.clearSynchronization();
    TransactionSynchronizationManager.initSynchronization();
    for (var hook : hooks) {
      String type = hook.getClass().getName();
      boolean isListener = type.startsWith(EVENT_LISTENER);
      boolean waits = isListener || INFRASTRUCTURE.stream().noneMatch(type::startsWith);
      TransactionSynchronizationManager.registerSynchronization(
          waits ? new Waiting(hook, isListener, afterDecision) : hook);
    }
  }

  /**
   * An event's listener does its work in {@code afterCompletion}. Any other hook may clean up
   * there, so that runs at once.
   */
  private record Waiting(
      TransactionSynchronization hook,
      boolean isListener,
      Consumer<Consumer<Boolean>> afterDecision)
      implements TransactionSynchronization {
    @Override
    public int getOrder() {
      return hook.getOrder();
    }

    @Override
    public void afterCommit() {
      afterDecision.accept(
          hasCommitted -> {
            if (hasCommitted) {
              hook.afterCommit();
            }
            if (isListener) {
              hook.afterCompletion(hasCommitted ? STATUS_COMMITTED : STATUS_ROLLED_BACK);
            }
          });
    }

    @Override
    public void afterCompletion(int status) {
      if (!isListener || status != STATUS_COMMITTED) {
        hook.afterCompletion(status);
      }
    }
  }
}
