package orders;

import io.opentelemetry.api.trace.Span;
import java.sql.SQLException;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.flowable.common.engine.api.FlowableObjectNotFoundException;
import org.flowable.common.engine.api.FlowableOptimisticLockingException;
import org.flowable.common.engine.impl.interceptor.AbstractCommandInterceptor;
import org.flowable.common.engine.impl.interceptor.Command;
import org.flowable.common.engine.impl.interceptor.CommandConfig;
import org.flowable.common.engine.impl.interceptor.CommandExecutor;

/** Reports each failed command of the engine, even if the job executor retries it. */
final class Errors extends AbstractCommandInterceptor {
  /** The xids of the requests that failed on purpose. Their jobs must not take effect. */
  static final Set<String> ROLLED_BACK = ConcurrentHashMap.newKeySet();

  @Override
  public <T> T execute(CommandConfig config, Command<T> command, CommandExecutor executor) {
    try {
      return next.execute(config, command, executor);
    } catch (RuntimeException error) {
      String xid = Span.current().getSpanContext().getTraceState().get("atone");
      boolean rolledBack = xid != null && ROLLED_BACK.contains(xid);
      String what =
          command.getClass().getName() + " in " + xid + (rolledBack ? " (rolled back)" : "");
      print(rolledBack && followsFromRollback(error) ? "EXPECTED" : "FAILED", what, error);
      throw error;
    }
  }

  private static boolean followsFromRollback(Throwable error) {
    return error instanceof FlowableOptimisticLockingException
        || error instanceof FlowableObjectNotFoundException
        || lacksExecution(error)
        || error instanceof SQLException sql && (isOver(sql) || lacksParent(sql))
        || error.getCause() != null && followsFromRollback(error.getCause());
  }

  /** Flowable runs a job whose execution is gone in an empty scope, and creates no retry for it. */
  private static boolean lacksExecution(Throwable error) {
    String text = error.toString();
    return error instanceof ClassCastException && text.contains("NoExecutionVariableScope")
        || error instanceof NullPointerException && text.contains("newJobEntity");
  }

  private static boolean isOver(SQLException error) {
    return "25006".equals(error.getSQLState());
  }

  private static boolean lacksParent(SQLException error) {
    return "23503".equals(error.getSQLState()) || error.getErrorCode() == 1452;
  }

  static void print(String verdict, String what, Throwable error) {
    System.out.println((verdict + " " + what + ": " + error).replaceAll("\\s+", " "));
  }
}
