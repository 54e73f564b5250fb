//! An application's sessions, one with each database, and what may stop them.

use crate::fixture::Schema;
use atone_tests::Result as Made;
use atone_tests::failure::Context;
use atone_tests::servers::Kind;
use atone_tests::session::{Rows, ServerError, Session};
use atone_tests::wait::{Deadline, POLL_INTERVAL};

/// Errors after which a driver tries the whole transaction again: lock waits, deadlocks, and 1792 and 25006, by which
/// somebody who works for a global transaction hears that it has been ended.
const AGAIN: [&str; 7] = ["1205", "1213", "1792", "55P03", "40P01", "40001", "25006"];

/// Errors that tell of the death of somebody, as does a connection that breaks.
const DEATH: [&str; 3] = ["1105", "08006", "08007"];

/// How sessions read.
#[derive(Debug, Clone, Copy, Default)]
struct How {
    /// At another isolation level than the default.
    other: bool,
    /// Plain reads too see only what is decided.
    strict: bool,
}

/// A session.
pub struct Link {
    session: Session,
    /// Somebody may die.
    mortal: bool,
}

/// Why it did not go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stopped {
    /// Nothing was done, and it may be tried again.
    Refused,
    /// Nobody knows. The session is of no use any more.
    Lost,
}

impl Link {
    /// A proxy that was killed comes back.
    async fn opened(kind: Kind, port: u16, schema: &str, how: How, mortal: bool) -> Self {
        let deadline = Deadline::new();
        loop {
            match Self::open(kind, port, schema, how, mortal).await {
                Ok(link) => return link,
                Err(error) => assert!(mortal && !deadline.is_over(), "port {port}: {error}"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// So that nobody waits long for a row lock that the other database keeps from being freed, row locks are waited for
    /// shortly.
    async fn open(kind: Kind, port: u16, schema: &str, how: How, mortal: bool) -> Made<Self> {
        let mut session = Session::open(kind, port, schema).await?;
        let (patience, strict, other) = match session {
            Session::MySql(_) => (
                "SET innodb_lock_wait_timeout = 1",
                "SET @atone_isolation = 'read_committed'",
                "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
            ),
            Session::Postgres(_) => (
                "SET lock_timeout = '1s'",
                "SET atone.isolation = 'read_committed'",
                "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL REPEATABLE READ",
            ),
        };
        for (set, wanted) in [(patience, true), (strict, how.strict), (other, how.other)] {
            if wanted {
                session.query(set).await.map_err(|(_, message)| message).or_fail(set)?;
            }
        }
        Ok(Self { session, mortal })
    }

    /// Runs a statement as text.
    pub async fn query(&mut self, sql: &str) -> Result<Rows, Stopped> {
        let answer = self.session.query(sql).await;
        answer.map_err(|error| self.stopped(sql, &error))
    }

    /// Runs a statement that answers no rows, as text or prepared.
    pub async fn run(&mut self, sql: &str, prepared: bool) -> Result<(), Stopped> {
        if !prepared {
            return self.query(sql).await.map(drop);
        }
        let answer = self.session.execute(sql).await;
        answer.map_err(|error| self.stopped(sql, &error))
    }

    /// How a text is put behind another.
    pub fn behind(&self, column: &str, text: &str) -> String {
        match self.session {
            Session::MySql(_) => format!("CONCAT({column}, '{text}')"),
            Session::Postgres(_) => format!("{column} || '{text}'"),
        }
    }

    /// What fails in any other way is a failure of the test.
    fn stopped(&self, sql: &str, (code, message): &ServerError) -> Stopped {
        let code = code.as_str();
        if AGAIN.contains(&code) {
            return Stopped::Refused;
        }
        assert!(self.mortal && (code.is_empty() || DEATH.contains(&code)), "{sql}: {code} {message}");
        Stopped::Lost
    }
}

/// One client's sessions with both databases, through the proxy or straight.
pub struct Pair {
    pub links: [Link; 2],
    /// Not the default levels.
    pub other_isolation: bool,
    /// Its plain reads see only what is decided.
    pub strict: bool,
    /// Milliseconds after which a global transaction is rolled back that nobody ends.
    timeout: u32,
}

impl Pair {
    /// Every other client has other isolation levels.
    pub async fn through(schema: &Schema, client: u64) -> Self {
        let how = How { other: client % 2 == 1, strict: !client.is_multiple_of(3) };
        Self::open(schema.through, schema, how, schema.mortal).await
    }

    pub async fn direct(schema: &Schema) -> Self {
        Self::open(schema.direct, schema, How::default(), false).await
    }

    async fn open(ports: [u16; 2], schema: &Schema, how: How, mortal: bool) -> Self {
        let links = [
            Link::opened(schema.kinds[0], ports[0], &schema.name, how, mortal).await,
            Link::opened(schema.kinds[1], ports[1], &schema.name, how, mortal).await,
        ];
        Self {
            links,
            other_isolation: how.other,
            strict: how.strict,
            timeout: if mortal { 4_000 } else { 30_000 },
        }
    }

    /// Begins a global transaction on this side, and joins it on the other.
    pub async fn begin(&mut self, side: usize) -> Result<String, Stopped> {
        let begin = format!("SELECT atone_begin('history', {})", self.timeout);
        let rows = self.links[side].query(&begin).await?;
        let xid = rows[0][0].clone();
        self.links[1 - side].query(&format!("SELECT atone_join('{xid}')")).await?;
        Ok(xid)
    }

    /// Ends it from this side, and tells its status.
    pub async fn end(&mut self, side: usize, commits: bool) -> Result<String, Stopped> {
        let call = if commits { "SELECT atone_commit()" } else { "SELECT atone_rollback()" };
        let reported = self.links[side].query(call).await.map(|rows| rows[0][0].clone());
        if reported != Err(Stopped::Lost) {
            self.links[1 - side].query("SELECT atone_leave()").await?;
            self.links[side].query("SELECT atone_leave()").await?;
        }
        reported
    }
}
