//! The statement with which a session waits on the server while it waits for a global lock.
//!
//! The session blocks in `GET_LOCK` on a named lock that the service account releases when the wait is over. So KILL QUERY and
//! statement timeouts reach it as they reach any statement that waits. See `atone_proxy_isolation::server_wait`.
//!
//! The statement names no table, so it takes no snapshot and begins no transaction. But it overwrites the *diagnostics*, the
//! warnings and ROW_COUNT(), of a client's statement that has already run. The proxy reads those first, and uses its copy until
//! the next command is sent.

use super::{diagnostics::Diagnostics, result_set::QueryResult, server::ServerConnection};
use crate::error::{INTERRUPTED, MARIADB_STATEMENT_TIMEOUT, MYSQL_STATEMENT_TIMEOUT};
use crate::plan::Sql;
use atone_proxy_branch::resource::Resource;
use atone_proxy_database::WaitLockId;
use atone_proxy_io::net::Packets;
use atone_proxy_isolation::server_wait::{BoxFuture, ServerWait, Stopped, WaitKind};
use std::{io, sync::Arc, time::Instant};

/// Saves ROW_COUNT() in a user variable. It is a diagnostics statement, which leaves the warnings as they are.
const SAVE_ROW_COUNT: &str = "GET DIAGNOSTICS @`proxy rows` = ROW_COUNT";
/// A hint that lifts MySQL's `max_execution_time` from the waiting query. That limit applies only to a SELECT. The waiting query
/// is one, but must not time out if it waits on behalf of a write. MariaDB has no such setting.
const NO_TIMEOUT: &str = "/*+ MAX_EXECUTION_TIME(2000000000) */";
/// The timeout of `GET_LOCK`, in seconds. That is more than any wait for a global lock.
const LONGEST: u32 = 3600;

/// What a session's waits need to know, and what they leave behind.
pub(crate) struct Waits {
    resource: Arc<Resource>,
    /// The client's running statement, whose own timeout applies to its waits.
    pub(super) statement: Option<Sql>,
    /// The diagnostics that a wait has overwritten, and the value of [`Packets::sends`] after that wait. If that value has
    /// changed, another command has reached the server, and these diagnostics are out of date.
    overwritten: Option<Box<(Diagnostics, u64)>>,
    /// When the last waiting statement was sent.
    sent_at: Instant,
}

impl Waits {
    pub(super) fn new(resource: Arc<Resource>) -> Self {
        Self { resource, statement: None, overwritten: None, sent_at: Instant::now() }
    }
}

impl ServerConnection {
    /// The diagnostics that the server would have now if no wait had overwritten them. `None`: it has the right ones.
    pub(super) fn take_overwritten_diagnostics(&mut self) -> Option<Diagnostics> {
        let (diagnostics, sends) = *self.waits.overwritten.take()?;
        (sends == self.packets.sends()).then_some(diagnostics)
    }

    /// Reads the diagnostics of the last statement. `None` if the session can run no query now.
    async fn read_diagnostics(&mut self) -> io::Result<Option<Diagnostics>> {
        // One round trip saves the row count, reads the warnings, and then reads the saved count.
        let mut queries = self.frames_of(&[SAVE_ROW_COUNT]);
        queries.extend(Diagnostics::queries(self));
        queries.extend(self.frames_of(&["SELECT CAST(@`proxy rows` AS BINARY) LIMIT 1"]));
        self.write(&queries).await?;
        let has_saved = self.single_result().await?.error().is_none();
        let replies = Diagnostics::results(self).await?;
        let rows = self.single_result().await?.number().filter(|_| has_saved);

        // `true` keeps the replies to the queries for warnings, as for a statement that has warned.
        Ok(rows.map(|rows| replies.left(rows, true)))
    }

