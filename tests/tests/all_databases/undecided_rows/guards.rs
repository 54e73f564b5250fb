//! A check that an application has guarded waits for the undecided transactions that would hold it up in one database. It then gets
//! no error, whatever their decision is.

use super::client::Variant;
use super::cluster::Cluster;
use super::loads::fixture::IMPATIENT_READS;
use super::{Failures, same};
use atone_tests::servers::Kind;

const TABLES: [&str; 7] = [
    "CREATE TABLE account (id INT PRIMARY KEY)",
    "INSERT INTO account VALUES (1), (2)",
    "CREATE TABLE desk (code VARCHAR(9) PRIMARY KEY)",
    "INSERT INTO desk VALUES ('a'), ('b')",
    "CREATE TABLE entry (id INT PRIMARY KEY, account INT, desk VARCHAR(9), \
     FOREIGN KEY (account) REFERENCES account (id), FOREIGN KEY (desk) REFERENCES desk (code))",
    "CREATE TABLE total (n INT PRIMARY KEY)",
    "CREATE TABLE other (id INT PRIMARY KEY)",
];
const ADD_ENTRY: &str = "INSERT INTO entry VALUES (1, 1, 'a')";
const STORE_OTHER: &str = "INSERT INTO other VALUES (1)";
const READ_ALL: &str = "SELECT account FROM entry";

struct Case {
    /// What the undecided transaction has run before it added its entry.
    holder_guard: &'static str,
    level: &'static str,
    guard: &'static str,
    waits: bool,
}

fn cases(kind: Kind) -> Vec<Case> {
    let case = |guard, waits| Case { holder_guard: "SELECT 1", level: "READ COMMITTED", guard, waits };
    let mut cases = vec![
        case("SELECT id FROM account WHERE id = {1} FOR UPDATE", true),
        case("SELECT id FROM account WHERE id = {2} FOR UPDATE", false),
        case("SELECT 1 FROM desk WHERE code = {'a'} FOR UPDATE", true),
        case("SELECT 1 FROM desk WHERE code = {'b'} FOR UPDATE", false),
        case("INSERT INTO total SELECT count(*) FROM entry WHERE account = {1}", true),
        case("INSERT INTO total SELECT count(*) FROM entry WHERE account = {2}", false),
        Case { level: "SERIALIZABLE", ..case(READ_ALL, true) },
    ];
    if kind.is_postgres() {
        let advisory = |holder_guard, guard, waits| Case { holder_guard, ..case(guard, waits) };
        let exclusive = "SELECT pg_advisory_xact_lock(7)";
        let shared = "SELECT pg_advisory_xact_lock_shared(7)";
        let pair = "SELECT pg_advisory_xact_lock(-1, 7)";
        cases.extend([
            advisory(exclusive, exclusive, true),
            advisory(exclusive, shared, true),
            advisory(shared, exclusive, true),
            advisory(shared, shared, false),
            advisory(pair, pair, true),
            advisory(pair, exclusive, false),
        ]);
    }
    cases
}

pub(crate) async fn a_guarded_check_waits_for_the_decision(kind: Kind) {
    let (cluster, mut direct) = Cluster::start_with(kind, &TABLES, IMPATIENT_READS).await;
    let mut failures = Failures::default();
    for (number, Case { holder_guard, level, guard, waits }) in cases(kind).into_iter().enumerate() {
        for variant in Variant::of_case(number) {
            direct.run("DELETE FROM entry | DELETE FROM total | DELETE FROM other").await.unwrap();
            let holder = cluster.holding(&format!("BEGIN | {holder_guard} | {ADD_ENTRY} | COMMIT")).await;
            let mut checker = cluster.client(variant).await;
            checker.set_level(level).await;

            // On MySQL a local INSERT … SELECT counts as a write of unknown rows to each table that it names, so a later read of
            // `entry` would wait in any case. The stored count shows what the guard has seen.
            let may_have_written_entry =
                !kind.is_postgres() && !variant.global && guard.starts_with("INSERT");
            let read = if may_have_written_entry { "SELECT n FROM total WHERE n > 0" } else { READ_ALL };
            let check = async {
                checker.must("BEGIN").await;
                let entries = checker.run(&format!("{guard} | {read}")).await?.count;
                checker.run(&format!("{STORE_OTHER} | COMMIT")).await.map(|_| entries)
            };
            let case = async {
                let (entries, waited) = cluster.beside(holder, false, check).await?;
                same("it waited", waited, waits)?;
                same("the entries that it saw", entries, 0)
            };
            let checked = case.await;
            failures.record(
                format!("{guard} after {holder_guard}; {variant:?}"),
                checked.and(checker.decide(true).await),
            );
        }
    }
    failures.assert_none();
}

