//! The values that the steps of a write's capture pass around. `Job` is the write before it runs, `Ran` is the server's reply to
//! it, and `Attempt` tells the driver whether it must run again.

use super::write_error::WriteError;
use crate::{
    error::DUPLICATE_KEY,
    link::Diagnostics,
    plan::{Plan, RunPlan},
    settings::Settings,
    statement::Statement,
};
use atone_proxy_io::wire::mysql::reply::OkPacket;
use bytes::Bytes;

/// A planned write, and how the client sent it.
#[derive(Clone, Copy)]
pub(crate) struct Job<'a> {
    /// The plan for this run, with its values.
    pub plan: &'a RunPlan,
    /// The client's command and its SQL.
    pub statement: &'a Statement,
    /// The plan that all runs of the statement share. The offsets in `plan.write` refer to its text.
    pub shared: &'a Plan,
    /// The session's settings, such as `sql_mode`.
    pub settings: &'a Settings,
    /// The write is a local transaction of its own.
    pub autocommit: bool,
}

impl Job<'_> {
    /// Whether the write can run again after a rollback, without the client noticing the first run. A rollback does not take back
    /// the assignment of a user variable, nor the effect of some functions.
    pub(crate) fn is_repeatable(&self) -> bool {
        !self.plan.write.assigns_variable && !self.shared.may_be_stateful()
    }

    /// The text from which the proxy's own versions of the write are built.
    pub(crate) fn sql(&self) -> &str {
        // A write that is not UTF-8 has no plan.
        self.shared.sql().unwrap_or_default()
    }
}

/// The result of a write.
pub(crate) struct Ran {
    /// The write's OK packet, or the packet that ends its rows.
    pub payload: Bytes,
    /// `payload`, parsed.
    pub ok: OkPacket,
    /// The rows of RETURNING.
    pub returned: Option<ReturnedRows>,
    /// The write's warnings and counts. They are saved if the proxy runs queries after the write, because those overwrite them.
    pub diagnostics: Option<Diagnostics>,
    /// The distance between generated keys (`auto_increment_increment`) just before the write, if it was read.
    pub step: Option<u64>,
}

/// A write that has run, and whose rows were sought by comparing reads from before and after it. The error says that they could
/// not all be found.
pub(crate) type Compared = (Ran, Result<(), WriteError>);

/// How one run of a statement ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attempt {
    /// The client has its reply.
    Answered,
    /// The client has the server's error for a duplicate key. That is told apart because InnoDB keeps a shared lock on the
    /// existing row, so the session keeps its reservation.
    Duplicate,
    /// The statement must run again. If it has written, that was rolled back.
    Repeat,
}

impl Attempt {
    /// The end of a run whose server error, with this code, has been sent to the client.
    pub(crate) fn failed_with(code: u16) -> Self {
        if code == DUPLICATE_KEY { Self::Duplicate } else { Self::Answered }
    }
}

/// Buffered result frames, without the final packet.
pub(crate) struct ReturnedRows {
    pub frames: Vec<u8>,
    /// The sequence id of the final packet.
    pub end: u8,
}
