//! Small global transactions of two branches, and a client that times their statements.

use crate::bench::lab::{ACCOUNTS, Server, run};
use crate::form::{Form, tagged};
use crate::session::Session;
use crate::{Context, Result};
use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The row of `account` that no transaction writes.
pub const UNWRITTEN_ROW: u32 = ACCOUNTS;

/// Creates the tables that the transactions use.
pub async fn create_tables(server: &mut Server) -> Result<()> {
    server.create_accounts("account", ACCOUNTS).await?;
    run(&mut server.direct, "CREATE TABLE entry (id SERIAL PRIMARY KEY, account_id INT)").await.map(drop)
}

/// What a transaction does in each of its two databases.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// An UPDATE in autocommit, with a tag.
    Update,
    /// The same, with the xid in a trace.
    UpdateByTrace,
    /// The same, and the transaction rolls back.
    UpdateRolledBack,
    /// A SELECT, an UPDATE and an INSERT in one local transaction.
    Order,
    /// The same, with `atone_join_local` in place of tags.
    OrderByJoin,
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Update => "an UPDATE by a tag",
            Self::UpdateByTrace => "an UPDATE by a trace",
            Self::UpdateRolledBack => "an UPDATE, rolled back",
            Self::Order => "an order by tags",
            Self::OrderByJoin => "an order by atone_join_local",
        })
    }
}

impl Work {
    /// Every kind of work.
    pub const ALL: [Self; 5] =
        [Self::Update, Self::UpdateByTrace, Self::UpdateRolledBack, Self::Order, Self::OrderByJoin];

    fn statements(self, xid: &str, row: u32) -> Vec<String> {
        let select = format!("SELECT v FROM account WHERE id = {row}");
        let update = format!("UPDATE account SET v = v + 1 WHERE id = {row}");
        let insert = format!("INSERT INTO entry (account_id) VALUES ({row})");
        match self {
            Self::Update | Self::UpdateRolledBack => vec![tagged(&update, xid)],
            Self::UpdateByTrace => vec![format!("{update} /*tracestate='atone%3D{xid}'*/")],
            Self::Order => ["BEGIN", &select, &update, &insert, "COMMIT"]
                .map(|sql| Form::Tags.statement(sql, xid))
                .into(),
            Self::OrderByJoin => vec![
                "BEGIN".into(),
                format!("SELECT atone_join_local('{xid}')"),
                select,
                update,
                insert,
                "COMMIT".into(),
            ],
        }
    }
}

/// A session in each database, through one proxy.
pub struct Client(pub Vec<Session>);

impl Client {
    /// Runs a transaction on a row of its own, and returns the time of each statement.
    pub async fn run(&mut self, work: Work) -> Result<Vec<Duration>> {
        static TRANSACTIONS: AtomicU32 = AtomicU32::new(0);
        let row = 1 + TRANSACTIONS.fetch_add(1, Ordering::Relaxed) % (UNWRITTEN_ROW - 1);
        let mut times = Vec::new();
        let mut timed = async |session: &mut Session, sql: &str| {
            let begun = Instant::now();
            let rows = run(session, sql).await;
            times.push(begun.elapsed());
            rows.map(|rows| rows.concat().concat())
        };

        let xid = timed(&mut self.0[0], "SELECT atone_create()").await?;
        for session in &mut self.0 {
            for sql in work.statements(&xid, row) {
                timed(session, &sql).await?;
            }
        }
        let commits = work != Work::UpdateRolledBack;
        let outcome = timed(&mut self.0[0], &Form::Tags.decide(commits, &xid)).await?;
        let expected = if commits { "committed" } else { "rolled_back" };
        (outcome == expected).then_some(times).or_fail(format!("{work} has ended as {outcome}"))
    }
}
