package conformance;

import atone.AtoneException;
import atone.NotAtoneException;
import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.ControllerAdvice;
import org.springframework.web.bind.annotation.ExceptionHandler;

@ControllerAdvice
class Errors {
  @ExceptionHandler
  ResponseEntity<String> describe(Exception error) {
    String kind = "other";
    if (error instanceof AtoneException.RolledBack) {
      kind = "rolled_back";
    } else if (error instanceof AtoneException.OutcomeUnknown) {
      kind = "unknown";
    } else if (error.getCause() instanceof NotAtoneException) {
      kind = "not_atone";
    }
    int status = "handled".equals(error.getMessage()) ? 200 : 500;
    return ResponseEntity.status(status).body(kind + " " + error + " " + error.getCause());
  }
}
