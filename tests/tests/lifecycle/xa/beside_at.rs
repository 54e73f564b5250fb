//! XA branches in a database that also has AT branches, and a proxy with `mode = "at"`.

use super::Setup;
use crate::deployment::{admin, run, write_undecided};
use atone_tests::servers::{Database, Kind};
use atone_tests::wait;

/// More undos than a proxy runs at once, and than it can give up on while a commit waits.
const WAITING_UNDOS: usize = 95;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_does_not_queue_behind_the_undos_that_wait_for_it() {
    let mut setup = Setup::new(Database::lease(Kind::Pg15).unwrap()).await;
    let lines = format!(
        "CREATE TABLE shop.line (id INT PRIMARY KEY, t INT REFERENCES shop.t); ALTER TABLE shop.line OWNER TO app; \
         INSERT INTO shop.line SELECT id, 1 FROM generate_series(1, {WAITING_UNDOS}) id"
    );
    run(&mut setup.direct, &lines).await;
    let proxy = setup.proxy("auto");
    let mut session = setup.session(&proxy).await;

    // Only an XA branch can write this table. The branch also locks the parent of all lines.
    for statement in [
        "CREATE TABLE special (id INT PRIMARY KEY)",
        "CREATE TRIGGER quiet BEFORE UPDATE ON special FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
        "ALTER TABLE special ENABLE ALWAYS TRIGGER quiet",
    ] {
        run(&mut session, statement).await;
    }
    let prepared = run(&mut session, "SELECT atone_create('order', 600000)").await;
    for statement in [
        "BEGIN",
        "SELECT v FROM t WHERE id = 1 FOR UPDATE",
        "UPDATE t SET v = 11 WHERE id = 1",
        "INSERT INTO special VALUES (1)",
        "COMMIT",
    ] {
        run(&mut session, &format!("{statement} /*atone_xid='{prepared}'*/")).await;
    }
    assert_eq!(setup.prepared().await.len(), 1);

    // The undo of each deletion must lock that parent.
    let mut deletions = Vec::new();
    for id in 1..=WAITING_UNDOS {
        deletions.push(write_undecided(&mut session, &format!("DELETE FROM line WHERE id = {id}")).await);
    }
    let rollbacks = Vec::from_iter(deletions.into_iter().map(|xid| {
        let api = setup.coordinator.api();
        std::thread::spawn(move || api.rollback(&xid).map(drop).unwrap())
    }));
    wait::until("all are rolling back", async || {
        let (_, page) = setup.coordinator.api().get("/v1/transactions?status=rolling_back").unwrap();
        let count = page["transactions"].as_array().unwrap().len();
        if count == WAITING_UNDOS { Ok(()) } else { Err(count) }
    })
    .await;

    assert_eq!(run(&mut session, &format!("SELECT atone_commit('{prepared}')")).await, "committed");
    assert_eq!(setup.values().await, "11 20", "the commit is visible when it is answered");
    setup.until_finished().await;
    assert_eq!(run(&mut setup.direct, "SELECT count(*) FROM shop.line").await, WAITING_UNDOS.to_string());
    rollbacks.into_iter().for_each(|rollback| rollback.join().unwrap());
}

/// A failover can bring back a branch that was finished. Here it is prepared again by hand.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_branch_that_comes_back_is_finished_while_the_maintainer_cannot_prepare() {
    let mut setup = Setup::new(Database::lease(Kind::Maria).unwrap()).await;
    // The older proxy is the maintainer for as long as its branch is undecided.
    run(&mut setup.direct, "CREATE TABLE shop.sale (id INT PRIMARY KEY)").await;
    let maintainer = setup.proxy("at");
    write_undecided(&mut setup.session(&maintainer).await, "INSERT INTO sale VALUES (1)").await;
    let other = setup.proxy("xa");
    let mut session = setup.session(&other).await;

    // A proxy may have begun one more round before it has heard of the maintainer, so one attempt would prove nothing.
    for _ in 0..2 {
        let xid = write_undecided(&mut session, "UPDATE t SET v = 11 WHERE id = 1").await;
        let name = setup.prepared().await.remove(0);
        assert_eq!(run(&mut session, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back");
        let prepare = format!(
            "XA START '{name}'; INSERT INTO shop.t VALUES (4, 40); XA END '{name}'; XA PREPARE '{name}'"
        );
        run(&mut admin(&setup.database).await, &prepare).await;
        wait::until("nothing is prepared", async || {
            let prepared = setup.prepared().await;
            if prepared.is_empty() { Ok(()) } else { Err(prepared) }
        })
        .await;
        assert_eq!(setup.values().await, "10 20");
    }
}
