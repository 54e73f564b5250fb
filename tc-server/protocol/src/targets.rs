//! The requests for branches that have no undo record, and for the delivery of messages.
//!
//! A *target* is an HTTP service or a message broker that the coordinator's configuration names. The coordinator calls targets
//! for three kinds of work:
//!
//! * A *TCC* branch (try, confirm, cancel) is work in a service. The coordinator calls the service to confirm it on commit, or to
//!   cancel it on rollback.
//! * A *saga* is a series of actions, each with a compensation.
//! * A *message* waits for its delivery in the *outbox*, which is a database table. A proxy reads it there, and asks the
//!   coordinator to deliver it.
//!
//! The registration of an XA branch is here too, although it calls no target.
//!
//! A *barrier token* names one operation of one branch, as `xid.branch.operation`. A service records the tokens that it has
//! handled, and so can ignore a call that is repeated or comes too late.
//!
//! A *resource* is a database, under its name in the proxy's configuration. Its *lineage* is a random identity, which only its
//! replicas and backups share.

mod headers;
mod payload;
mod retries;

pub use headers::Headers;
pub use payload::Payload;
pub use retries::{Failure, FailureKind, Policy};

use crate::{BranchId, Lineage, Xid};
use std::time::Duration;

/// The largest payload, in bytes.
pub const MAX_PAYLOAD: usize = 1 << 20;
/// The longest key of a message, in bytes.
pub const MAX_KEY: usize = 255;
/// The longest barrier token, in bytes.
pub const MAX_TOKEN: usize = 128;
/// The most messages that a proxy lists for one database.
pub const MAX_LISTED: usize = 1_000;

/// How long a message waits in the coordinator while its target has the most concurrent calls that it allows. The attempt then
/// fails as `Busy`, and the proxy has to repeat it.
pub const MAX_QUEUE_WAIT: Duration = Duration::from_secs(1);

/// The most bytes in `writes` of `TargetRequest::Xa`.
pub const MAX_XA_WRITES: usize = 32 << 10;

/// A proxy's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TargetRequest {
    /// Registers a TCC branch.
    Tcc(Tcc),
    /// Registers the branch that stands for a transaction's messages in one database.
    Messages {
        /// The transaction.
        xid: Xid,
        /// The resource name.
        resource: String,
        /// The identity of the database.
        lineage: Option<Lineage>,
    },
    /// Registers an XA branch before it is prepared. It takes no locks.
    Xa {
        /// The transaction.
        xid: Xid,
        /// The branch.
        branch: BranchId,
        /// The resource name.
        resource: String,
        /// The identity of the database.
        lineage: Option<Lineage>,
        /// The database's id of its connection; 0 if unknown.
        session: u64,
        /// Which rows it has written, in a form that only proxies read. The leader passes it on to them, because the
        /// transaction's later statements cannot see the rows of a prepared branch. At most [`MAX_XA_WRITES`] bytes, and empty if
        /// not known.
        writes: Vec<u8>,
    },
    /// Asks for the [`Policy`] of the target with this name.
    Policy(String),
    /// Makes one attempt to deliver a message.
    Deliver(Message),
}

impl TargetRequest {
    /// The transaction that it concerns.
    pub fn xid(&self) -> Option<Xid> {
        match self {
            Self::Tcc(Tcc { xid, .. }) | Self::Messages { xid, .. } | Self::Xa { xid, .. } => Some(*xid),
            Self::Policy(_) | Self::Deliver(_) => None,
        }
    }
}

/// A TCC branch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tcc {
    /// The transaction.
    pub xid: Xid,
    /// The branch.
    pub branch: BranchId,
    /// The target's name.
    pub target: String,
    /// The path that is called on commit.
    pub confirm: String,
    /// The path that is called on rollback.
    pub cancel: String,
    /// The body of both calls.
    pub payload: String,
    /// Further headers of both calls.
    pub headers: Headers,
}

/// A message from an outbox.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    /// Its id, which is the same in every attempt.
    pub id: String,
    /// The target's name.
    pub target: String,
    /// Messages with the same key are delivered in order. It may be empty.
    pub key: String,
    /// The body, as [`Payload::encode`] gives it.
    pub payload: String,
    /// The W3C `traceparent` of the distributed trace in which it was published, or empty.
    pub traceparent: String,
    /// Whether an earlier attempt has failed.
    pub is_retry: bool,
}

/// An operator's request for the undelivered messages of a proxy's databases.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OutboxRequest {
    /// The id to reply under.
    pub id: u64,
    /// Only messages for this target, unless it is empty.
    pub target: String,
    /// Only the message with this id, unless it is empty.
    pub message: String,
    /// Lists only messages that were given up, and delivers them again.
    pub retry: bool,
}

pub use crate::wire::{Backlog, OutboxEntry, OutboxList, OutboxSize};

/// What a service is asked to do for a branch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)] // The steps of TCC and of a saga.
pub enum Operation {
    Try,
    Confirm,
    Cancel,
    Action,
    Compensate,
}

impl Operation {
    /// The name used in tokens and headers.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Try => "try",
            Self::Confirm => "confirm",
            Self::Cancel => "cancel",
            Self::Action => "action",
            Self::Compensate => "compensate",
        }
    }

    /// The barrier token for this operation of a branch.
    pub fn token(self, xid: Xid, branch: BranchId) -> String {
        format!("{xid}.{branch}.{}", self.as_str())
    }
}

/// Given the token of a cancel, returns the token of its try. Given that of a compensation, returns that of its action. `None`
/// for any other token.
///
/// A cancel records that token too. If it is new, the try has not run, so there is nothing to cancel, and a try that arrives
/// later is skipped.
pub fn reversed_token(token: &str) -> Option<String> {
    let [xid, branch, operation] = token.split('.').collect::<Vec<_>>()[..] else { return None };
    let pairs = [(Operation::Cancel, Operation::Try), (Operation::Compensate, Operation::Action)];
    let (_, reversed) = pairs.into_iter().find(|(reversing, _)| reversing.as_str() == operation)?;
    Some(reversed.token(xid.parse().ok()?, branch.parse().ok()?))
}

/// Fails if a payload is too large.
pub fn check_payload(bytes: usize) -> Result<(), String> {
    match bytes > MAX_PAYLOAD {
        true => Err(format!("a payload of {bytes} bytes exceeds the limit of {MAX_PAYLOAD}")),
        false => Ok(()),
    }
}
