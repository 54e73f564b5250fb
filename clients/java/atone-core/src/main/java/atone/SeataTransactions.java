package atone;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Future;

/**
 * Applies this package's rules to the transactions that Seata's client begins.
 *
 * <p>Seata's annotation and its API both use one {@code TransactionManager}, which this class
 * wraps. A begin goes through the proxy, so that the transaction is strict and has an owner. So
 * does its commit, because only the account that began a transaction may commit it. A rollback
 * still goes through Seata. Its hooks run as before, and it wraps the exceptions of this class in
 * its own.
 */
final class SeataTransactions implements InvocationHandler {
  /** The statuses with which a commit is final. */
  private static final List<String> COMMITTED =
      Arrays.asList("Committed", "Committing", "AsyncCommitting", "CommitRetrying");

  /** Seata's state machine starts the names of its transactions with this. */
  private static final String SAGA_NAME_PREFIX = "$Saga_";

  /** How long after its timeout a transaction is forgotten. It cannot commit by then. */
  private static final Duration GRACE = Duration.ofSeconds(30);

  private static final Map<String, Begun> BEGUN = new ConcurrentHashMap<>();
  private static volatile SeataTransactions installed;

  private final Object manager;
  private final Control control;
  private final Admission admission;

  /** False once it is known that no data source leads to the proxy. */
  private volatile boolean hasProxy = true;

  private static final class Begun {
    final String name;
    final Scope scope;
    final Runnable release;
    final boolean isThroughProxy;
    Future<?> expiry;

    /** Why the commit through the proxy has failed, or null. */
    volatile AtoneException commitError;

    Begun(String name, Admission.Admitted admitted) {
      this.name = name;
      scope = admitted.scope;
      release = admitted::close;
      isThroughProxy = true;
    }

    Begun(String name, String xidOfSeata) {
      this.name = name;
      scope = new Scope(xidOfSeata, new ConcurrentLinkedQueue<>());
      release = () -> {};
      isThroughProxy = false;
    }
  }

  private SeataTransactions(Object manager, Control control, Admission admission) {
    this.manager = manager;
    this.control = control;
    this.admission = admission;
  }

  static synchronized Atone.Entered install(Control control, Admission admission) {
    Class<?> holder = SeataContext.find("tm.TransactionManagerHolder");
    if (holder == null || installed != null) {
      return () -> {};
    }
    try {
      Method get = holder.getMethod("get");
      Method set = holder.getMethod("set", get.getReturnType());
      SeataTransactions wrapper = new SeataTransactions(get.invoke(null), control, admission);
      set.invoke(null, ConnectionHandler.proxy(get.getReturnType(), wrapper));
      installed = wrapper;
      return () -> wrapper.uninstall(set);
    } catch (ReflectiveOperationException error) {
      throw new IllegalStateException("cannot wrap Seata's transaction manager", error);
    }
  }

  private void uninstall(Method set) {
    try {
      set.invoke(null, manager);
      installed = null;
    } catch (ReflectiveOperationException error) {
      throw new IllegalStateException("cannot restore Seata's transaction manager", error);
    }
  }

  /** The scope for an xid that Seata's client has given to a thread. */
  static Scope scopeOf(String xid) {
    Begun begun = BEGUN.get(xid);
    if (begun != null) {
      return begun.scope;
    }
    Scope scope = new Scope(xid, null);
    scope.isUnmanaged = true;
    SeataTransactions wrapper = installed;
    if (wrapper != null) {
      scope.askForOutcome.set(() -> wrapper.control.askForOutcome(scope));
    }
    return scope;
  }

  @Override
  public Object invoke(Object proxy, Method method, Object[] arguments) throws Throwable {
    Call call = new Call(method, arguments);
    if (call.name().equals("begin")) {
      return begin(call, (String) arguments[2], Duration.ofMillis((Integer) arguments[3]));
    }
    Begun begun = BEGUN.get(String.valueOf(call.first(String.class)));
    if (begun != null && call.name().equals("commit")) {
      return commit(call, begun);
    } else if (begun != null && begun.commitError == null && call.name().equals("rollback")) {
      return rollBack(call, begun);
    }
    return call.through(proxy, manager);
  }

