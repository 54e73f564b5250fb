//! What applications do every day, in a form that runs on any server. It needs the table `t` of
//! `deployment::create_shop`.

use crate::deployment::{roll_back, run};
use atone_tests::install;
use atone_tests::session::{Rows, Session};
use std::process::Command;

const TABLES: &str = "CREATE TABLE customer (id INT PRIMARY KEY, mail VARCHAR(40) UNIQUE, due DECIMAL(10, 2), born DATE); \
    CREATE TABLE purchase (id INT PRIMARY KEY, customer INT, note TEXT, FOREIGN KEY (customer) REFERENCES customer (id)); \
    INSERT INTO customer VALUES (1, 'zoë@example.org', 12.50, '1990-02-28'), (2, NULL, 0, NULL); \
    INSERT INTO purchase VALUES (1, 1, 'lamp'), (2, 2, 'it''s a desk')";

const WRITES: [&str; 5] = [
    "INSERT INTO customer VALUES (3, 'new@example.org', 1, '2001-01-01')",
    "UPDATE customer SET mail = 'other@example.org', due = due * 2 WHERE id = 1",
    "UPDATE purchase SET customer = 3 WHERE note = 'lamp'",
    "DELETE FROM purchase WHERE customer = 2",
    "DELETE FROM customer WHERE id = 2",
];

async fn rows(session: &mut Session) -> [Rows; 2] {
    let customers = session.query("SELECT * FROM customer ORDER BY id").await.unwrap();
    [customers, session.query("SELECT * FROM purchase ORDER BY id").await.unwrap()]
}

/// Rollbacks and a commit, as text and prepared, with lock conflicts and local writes on a second session.
pub(crate) async fn transactions(mut one: Session, mut other: Session) {
    let lock_timeout = if matches!(one, Session::Postgres(_)) { "55P03" } else { "1205" };
    run(&mut one, TABLES).await;
    let before = rows(&mut other).await;
    for (prepared, explicit) in [(false, false), (true, false), (false, true), (true, true)] {
        run(&mut one, if explicit { "SELECT atone_begin(); BEGIN" } else { "SELECT atone_begin()" }).await;
        for write in WRITES {
            let done = if prepared { one.execute(write).await } else { one.query(write).await.map(drop) };
            done.unwrap_or_else(|error| panic!("{write}: {error:?}"));
        }
        if explicit {
            run(&mut one, "COMMIT").await;
        }
        assert_ne!(rows(&mut one).await, before);
        assert_eq!(rows(&mut other).await, before, "another session reads no undecided change");
        roll_back(&mut one).await;
        assert_eq!(rows(&mut other).await, before, "prepared: {prepared}, explicit: {explicit}");
    }

    let setting =
        if matches!(other, Session::Postgres(_)) { "atone.lock_wait" } else { "@atone_lock_wait_ms" };
    run(&mut other, &format!("SET {setting} = 500")).await;
    let contested = "UPDATE customer SET due = due + 1 WHERE id = 1";
    run(&mut one, &format!("SELECT atone_begin(); {contested}")).await;
    assert_eq!(other.query(contested).await.unwrap_err().0, lock_timeout, "a local write");
    assert_eq!(other.execute(contested).await.unwrap_err().0, lock_timeout, "a prepared local write");
    run(&mut other, "UPDATE customer SET due = 7 WHERE id = 2; SELECT atone_begin()").await;
    assert_eq!(other.query(contested).await.unwrap_err().0, lock_timeout, "another global transaction");
    roll_back(&mut other).await;
    assert_eq!(run(&mut one, "SELECT atone_commit()").await, "committed");
    assert_eq!(run(&mut other, &format!("{contested}; SELECT SUM(due) FROM customer")).await, "21.50");
}

const SCRIPT: [&str; 5] = [
    "SELECT atone_begin()",
    "UPDATE shop.t SET v = 11",
    "SELECT atone_commit()",
    "SELECT v FROM shop.t",
    "UPDATE shop.t SET v = 10",
];

fn assert_commits(client: &mut Command) {
    let out = install::run(client).unwrap();
    assert_eq!(out.lines().skip(1).collect::<Vec<_>>(), ["committed", "11"], "{out}");
}

/// A commit from the vendor's client, with its default settings.
pub(crate) fn mysql_client(mut client: Command, port: u16, (user, password): (&str, &str)) {
    client.args(["--no-defaults", "--batch", "--skip-column-names", "--host=127.0.0.1"]);
    client.args([format!("--port={port}"), format!("--user={user}"), format!("--password={password}")]);
    assert_commits(client.arg("--execute").arg(SCRIPT.join(";")));
}

/// The same with `psql`.
pub(crate) fn psql(mut client: Command, port: u16, (user, password): (&str, &str)) {
    client.args(["--no-psqlrc", "--quiet", "--no-align", "--tuples-only", "--set=ON_ERROR_STOP=1"]);
    client.arg(format!("postgres://{user}:{password}@127.0.0.1:{port}/shop"));
    assert_commits(client.args(SCRIPT.map(|statement| format!("--command={statement}"))));
}
