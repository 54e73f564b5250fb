import atone.Atone;
import atone.AtoneDataSource;
import com.zaxxer.hikari.HikariDataSource;
import javax.sql.DataSource;

/**
 * The load generator with Atone's Java package, set up as the package's README recommends. It has
 * the arguments, input and output of {@link Bench}.
 */
public final class PackageBench implements Bench.Mode {
  /** The size of the pool that begins and decides, as in the Spring Boot starter. */
  private static final int DECISION_POOL_SIZE = 10;

  /** A rollback that the workload wants. The package rolls back when a block throws. */
  private static final class Cancelled extends Exception {
    Cancelled() {
      super(null, null, false, false);
    }
  }

  private final DataSource[] db;
  private final Atone atone;

  private PackageBench(DataSource[] pools) {
    db = new DataSource[] {new AtoneDataSource(pools[0]), new AtoneDataSource(pools[1])};
    HikariDataSource first = (HikariDataSource) pools[0];
    DataSource decisions =
        Bench.pool(
            first.getJdbcUrl(), first.getUsername(), first.getPassword(), DECISION_POOL_SIZE);
    atone = new Atone(() -> decisions);
  }

  @Override
  public void transact(Bench.Workload w) throws Exception {
    try {
      if (w == Bench.Workload.TPCC) atone.transaction("bench", this::tpcc).count();
      else atone.transaction("bench", () -> branches(w));
    } catch (Cancelled wanted) {
      // The check of the tables after the run finds a rollback that has failed.
    }
  }

  private Void branches(Bench.Workload w) throws Exception {
    Bench.branches(db, w);
    if (w == Bench.Workload.ROLLBACK) throw new Cancelled();
    return null;
  }

  private Tpcc.Decision tpcc() throws Exception {
    Transaction block =
        new Transaction(db) {
          @Override
          void end(boolean commits) throws Cancelled {
            if (!commits) throw new Cancelled();
          }
        };
    Tpcc.Decision decision = Tpcc.work(block);
    block.end(decision.commits());
    return decision;
  }

  public static void main(String[] args) {
    Bench.serveAndExit(args, (name, pools, postgres) -> new PackageBench(pools));
  }
}
