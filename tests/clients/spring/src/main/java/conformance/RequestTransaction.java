package conformance;

import atone.Atone;
import org.aspectj.lang.ProceedingJoinPoint;
import org.aspectj.lang.annotation.Around;
import org.aspectj.lang.annotation.Aspect;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Component;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;

/** The manual's recipe for one local transaction around each request. */
@ConditionalOnProperty("one.transaction")
@Aspect
@Component
class RequestTransaction {
  @Autowired PlatformTransactionManager transactions;
  @Autowired JdbcTemplate jdbc;

  @Around("@within(org.springframework.web.bind.annotation.RestController)")
  public Object around(ProceedingJoinPoint handler) throws Throwable {
    if (!Atone.isActive()) {
      return handler.proceed();
    }
    TransactionStatus local = transactions.getTransaction(TransactionDefinition.withDefaults());
    Object response;
    try {
      jdbc.execute("SAVEPOINT request");
      response = handler.proceed();
      jdbc.execute("RELEASE SAVEPOINT request");
    } catch (Throwable error) {
      transactions.rollback(local);
      throw error;
    }
    transactions.commit(local);
    return response;
  }
}