/// If the check went on, it would not see the holder's entry, which may still commit.
pub(crate) async fn a_guard_that_stays_held_fails_its_check(kind: Kind) {
    let (cluster, _) = Cluster::start_with(kind, &TABLES, IMPATIENT_READS).await;
    let (timeout, deadlock) =
        if kind.is_postgres() { ("error 55P03", "error 40P01") } else { ("error 1205", "error 1213") };
    let lock_parent = ("SELECT 1", "SELECT id FROM account WHERE id = 1 FOR UPDATE");
    let advisory = "SELECT pg_advisory_xact_lock(7)";
    for (holder_guard, guard) in
        [lock_parent].into_iter().chain(kind.is_postgres().then_some((advisory, advisory)))
    {
        let mut holder = cluster.holding(&format!("BEGIN | {holder_guard} | {ADD_ENTRY} | COMMIT")).await;
        let mut impatient = cluster.client(Variant::default()).await;
        impatient.set_lock_wait(100).await;
        let error = impatient.transaction(guard).await.unwrap_err();
        assert!(error.starts_with(timeout) && error.contains("is held by global transaction"), "{error}");

        // The holder waits for a row of the checker, whose wait then closes a cycle.
        let mut checker = cluster.holding(STORE_OTHER).await;
        let check = async {
            cluster.any_wait().await;
            let checked = checker.transaction(guard).await;
            checker.decide(false).await.unwrap();
            checked
        };
        let (stored, checked) = tokio::join!(holder.run(STORE_OTHER), check);
        stored.unwrap();
        let error = checked.unwrap_err();
        assert!(error.starts_with(deadlock), "{error}");
        holder.decide(false).await.unwrap();
    }
}

/// The coordinator's state has an undo a moment before the proxies hear of it. A check in that moment does not see the undone row.
pub(crate) async fn a_check_right_after_an_undo_passes(kind: Kind) {
    let (mut cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    cluster.restart_coordinator_with("tc.before_effects=pause:400");
    let count_entries = "INSERT INTO total SELECT count(*) FROM entry WHERE account = 1";
    let lock_and_store = "BEGIN | SELECT id FROM account WHERE id = 1 FOR UPDATE \
                          | INSERT INTO total SELECT count(*) FROM entry | COMMIT";
    for (check, second_proxy) in [(count_entries, false), (lock_and_store, true)] {
        let mut checker = cluster.client(Variant { second_proxy, ..Variant::default() }).await;
        checker.set_level("READ COMMITTED").await;
        let mut holder = cluster.holding("INSERT INTO entry VALUES (1, 1, NULL)").await;
        let xid = holder.xid.clone().expect("the holder is global");
        let check_after_undo = async {
            cluster.await_undo(&xid).await;
            checker.run(check).await.map(drop)
        };
        let (checked, decided) = tokio::join!(check_after_undo, holder.decide(false));
        decided.unwrap();
        assert_eq!(checked, Ok(()), "{check}");
        assert_eq!(direct.run("DELETE FROM total WHERE n = 0").await.unwrap().count, 1, "{check}");
    }
}

/// The answer to a rollback is given in that moment too. Its client then loads the restored row and saves it, which must not count
/// as saving the undone change.
pub(crate) async fn a_load_right_after_its_own_rollback_passes(kind: Kind) {
    let tables = ["CREATE TABLE item (id INT PRIMARY KEY, n INT)", "INSERT INTO item VALUES (1, 0)"];
    let (mut cluster, mut direct) = Cluster::start(kind, &tables).await;
    // The request looks at the state again 200 ms after the decision. The undo is applied by then, and its effects are held back.
    cluster.restart_coordinator_with("tc.before_effects=pause:400;tc.after_decide=pause:200");
    let mut client = cluster.holding("UPDATE item SET n = 5 WHERE id = 1").await;
    client.decide(false).await.unwrap();
    let saved =
        client.transaction("SELECT id, n FROM item WHERE id = 1 | UPDATE item SET n = 1 WHERE id = 1").await;
    assert_eq!(saved.map(|answer| answer.count), Ok(1));
    assert_eq!(direct.must("SELECT n FROM item").await, [["1"]]);
}
