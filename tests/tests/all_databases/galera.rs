//! Generated keys on a Galera cluster, which changes `auto_increment_increment` in open sessions when a node joins or leaves.

use crate::shop::{Shop, pooled, run};
use atone_tests::form::tagged;
use atone_tests::install;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Database, Kind, ports};
use atone_tests::session::Session;
use std::collections::BTreeMap;

/// Errors with which a node or Atone turns a write away while the cluster changes.
const TURNED_AWAY: [&str; 3] = ["1047", "1213", "1235"];

/// The options of a node that founds a cluster, and listens for others on `port`.
fn node_options(port: u16) -> String {
    format!(
        "--wsrep-on=ON --wsrep-provider=/usr/lib/galera/libgalera_smm.so --binlog-format=ROW --innodb-autoinc-lock-mode=2 \
         --wsrep-cluster-address=gcomm:// --wsrep-node-address=127.0.0.1:{port} \
         --wsrep-provider-options=gmcast.listen_addr=tcp://127.0.0.1:{port};ist.recv_addr=127.0.0.1:{};gcache.size=32M",
        ports::free()
    )
}

/// The two sessions that write, and what they have done.
struct Writers {
    global: Session,
    direct: Session,
    /// The rows that `direct` has committed.
    kept: usize,
    /// How many inserts were undone, by the distance between their keys.
    undone: BTreeMap<String, usize>,
}

impl Writers {
    /// Inserts three rows in a global transaction, then two that stay, and rolls the first three back.
    async fn insert_and_undo(&mut self, is_explicit: bool) {
        let xid = run(&mut self.global, "SELECT atone_create()").await;
        let insert = tagged("INSERT INTO ticket (is_kept) VALUES (0), (0), (0)", &xid);
        let statements = if is_explicit { vec!["BEGIN", &insert, "COMMIT"] } else { vec![&*insert] };
        for statement in statements {
            if let Err((code, message)) = self.global.query(statement).await {
                assert!(TURNED_AWAY.contains(&&*code), "{code} {message}");
                run(&mut self.global, "ROLLBACK").await;
                break;
            }
        }
        let step = run(
            &mut self.direct,
            "SELECT IFNULL((MAX(id) - MIN(id)) DIV 2, 0) FROM ticket WHERE NOT is_kept",
        )
        .await;
        *self.undone.entry(step).or_default() += 1;
        run(&mut self.direct, "INSERT INTO ticket (is_kept) VALUES (1), (1)").await;
        self.kept += 2;

        assert_eq!(run(&mut self.global, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back");
        let counts = run(&mut self.direct, "SELECT COUNT(*), SUM(is_kept) FROM ticket").await;
        assert_eq!(counts, format!("{0} {0}", self.kept), "after {:?}", self.undone);
    }

    /// Writes until several inserts with this distance between their keys were undone.
    async fn undo_some_with_step(&mut self, step: &str) {
        self.undone.clear();
        for round in 0..2000 {
            self.insert_and_undo(round % 2 == 0).await;
            if self.undone.get(step) >= Some(&4) {
                return;
            }
        }
        panic!("the cluster has not changed its step to {step}: {:?}", self.undone);
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_rollback_deletes_its_own_rows_while_a_node_leaves_and_joins() {
    install::program("galera_new_cluster", &["mariadb-server", "galera-4"]).unwrap();
    let first_port = ports::free();
    let mut first =
        Database::start_with_options(Kind::Maria, &Vec::from_iter(node_options(first_port).split(' ')))
            .unwrap();
    // The second node begins alone, on a copy of the first one's data. So a join needs only the writes that it has missed.
    let second = first.fork_with(&Vec::from_iter(node_options(ports::free()).split(' ')), &[]).unwrap();
    let mut operator = Session::open_as(SERVICE, Kind::Maria, second.port(), "mysql").await.unwrap();
    run(&mut operator, "SET GLOBAL wsrep_cluster_address = ''").await;
    // A restart advances the first node's position beyond the copy's, without a write.
    first.reboot().unwrap();
    let shop = Shop::on(first).await;
    let mut direct = shop.direct().await;
    run(&mut direct, "CREATE TABLE ticket (id INT AUTO_INCREMENT PRIMARY KEY, is_kept INT)").await;
    let mut writers = Writers { global: pooled(&shop).await, direct, kept: 0, undone: BTreeMap::new() };
    writers.undo_some_with_step("1").await;

    // The same sessions go on writing while the second node joins, leaves and joins again.
    let join = format!("gcomm://127.0.0.1:{first_port}");
    for (address, step) in [(&*join, "2"), ("", "1"), (&join, "2")] {
        let change = format!("SET GLOBAL wsrep_cluster_address = '{address}'");
        tokio::join!(run(&mut operator, &change), writers.undo_some_with_step(step));
    }
}
