package atone;

import java.util.function.Supplier;
import javax.sql.DataSource;

/** Chooses the {@link Owner} for the transactions of one {@link Atone}. */
final class Ownership {
  volatile boolean isOn = true;

  /** The source that the user has given for the owner's connection, or null. */
  volatile DataSource dedicated;

  private final Supplier<DataSource> decisions;
  private Owner current;

  Ownership(Supplier<DataSource> decisions) {
    this.decisions = decisions;
  }

  /** Returns the owner that a new transaction may name, or null. Release it after the decision. */
  Owner acquire() {
    if (!isOn) {
      return null;
    }
    Owner owner = running();
    return owner.acquire() ? owner : null;
  }

  private synchronized Owner running() {
    if (current == null || !current.keepRunning()) {
      boolean isDedicated = dedicated != null;
      OwnerSource source = new OwnerSource(isDedicated ? dedicated : decisions.get(), isDedicated);
      boolean shouldWait = current == null || !current.hasFailed();
      current = Owner.running(source, shouldWait);
    }
    return current;
  }
}
