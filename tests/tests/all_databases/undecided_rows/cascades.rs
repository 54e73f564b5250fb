//! A write waits for the undecided rows that its cascades will reach, before it locks them, and for no others.

use super::client::Variant;
use super::cluster::Cluster;
use super::{Failures, same};
use atone_tests::servers::Kind;

const TABLES: [&str; 5] = [
    "CREATE TABLE purchase (id int PRIMARY KEY, nr int)",
    "CREATE TABLE line (id int PRIMARY KEY, purchase int, price int, FOREIGN KEY (purchase) REFERENCES purchase (id) ON DELETE CASCADE)",
    "CREATE TABLE tax (id int PRIMARY KEY, line int, rate int, FOREIGN KEY (line) REFERENCES line (id) ON DELETE CASCADE)",
    "CREATE TABLE note (id int PRIMARY KEY, purchase int, n int, FOREIGN KEY (purchase) REFERENCES purchase (id) ON DELETE SET NULL)",
    "CREATE TABLE visit (id int PRIMARY KEY)",
];
const RESET: &str = "DELETE FROM purchase | DELETE FROM note | DELETE FROM visit | INSERT INTO purchase VALUES (1, 11), (2, 12) \
    | INSERT INTO line VALUES (1, 1, 10), (2, 2, 10) | INSERT INTO tax VALUES (1, 1, 7), (2, 2, 7) \
    | INSERT INTO note VALUES (1, 1, 0), (2, 2, 0)";
/// Undecided changes, and whether the deletion of the first purchase reaches them.
const CHANGES: [(&str, bool); 6] = [
    ("UPDATE line SET price = 11 WHERE id = 1", true),
    ("UPDATE tax SET rate = 8 WHERE id = 1", true),
    ("INSERT INTO tax VALUES (3, 1, 9)", true),
    ("UPDATE note SET n = 1 WHERE id = 1", true),
    ("UPDATE line SET price = 11 WHERE id = 2", false),
    ("UPDATE tax SET rate = 8 WHERE id = 2", false),
];

pub(crate) async fn a_delete_waits_for_the_rows_of_its_cascades(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    let mut failures = Failures::default();
    let conditions = ["id = {1}", "nr = {11}"].into_iter().cycle();
    for (number, ((change, waits), condition)) in CHANGES.into_iter().zip(conditions).enumerate() {
        for variant in Variant::of_case(number) {
            direct.run(RESET).await.unwrap();
            let holder = cluster.holding(change).await;
            let mut writer = cluster.client(variant).await;
            // The first statement keeps the proxy from beginning the transaction again.
            let script = format!("INSERT INTO visit VALUES (1) | DELETE FROM purchase WHERE {condition}");
            let seen = cluster.beside(holder, false, writer.transaction(&script)).await;
            writer.decide(true).await.unwrap();
            let checked = seen.and_then(|(answer, waited)| {
                same("rows, and whether it waited", (answer.count, waited), (1, waits))
            });
            failures.record(format!("{change} || {condition}, {variant:?}"), checked);
        }
    }
    failures.assert_none();
}
