package orders;

import java.sql.Connection;
import org.apache.ibatis.executor.statement.StatementHandler;
import org.apache.ibatis.plugin.Interceptor;
import org.apache.ibatis.plugin.Intercepts;
import org.apache.ibatis.plugin.Invocation;
import org.apache.ibatis.plugin.Signature;
import org.apache.ibatis.reflection.SystemMetaObject;

/** Tags each statement that MyBatis prepares. */
@Intercepts(
    @Signature(
        type = StatementHandler.class,
        method = "prepare",
        args = {Connection.class, Integer.class}))
public class AtoneInterceptor implements Interceptor {
  @Override
  public Object intercept(Invocation call) throws Throwable {
    var bound = ((StatementHandler) call.getTarget()).getBoundSql();
    SystemMetaObject.forObject(bound).setValue("sql", Atone.tag(bound.getSql()));
    return call.proceed();
  }
}
