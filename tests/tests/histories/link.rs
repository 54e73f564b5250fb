//! An application's sessions, one per database, and the errors that stop them.

use crate::fixture::Schema;
use atone_tests::Result as Made;
use atone_tests::failure::Context;
use atone_tests::form::Form;
use atone_tests::servers::Kind;
use atone_tests::session::{Rows, ServerError, Session};
use atone_tests::wait::{Deadline, POLL_INTERVAL};

/// Errors after which a driver retries the transaction: lock timeouts, deadlocks, and 1792 and 25006, which mean that
/// the session's global transaction has ended.
const RETRYABLE: [&str; 7] = ["1205", "1213", "1792", "55P03", "40P01", "40001", "25006"];

/// Errors that indicate a crash, like a broken connection.
const CRASH_ERRORS: [&str; 3] = ["1105", "08006", "08007"];

/// The isolation settings of a session.
#[derive(Debug, Clone, Copy, Default)]
struct Isolation {
    /// Uses a non-default isolation level.
    other: bool,
    /// Plain reads see undecided changes.
    reads_uncommitted: bool,
}

/// A session.
pub(crate) struct Link {
    session: Session,
    /// The xid with which it tags its statements.
    tag: Option<String>,
    /// The proxy or the coordinator may crash.
    may_crash: bool,
}

/// Why a statement failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stopped {
    /// Nothing was done, and it may be retried.
    Refused,
    /// The outcome is unknown, and the session is unusable.
    Lost,
}

impl Link {
    /// A killed proxy restarts soon.
    async fn opened(kind: Kind, port: u16, schema: &str, how: Isolation, may_crash: bool) -> Self {
        let deadline = Deadline::new();
        loop {
            match Self::open(kind, port, schema, how, may_crash).await {
                Ok(link) => return link,
                Err(error) => assert!(may_crash && !deadline.is_over(), "port {port}: {error}"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Row lock timeouts are short, so that a deadlock across databases ends quickly.
    async fn open(kind: Kind, port: u16, schema: &str, how: Isolation, may_crash: bool) -> Made<Self> {
        let mut session = Session::open_like_driver(kind, port, schema).await?;
        let (patience, uncommitted, other) = match session {
            Session::MySql(_) => (
                "SET innodb_lock_wait_timeout = 1",
                "SET @atone_isolation = 'read_uncommitted'",
                "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
            ),
            Session::Postgres(_) => (
                "SET lock_timeout = '1s'",
                "SET atone.isolation = 'read_uncommitted'",
                "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL REPEATABLE READ",
            ),
        };
        for (set, wanted) in [(patience, true), (uncommitted, how.reads_uncommitted), (other, how.other)] {
            if wanted {
                session.query(set).await.map_err(|(_, message)| message).or_fail(set)?;
            }
        }
        Ok(Self { session, tag: None, may_crash })
    }

    fn tagged(&self, sql: &str) -> String {
        self.tag.as_ref().map_or_else(|| sql.to_owned(), |xid| Form::Tags.statement(sql, xid))
    }

    /// Runs a statement as text.
    pub(crate) async fn query(&mut self, sql: &str) -> Result<Rows, Stopped> {
        let answer = self.session.query(&self.tagged(sql)).await;
        answer.map_err(|error| self.stopped(sql, &error))
    }

    /// Runs a statement that returns no rows, as text or prepared.
    pub(crate) async fn run(&mut self, sql: &str, prepared: bool) -> Result<(), Stopped> {
        if !prepared {
            return self.query(sql).await.map(drop);
        }
        let answer = self.session.execute(&self.tagged(sql)).await;
        answer.map_err(|error| self.stopped(sql, &error))
    }

    /// The dialect's string concatenation.
    pub(crate) fn concatenate(&self, column: &str, text: &str) -> String {
        match self.session {
            Session::MySql(_) => format!("CONCAT({column}, '{text}')"),
            Session::Postgres(_) => format!("{column} || '{text}'"),
        }
    }

    /// Any other error fails the test.
    fn stopped(&self, sql: &str, (code, message): &ServerError) -> Stopped {
        let code = code.as_str();
        if RETRYABLE.contains(&code) {
            return Stopped::Refused;
        }
        assert!(
            self.may_crash && (code.is_empty() || CRASH_ERRORS.contains(&code)),
            "{sql}: {code} {message}"
        );
        Stopped::Lost
    }
}

/// One client's sessions on both databases, through the proxy or direct.
pub(crate) struct Pair {
    pub links: [Link; 2],
    /// Uses non-default isolation levels.
    pub other_isolation: bool,
    /// Its plain reads see undecided changes.
    pub reads_uncommitted: bool,
    /// The timeout of its global transactions, in milliseconds.
    timeout: u32,
    /// How many it has begun. Its connections serve both forms and local transactions in turn, as those of a pool do.
    begun: u64,
    /// The side on which the last one began.
    creator: usize,
}

impl Pair {
    /// Every second client uses non-default isolation levels.
    pub(crate) async fn through(schema: &Schema, client: u64) -> Self {
        let how = Isolation { other: client % 2 == 1, reads_uncommitted: client % 6 == 5 };
        Self::open(schema.through, schema, how, schema.may_crash).await
    }

    pub(crate) async fn direct(schema: &Schema) -> Self {
        Self::open(schema.direct, schema, Isolation::default(), false).await
    }

    async fn open(ports: [u16; 2], schema: &Schema, how: Isolation, may_crash: bool) -> Self {
        let links = [
            Link::opened(schema.kinds[0], ports[0], &schema.name, how, may_crash).await,
            Link::opened(schema.kinds[1], ports[1], &schema.name, how, may_crash).await,
        ];
        Self {
            links,
            other_isolation: how.other,
            reads_uncommitted: how.reads_uncommitted,
            begun: 0,
            creator: 0,
            timeout: if may_crash { 4_000 } else { 30_000 },
        }
    }

    /// Begins a global transaction on this side, and joins it on the other.
    pub(crate) async fn begin(&mut self, side: usize) -> Result<String, Stopped> {
        self.begun += 1;
        self.creator = side;
        let form = Form::nth(self.begun);
        let begin = form.begin("history", self.timeout);
        let rows = self.links[side].query(&begin).await?;
        let xid = rows[0][0].clone();
        match form {
            Form::Tags => self.links.iter_mut().for_each(|link| link.tag = Some(xid.clone())),
            Form::Binding => {
                self.links[1 - side].query(&format!("SELECT atone_join('{xid}')")).await?;
            }
        }
        Ok(xid)
    }

    /// Commits where the transaction began, or rolls back from this side, and returns the status.
    pub(crate) async fn end(&mut self, side: usize, commits: bool) -> Result<String, Stopped> {
        let side = if commits { self.creator } else { side };
        let (form, [tag, _]) = (Form::nth(self.begun), self.links.each_mut().map(|link| link.tag.take()));
        let call = form.decide(commits, &tag.unwrap_or_default());
        let reported = self.links[side].query(&call).await.map(|rows| rows[0][0].clone());
        if form == Form::Binding && reported != Err(Stopped::Lost) {
            self.links[1 - side].query("SELECT atone_leave()").await?;
            self.links[side].query("SELECT atone_leave()").await?;
        }
        reported
    }
}
