//! What the wait for hidden rows costs, in round trips on all of a proxy's database connections.

use super::client::Client;
use super::cluster::create_schema;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, RoundTripCounter};

const TABLE: [&str; 3] = [
    "CREATE TABLE t (id int PRIMARY KEY, nr int UNIQUE, state int, n int)",
    "CREATE INDEX by_state ON t (state)",
    "INSERT INTO t VALUES (1, 1, 1, 0), (2, 2, 2, 0), (3, 3, 3, 0)",
];
const WRITES: [&str; 4] = [
    "UPDATE t SET n = n + 1 WHERE id = 1 AND state = 1",
    "UPDATE t SET n = n + 1 WHERE nr = 1 AND state = 1",
    "UPDATE t SET n = n + 1 WHERE state = 1",
    "UPDATE t SET n = n + 1 WHERE state < 2",
];
/// Undecided changes of other rows. The proxy itself proves that they do not concern the writes.
const CHANGES: [&str; 3] = [
    "UPDATE t SET n = 7 WHERE id = 3",
    "INSERT INTO t VALUES (4, 4, 4, 0)",
    "UPDATE t SET state = 7 WHERE id = 3",
];
/// Background queries can only raise a count, so the lowest of several is exact.
const RUNS: usize = 15;

pub(crate) async fn a_proof_costs_no_round_trip(kind: Kind) {
    let database = Database::lease(kind).unwrap();
    create_schema(&database, &TABLE).await;
    let (counter, coordinator) =
        (RoundTripCounter::to(database.port()).unwrap(), Coordinator::start(Profile::Debug).unwrap());
    let proxy =
        Proxy::start_at(Profile::Debug, Some(&coordinator.grpc()), &[(kind, counter.port())], "").unwrap();
    let (mut holder, mut writer) =
        (Client::open(kind, proxy.port(kind)).await, Client::open(kind, proxy.port(kind)).await);
    let mut measure = async || {
        let mut trips = [usize::MAX; 4];
        for at in (0..WRITES.len()).cycle().take(RUNS * WRITES.len()) {
            let before = counter.total();
            writer.must(WRITES[at]).await;
            trips[at] = trips[at].min(counter.total() - before);
        }
        trips
    };
    holder.begin_global().await;
    holder.run(WRITES[0]).await.unwrap();
    holder.decide(true).await.unwrap();
    let alone = measure().await;
    // The second write needs one query more than the first, for its primary key.
    let per_query = alone[1] - alone[0];
    assert!((1..=2).contains(&per_query), "{alone:?}");
    for change in CHANGES {
        holder.begin_global().await;
        holder.run(change).await.unwrap();
        assert_eq!(measure().await, alone, "{change}");
        holder.decide(false).await.unwrap();
    }
}
