//! Local writes that reach their table through a view, `EXECUTE` or unusual syntax, while an undecided change hides their row.
//!
//! Such a write must wait. After the rollback it changes the restored row, or fails with a retryable error. It never reports that
//! it has found no row.

use super::fixture::{EVENT_TABLE, Fixture, is_retryable, roll_back};
use super::selection::{self, Servers};
use crate::undecided_rows::client::{Answer, Client};
use crate::undecided_rows::{Checked, Failures, same};
use atone_tests::servers::Database;

const TABLES: [&str; 3] = [
    EVENT_TABLE,
    "CREATE TABLE stock (id INT PRIMARY KEY, depot INT, n INT)",
    "CREATE VIEW shelf AS SELECT * FROM stock",
];
const HIDING_CHANGES: [&str; 2] =
    ["DELETE FROM stock WHERE id = 1", "UPDATE stock SET depot = 2 WHERE id = 1"];

/// Each script takes one of the five items of row 1.
const WRITES: &[(Servers, &str)] = &[
    (Servers::All, "UPDATE shelf SET n = n - 1 WHERE id = 1 AND depot = 1"),
    (Servers::All, "UPDATE shelf SET n = n - 1 WHERE depot = 1"),
    (
        Servers::MySqlAndMaria,
        "PREPARE take FROM 'UPDATE stock SET n = n - 1 WHERE id = 1 AND depot = 1' | EXECUTE take",
    ),
    (
        Servers::MySqlAndMaria,
        "SET @text = 'UPDATE stock SET n = n - 1 WHERE depot = ?', @depot = 1 | PREPARE take FROM @text \
         | EXECUTE take USING @depot",
    ),
    (Servers::Maria, "EXECUTE IMMEDIATE 'UPDATE stock SET n = n - 1 WHERE depot = 1'"),
    (
        Servers::Postgres,
        "DEALLOCATE ALL | PREPARE take AS UPDATE stock SET n = n - 1 WHERE depot = $1 | EXECUTE take(1)",
    ),
    (
        Servers::Maria,
        "SET STATEMENT max_statement_time=60 FOR UPDATE stock SET n = n - 1 WHERE id = 1 AND depot = 1",
    ),
    (
        Servers::MySqlAndMaria,
        "UPDATE stock SET n = CAST(4 AS CHAR CHARACTER SET utf8mb4) WHERE id = 1 AND depot = 1",
    ),
];

#[derive(Clone, Copy, Debug)]
enum Transaction {
    Autocommit,
    Block,
}

#[derive(Debug)]
struct Case {
    change: &'static str,
    write: &'static str,
    transaction: Transaction,
}

pub(crate) async fn an_indirect_write_waits_for_a_hidden_row(database: Database) {
    let (fixture, mut direct) = Fixture::on(database, &TABLES, "").await;
    let mut failures = Failures::default();
    let writes = WRITES.iter().filter(|(servers, _)| servers.include(fixture.kind));
    for (number, &(_, write)) in writes.enumerate() {
        for (offset, change) in HIDING_CHANGES.into_iter().enumerate() {
            for transaction in
                selection::variants(number + offset, &[Transaction::Autocommit, Transaction::Block])
            {
                let case = Case { change, write, transaction };
                let description = format!("{case:?}");
                if selection::includes(&description) {
                    failures.record(description, Box::pin(case.check(&fixture, &mut direct)).await);
                }
            }
        }
    }
    failures.assert_none();
}

impl Case {
    async fn check(&self, fixture: &Fixture, direct: &mut Client) -> Checked {
        direct.run("DELETE FROM stock | INSERT INTO stock VALUES (1, 1, 5)").await?;
        let mut client = fixture.client(1).await;
        let mut holder = fixture.writer(self.change).await;
        let first_attempt = fixture.once_waiting(&mut holder, self.take(&mut client), roll_back).await;
        // A write that has not waited leaves the holder undecided.
        roll_back(&mut holder).await?;
        let answer = match first_attempt? {
            Err(error) if is_retryable(&error) => {
                fixture.await_views().await;
                self.take(&mut client).await?
            }
            other => other?,
        };
        same("the rows changed", answer.count, 1)?;
        same("the stock", direct.must("SELECT n FROM stock").await.concat().concat().as_str(), "4")
    }

    async fn take(&self, client: &mut Client) -> Checked<Answer> {
        match self.transaction {
            Transaction::Autocommit => client.run(self.write).await,
            Transaction::Block => client.transaction(self.write).await,
        }
    }
}
