//! Makes a session's wait in the proxy visible to the server, by a query that waits there for as long. See
//! [`atone_proxy_isolation::server_wait`].
//!
//! While a session waits in the proxy for a global lock, the server takes it for idle, so `pg_cancel_backend` and the statement's
//! timeouts would miss it. A long wait therefore runs a query that waits for an advisory lock. The service account holds that
//! lock until the real wait ends.
//!
//! The query must leave the server as it has found it. So it ends with a Sync only if the session's last message was one:
//! otherwise the Sync would commit an implicit transaction. Its error fails the transaction, as the error of the client's
//! statement is about to do.

use super::{
    batch::Batch,
    block::{FAILED, OPEN},
    pipeline::own_name,
    server::ServerConnection,
};
use crate::error;
use atone_proxy_branch::ClientError;
use atone_proxy_database::WaitLockId;
use atone_proxy_io::{
    net::Packets,
    wire::postgres::{Bind, Fault, LIMIT, build},
};
use atone_proxy_isolation::server_wait::{BoxFuture, ServerWait, Stopped, WaitKind};
use bytes::Bytes;
use std::time::Instant;

/// The SQLSTATE `lock_not_available`, with which `lock_timeout` fails a statement.
const LOCK_TIMEOUT: &str = "55P03";

/// What a session's waits need to know of its connection, and what they leave behind.
#[derive(Default)]
pub(crate) struct Waits {
    /// How the last round trip has ended. `None` if the server can run no statement.
    ending: Option<Ending>,
    /// The connection's count of sends ([`Packets::sends`]) at that time. Once that has changed, the server's state is not known.
    sends: u64,
    /// The notifications and changed settings that have arrived during a wait.
    async_messages: Vec<u8>,
    /// The server's last error during a wait. If the connection ends, it says why.
    closing_error: Option<Bytes>,
    /// The client's error for a wait that has just failed the transaction.
    failure: Option<Bytes>,
}

/// The last message of a round trip.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Sync,
    Flush,
}

impl ServerConnection {
    /// Records that all messages have been answered, and that the last was a Sync which has left this transaction status.
    pub(super) fn has_synced(&mut self, status: u8) {
        self.round_trip_ended(if status == FAILED { None } else { Some(Ending::Sync) });
    }

    /// Records that a ReadyForQuery with this status has answered all that was sent. The last message may have been a simple
    /// Query. PostgreSQL 18 keeps the batch's implicit transaction open after a Query, so that reply does not count as a Sync's.
    pub(crate) fn is_ready_in(&mut self, batch: &Batch, status: u8) {
        if status == OPEN && batch.survives_query() {
            self.has_flushed(false);
        } else {
            self.has_synced(status);
        }
    }

    /// Records that all messages have been answered, and that the last was no Sync. After an error (`has_failed`) the server
    /// skips all messages until a Sync, so no wait can run there.
    pub(crate) fn has_flushed(&mut self, has_failed: bool) {
        self.round_trip_ended(if has_failed { None } else { Some(Ending::Flush) });
    }

    /// Whether something was sent since the last call of [`Self::has_synced`] or [`Self::has_flushed`].
    pub(crate) fn has_sent_more(&self) -> bool {
        self.waits.sends != self.packets.sends()
    }

    fn round_trip_ended(&mut self, ending: Option<Ending>) {
        self.waits.ending = ending;
        self.waits.sends = self.packets.sends();
    }
}

impl Waits {
    /// The client's next statement must be the first that runs after a Sync, as `CREATE INDEX CONCURRENTLY` must. A wait that
    /// ends with a Flush would come before it, so it is ruled out.
    pub(crate) fn next_statement_must_be_first(&mut self) {
        self.ending.take_if(|ending| *ending == Ending::Flush);
    }

    /// The error that replaces any error of the next round trip. The client's Parse or Bind may still be queued when its wait fails,
    /// and the server would only say that the transaction is aborted.
    pub(super) fn take_failure(&mut self) -> Option<Bytes> {
        self.failure.take()
    }

    pub(super) fn take_async_messages(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.async_messages)
    }
}

