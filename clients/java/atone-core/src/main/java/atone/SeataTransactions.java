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
 * wraps. A begin goes through the proxy, so that the transaction is strict and has an owner. The
 * decisions still go through Seata, so its hooks, statuses and exceptions stay the same.
 */
final class SeataTransactions implements InvocationHandler {
  /** The statuses with which a commit is final. */
  private static final List<String> COMMITTED =
      Arrays.asList("Committed", "Committing", "AsyncCommitting", "CommitRetrying");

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
    Future<?> expiry;

    Begun(String name, Scope scope, Runnable release) {
      this.name = name;
      this.scope = scope;
      this.release = release;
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
    } else if (begun != null && call.name().equals("rollback")) {
      return rollBack(call, begun);
    }
    return call.through(proxy, manager);
  }

  private String begin(Call call, String name, Duration timeout) throws Throwable {
    Admission.Admitted admitted = hasProxy ? beginThroughProxy(name, timeout) : null;
    Begun begun =
        admitted != null
            ? new Begun(name, admitted.scope, admitted::close)
            : new Begun(
                name,
                new Scope((String) call.on(manager), new ConcurrentLinkedQueue<>()),
                () -> {});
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
    Scope scope = begun.scope;
    Throwable obstacle = scope.obstacleToOwnCommit();
    if (obstacle != null) {
      // Seata repeats a commit that throws. So the transaction stays known, and keeps its obstacle.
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
      Object status = call.on(manager);
      scope.isCommitted = COMMITTED.contains(((Enum<?>) status).name());
      return status;
    } finally {
      forget(begun);
      if (scope.isCommitted) {
        Coverage.warnIfEmpty(scope, begun.name);
        scope.outcome.complete(true);
      } else {
        scope.isRolledBack = true;
        control.askForOutcome(scope);
      }
    }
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