  private String begin(Call call, String name, Duration timeout) throws Throwable {
    if (name != null && name.startsWith(SAGA_NAME_PREFIX)) {
      throw new AtoneException(SeataContext.NO_SAGAS, null);
    }
    Admission.Admitted admitted = hasProxy ? beginThroughProxy(name, timeout) : null;
    Begun begun =
        admitted != null ? new Begun(name, admitted) : new Begun(name, (String) call.on(manager));
    begun.scope.awaitsOutermostBlock.set(true);
    // Code that uses Seata's API may never decide.
    begun.expiry = Control.schedule(() -> forget(begun), timeout.plus(GRACE).toMillis());
    BEGUN.put(begun.scope.xid, begun);
    return begun.scope.xid;
  }

  /** Returns null in a service that has no data source behind the proxy. */
  private Admission.Admitted beginThroughProxy(String name, Duration timeout) {
    try {
      return admission.begin(name, timeout);
    } catch (IllegalStateException | AtoneException error) {
      if (error instanceof AtoneException && !(error.getCause() instanceof NotAtoneException)) {
        throw error;
      }
      hasProxy = false;
      Coverage.warnOnce(
          "Seata's transactions are not strict and have no owner: " + error.getMessage());
      return null;
    }
  }

  private Object commit(Call call, Begun begun) throws Throwable {
    // Seata repeats a commit that throws. So the transaction stays known, and keeps its error.
    if (begun.commitError != null) {
      throw begun.commitError;
    }
    Scope scope = begun.scope;
    Throwable obstacle = scope.obstacleToOwnCommit();
    if (obstacle != null) {
      scope.failure = obstacle;
      if (!scope.isRolledBack) {
        Method rollback = manager.getClass().getMethod("rollback", String.class);
        decideRollback(new Call(rollback, new Object[] {scope.xid}), begun);
      }
      throw new AtoneException.RolledBack(obstacle);
    }

    scope.hasEnded = true;
    for (Runnable action : scope.onCommit) {
      scope.outcome.add(
          hasCommitted -> {
            if (hasCommitted) {
              action.run();
            }
          });
    }
    try {
      Object status = begun.isThroughProxy ? commitThroughProxy(call, begun) : call.on(manager);
      scope.isCommitted = COMMITTED.contains(((Enum<?>) status).name());
      return status;
    } finally {
      begun.release.run();
      if (begun.commitError == null) {
        forget(begun);
      }
      if (scope.isCommitted) {
        Coverage.warnIfEmpty(scope, begun.name);
        scope.outcome.complete(true);
      } else {
        scope.isRolledBack = true;
        control.askForOutcome(scope);
      }
    }
  }

  /**
   * Returns Seata's status for a commit. A failure is thrown, since Seata ignores most statuses.
   */
  private Object commitThroughProxy(Call call, Begun begun) throws ReflectiveOperationException {
    Object committed = call.resultType().getField("Committed").get(null);
    try {
      control.commit(begun.scope);
    } catch (AtoneException error) {
      begun.commitError = error;
      throw error;
    }
    return committed;
  }

  private Object rollBack(Call call, Begun begun) throws Throwable {
    Object status = decideRollback(call, begun);
    forget(begun);
    return status;
  }

  private Object decideRollback(Call call, Begun begun) throws Throwable {
    begun.scope.isRolledBack = true;
    begun.scope.hasEnded = true;
    try {
      return call.on(manager);
    } finally {
      begun.release.run();
      begun.scope.outcome.complete(false);
    }
  }

  private static void forget(Begun begun) {
    BEGUN.remove(begun.scope.xid);
    begun.expiry.cancel(false);
    begun.release.run();
  }
}