/// A query that waits for the advisory lock, and releases it at once. The wait of a check for global locks (`Check`) fails at the
/// server's `lock_timeout`. The wait for a reservation, and one after which the statement may go on (`Optional`), have limits of
/// their own, so their query turns that setting off, and restores it afterwards.
///
/// The CASE expressions only fix the order of the calls. The first `set_config` never returns NULL, and the unlock returns true.
/// So the server goes on from that `set_config` to the lock and unlock, and then restores the value `before`.
fn query(lock: WaitLockId, kind: WaitKind) -> String {
    let lock = lock.for_postgres();
    let wait = format!(
        "CASE WHEN pg_catalog.pg_advisory_lock_shared({lock}) IS NOT NULL THEN pg_catalog.pg_advisory_unlock_shared({lock}) END"
    );
    match kind {
        WaitKind::Check => format!("SELECT {wait}"),
        WaitKind::Reservation | WaitKind::Optional => format!(
            "SELECT CASE WHEN pg_catalog.set_config('lock_timeout', '0', true) IS NULL THEN NULL \
             WHEN {wait} THEN pg_catalog.set_config('lock_timeout', before, true) END \
             FROM pg_catalog.current_setting('lock_timeout') AS before"
        ),
    }
}

impl ServerWait for ServerConnection {
    /// Sends the query that waits, as a prepared statement and a portal that it closes again. Returns whether it was sent.
    fn begin_wait(&mut self, lock: WaitLockId, kind: WaitKind) -> BoxFuture<'_, Result<bool, Stopped>> {
        Box::pin(async move {
            // The session cannot wait on the server if its state is not known, or if it can run no statement.
            if self.has_sent_more() {
                return Ok(false);
            }
            let Some(ending) = self.waits.ending else { return Ok(false) };
            let name = own_name();
            let mut out = Vec::new();
            build::parse(&mut out, &name, query(lock, kind).as_bytes(), &[]);
            build::bind_as(&mut out, name.as_bytes(), name.as_bytes(), &Bind::default(), 0);
            build::execute(&mut out, &name, 0);
            build::close(&mut out, b'P', &name);
            build::close(&mut out, b'S', &name);
            match ending {
                Ending::Sync => build::sync(&mut out),
                Ending::Flush => build::flush(&mut out),
            }
            self.packets.write(&out).await?;
            Ok(true)
        })
    }

    /// Reads the reply to that query. It fails if the server has cancelled the query, or its `lock_timeout` has passed.
    fn end_wait(&mut self) -> BoxFuture<'_, Result<(), Stopped>> {
        Box::pin(async move {
            let mut ending = self.waits.ending.take().unwrap_or(Ending::Sync);
            let mut closed = 0;
            let mut fault = None;
            loop {
                let message = self.packets.message(LIMIT).await?;

                // The tags are NotificationResponse (`A`), ParameterStatus (`S`), ErrorResponse (`E`), CloseComplete (`3`) and
                // ReadyForQuery (`Z`).
                match message.tag {
                    b'A' | b'S' => self.waits.async_messages.extend(&message.frame),
                    b'E' => {
                        // If the connection ends now, this error says why.
                        fault = Some(Fault::read(message.body()));
                        self.waits.closing_error = Some(message.frame);

                        // After an error the server skips all messages until a Sync.
                        if ending == Ending::Flush {
                            ending = Ending::Sync;
                            let mut sync = Vec::new();
                            build::sync(&mut sync);
                            self.packets.write(&sync).await?;
                        }
                    }
                    // Without a Sync, the second CloseComplete ends the reply.
                    b'3' if ending == Ending::Flush && closed == 1 => break,
                    b'3' => closed += 1,
                    b'Z' => break,
                    _ => {}
                }
            }
            self.waits.closing_error = None;
            self.round_trip_ended(fault.is_none().then_some(ending));
            let stopped = match fault {
                None => return Ok(()),
                Some(fault) if fault.state == LOCK_TIMEOUT => Stopped::LockTimeout,
                Some(fault) => Stopped::CancelledByServer(fault.message),
            };
            self.waits.failure = Some(error::response(&ClientError::stopped(&stopped)).into());
            Err(stopped)
        })
    }

    /// Completes at the client's next cancel request.
    fn cancel_request(&self, _: Instant) -> BoxFuture<'static, ()> {
        Box::pin(self.cancellable.cancelled())
    }

    fn closing_error(&mut self) -> Option<Bytes> {
        self.waits.closing_error.take()
    }

    fn packets(&mut self) -> &mut Packets {
        &mut self.packets
    }
}
