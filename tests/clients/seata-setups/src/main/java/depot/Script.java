package depot;

import io.seata.saga.engine.StateMachineEngine;
import io.seata.spring.annotation.GlobalTransactional;
import java.util.HashMap;
import java.util.List;
import javax.sql.DataSource;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.context.ApplicationEventPublisher;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Component;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;

/** Runs a request's steps. */
@RestController
public class Script {
  public static class Step {
    public String op;
    public int number;
    public List<Step> steps;
  }

  @Component("tasks")
  public static class Tasks {
    @Autowired JdbcTemplate jdbc;
    @Autowired ApplicationEventPublisher events;

    @GlobalTransactional
    public void global(Runnable work) {
      work.run();
    }

    @Transactional
    public void publish(Step step) {
      events.publishEvent(step);
    }

    /** The task of the state machine. */
    public boolean write() {
      return jdbc.update(INSERT, 99) == 1;
    }
  }

  private static final String INSERT = "INSERT INTO entry (id) VALUES (?)";

  @Autowired Tasks tasks;
  @Autowired JdbcTemplate jdbc;
  @Autowired StateMachineEngine sagas;

  @Autowired
  @Qualifier("direct")
  DataSource direct;

  @PostMapping("/run")
  public String run(@RequestBody List<Step> steps) {
    steps.forEach(this::run);
    return "succeeded";
  }

  private void run(Step step) {
    switch (step.op) {
      case "write":
        jdbc.update(INSERT, step.number);
        break;
      case "bypass":
        new JdbcTemplate(direct).update(INSERT, step.number);
        break;
      case "transaction":
        tasks.global(() -> run(step.steps));
        break;
      case "after_commit":
        tasks.publish(step);
        break;
      case "saga":
        sagas.start("one", null, new HashMap<>());
        break;
      default:
        throw new IllegalStateException("planned");
    }
  }

  @TransactionalEventListener
  public void afterCommit(Step step) {
    run(step.steps);
  }

  @ExceptionHandler
  public String describe(Exception error) {
    StringBuilder text = new StringBuilder("failed");
    for (Throwable cause = error; cause != null; cause = cause.getCause()) {
      text.append(": ").append(cause);
    }
    return text.toString();
  }
}