    /// The waiting query. It returns once it has got the lock and released it again. Its first value is NULL if it was stopped.
    /// MariaDB reports no error then, so a second value has its statement timeout in milliseconds.
    fn waiting_query(&self, lock: WaitLockId) -> String {
        let lock = lock.for_mysql();
        let statement = self.waits.statement.as_ref();

        // The query gets the timeouts of the client's statement. A read's own hint is copied, and without one the session's
        // setting applies. `with_options` adds those of MariaDB's `SET STATEMENT`. Only MariaDB runs the text in `/*M! … */`.
        let hint = match statement.filter(|statement| statement.plan.is_read()) {
            Some(select) => {
                select.max_execution_time().map(|limit| format!("/*+ MAX_EXECUTION_TIME({limit}) */"))
            }
            None => Some(NO_TIMEOUT.to_owned()),
        };
        let hint = hint.unwrap_or_default();
        let query = format!(
            "SELECT {hint} CAST(GET_LOCK({lock}, {LONGEST}) + RELEASE_LOCK({lock}) AS BINARY) \
            /*M! , CAST(FLOOR(@@max_statement_time * 1000) AS BINARY) */ LIMIT 1"
        );
        statement.map_or_else(|| query.clone(), |statement| statement.with_options(query.clone()))
    }
}

impl ServerWait for ServerConnection {
    /// Saves the diagnostics, and sends the waiting query. The result says that the query was sent, which on MySQL is always
    /// true.
    fn begin_wait(&mut self, lock: WaitLockId, kind: WaitKind) -> BoxFuture<'_, Result<bool, Stopped>> {
        Box::pin(async move {
            // A *reservation* is the wait for a statement's keys. It comes before the client's statement, so there are no
            // diagnostics of that statement to save yet.
            let diagnostics = match self.take_overwritten_diagnostics() {
                None if kind != WaitKind::Reservation => self.read_diagnostics().await?,
                known => known,
            };
            self.waits.sent_at = Instant::now();
            self.write(&self.frames_of(&[self.waiting_query(lock)])).await?;
            self.waits.overwritten =
                diagnostics.map(|diagnostics| Box::new((diagnostics, self.packets.sends())));
            Ok(true)
        })
    }

    /// Reads the reply to the waiting query. It fails if the client's statement was cancelled or has timed out.
    fn end_wait(&mut self) -> BoxFuture<'_, Result<(), Stopped>> {
        Box::pin(async move {
            let result = self.single_result().await?;
            match result.error().map(|error| error.code) {
                Some(code @ (MARIADB_STATEMENT_TIMEOUT | MYSQL_STATEMENT_TIMEOUT)) => {
                    Err(Stopped::StatementTimeout(code))
                }
                Some(INTERRUPTED) => Err(Stopped::Cancelled),
                // A NULL says that the query was stopped, but not why. It was the statement timeout if that much time has passed.
                None if matches!(result, QueryResult::Rows(_)) && result.text(0).is_none() => {
                    let timeout = result
                        .text(1)
                        .and_then(|text| text.parse::<u128>().ok())
                        .filter(|timeout| *timeout > 0);
                    let has_passed =
                        timeout.is_some_and(|timeout| self.waits.sent_at.elapsed().as_millis() >= timeout);
                    Err(if has_passed {
                        Stopped::StatementTimeout(MARIADB_STATEMENT_TIMEOUT)
                    } else {
                        Stopped::Cancelled
                    })
                }
                // After any other error the session goes on waiting in the proxy.
                Some(_) | None => Ok(()),
            }
        })
    }

    /// Completes once a request to cancel this session's statement has passed through a proxy. `begun` is when that statement
    /// began.
    fn cancel_request(&self, begun: Instant) -> BoxFuture<'static, ()> {
        let monitor = self.waits.resource.monitor.clone();
        let connection = self.id();
        Box::pin(async move { monitor.cancels.cancelled(connection, begun).await })
    }

    fn packets(&mut self) -> &mut Packets {
        &mut self.packets
    }
}
