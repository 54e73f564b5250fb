package mall;

import io.seata.rm.tcc.api.BusinessActionContext;
import io.seata.rm.tcc.api.BusinessActionContextParameter;
import io.seata.rm.tcc.api.LocalTCC;
import io.seata.rm.tcc.api.TwoPhaseBusinessAction;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.context.annotation.Profile;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Component;

/** Seata's TCC. A try inserts an entry. Its confirm adds 100 to the id, and its cancel 200. */
public interface Tcc {
  void reserve(int id);

  void reserveWithFence(int id);

  /** It names Seata's classes, so the services without Seata's client must not load it. */
  @LocalTCC
  interface Action extends Tcc {
    @Override
    @TwoPhaseBusinessAction(name = "plain", commitMethod = "confirm", rollbackMethod = "cancel")
    void reserve(@BusinessActionContextParameter(paramName = "id") int id);

    @Override
    @TwoPhaseBusinessAction(
        name = "fenced",
        commitMethod = "confirm",
        rollbackMethod = "cancel",
        useTCCFence = true)
    void reserveWithFence(@BusinessActionContextParameter(paramName = "id") int id);

    boolean confirm(BusinessActionContext context);

    boolean cancel(BusinessActionContext context);
  }

  @Component
  @Profile({"step1", "step3", "step5"})
  class OfSeata implements Action {
    @Autowired JdbcTemplate jdbc;

    @Override
    public void reserve(@BusinessActionContextParameter(paramName = "id") int id) {
      jdbc.update("INSERT INTO entry (id) VALUES (?)", id);
    }

    @Override
    public void reserveWithFence(@BusinessActionContextParameter(paramName = "id") int id) {
      reserve(id);
    }

    @Override
    public boolean confirm(BusinessActionContext context) {
      jdbc.update("UPDATE entry SET id = id + 100 WHERE id = ?", context.getActionContext("id"));
      return true;
    }

    @Override
    public boolean cancel(BusinessActionContext context) {
      jdbc.update("UPDATE entry SET id = id + 200 WHERE id = ?", context.getActionContext("id"));
      return true;
    }
  }
}
