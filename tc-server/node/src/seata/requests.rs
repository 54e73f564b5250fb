//! Translates a client's request for the leader, and the answer into the codes that the client's release acts on.
//!
//! Seata is another coordinator. The client is an application with Seata's client library, which uses Atone in its place. A
//! `release` is the major and minor number of that library, such as `(1, 6)`. Releases differ in the codes that they know, and in
//! the statuses for which they throw an exception.

use super::clients::Client;
use super::codec::{Branch, Failure, Request, Response, kind};
use super::names;
use super::relay::{CallError, CallResult, Seata};
use crate::leader::SeataCall;
use atone_protocol::targets::check_payload;
use atone_protocol::{BranchId, Refusal, TxStatus, Xid};
use atone_tc_server_raft::state::{SeataBranch, SeataMode, SeataRegister, SeataReport};
use std::sync::Arc;
use std::time::Duration;

/// Seata's `GlobalStatus`.
mod status {
    pub(crate) const UNKNOWN: u8 = 0;
    pub(crate) const BEGIN: u8 = 1;
    pub(crate) const ROLLBACK_RETRYING: u8 = 5;
    pub(crate) const TIMEOUT_ROLLING_BACK: u8 = 6;
    pub(crate) const COMMITTED: u8 = 9;
    pub(crate) const ROLLED_BACK: u8 = 11;
    pub(crate) const ROLLBACK_FAILED: u8 = 12;
    pub(crate) const TIMEOUT_ROLLED_BACK: u8 = 13;
    pub(crate) const FINISHED: u8 = 15;
}

/// Seata's `TransactionExceptionCode`.
mod code {
    pub(crate) const OTHER: u8 = 0;
    pub(crate) const LOCK_CONFLICT: u8 = 2;
    pub(crate) const NO_TRANSACTION: u8 = 10;
    pub(crate) const NOT_ACTIVE: u8 = 11;
    /// A lock conflict that the client must not retry. This is its number in releases 1.5 and later of 1.x.
    pub(crate) const FAIL_FAST_IN_1: u8 = 19;
    /// The same error, as releases from 2.0 on number it.
    pub(crate) const FAIL_FAST: u8 = 20;
}

/// The two values of Seata's `BranchStatus` after which a branch has nothing to commit.
const PHASE_ONE_FAILED: u8 = 3;
const READ_ONLY: u8 = 13;

/// A *saga* is a series of steps that are reversed by further calls. Seata runs sagas in a *state machine*, which starts the
/// names of their transactions with this.
const SAGA_NAME_PREFIX: &str = "$Saga_";
const NO_SAGAS: &str =
    "Atone does not serve Seata's saga modes; keep this service on seata-server, or use POST /v1/sagas";

impl From<String> for CallError {
    fn from(why: String) -> Self {
        Self::Refused(Box::new(Refusal::Invalid(why)))
    }
}

fn parse_xid(text: &str) -> Result<Xid, String> {
    text.parse().map_err(|_| {
        // `label` shortens a client's text, and removes its control characters.
        let xid = names::label(text);
        format!("'{xid}' is not an xid of Atone; all services of a transaction must use one coordinator")
    })
}

/// Answers the requests of one client.
pub(crate) struct Handler<'a> {
    pub seata: &'a Seata,
    pub client: Arc<Client>,
}

impl Handler<'_> {
    pub(crate) async fn answer(&self, request: Request) -> Response {
        let release = self.client.release;
        let fail = |error| failure(release, error);

        // `by` names the client as the one that has decided the transaction.
        let by = || format!("{} at {}", self.client.identity.application, self.client.identity.host);
        match request {
            Request::Begin { timeout_ms, name } => {
                Response::Begun(self.begin(timeout_ms, &name).await.map_err(fail))
            }
            Request::Commit(xid) => {
                commit_response(release, self.call_on(&xid, |xid| SeataCall::Commit { xid, by: by() }).await)
            }
            Request::Rollback(xid) => status_response(
                kind::ROLLBACK,
                self.call_on(&xid, |xid| SeataCall::Rollback { xid, by: by() }).await,
            ),
            Request::Status(xid) => {
                status_response(kind::STATUS, self.call_on(&xid, SeataCall::Status).await)
            }
            Request::SagaReport => {
                Response::Status(kind::SAGA_REPORT, status::UNKNOWN, Some((code::OTHER, NO_SAGAS.into())))
            }
            Request::Register(branch) => Response::Registered(self.register(branch).await.map_err(fail)),
            Request::LockQuery(branch) => Response::Free(self.is_free(branch).await.map_err(fail)),
            Request::Report { xid, branch, status, data } => {
                Response::Reported(self.report(&xid, BranchId::new(branch), status, data).await.map_err(fail))
            }
        }
    }

    async fn call(&self, call: SeataCall) -> CallResult {
        self.seata.call(&self.client.tenant, call).await
    }

    async fn call_on(&self, xid: &str, call: impl FnOnce(Xid) -> SeataCall) -> CallResult {
        self.call(call(parse_xid(xid)?)).await
    }

    /// Begins a global transaction, and returns its xid.
    async fn begin(&self, timeout_ms: i32, name: &str) -> Result<String, CallError> {
        // By default, Seata's state machine registers no branch, and its report comes only after its writes. So it must be
        // refused here, by its name, before it has written.
        if name.starts_with(SAGA_NAME_PREFIX) {
            return Err(NO_SAGAS.to_owned().into());
        }
        let timeout =
            u64::try_from(timeout_ms).map_err(|_| format!("the timeout of {timeout_ms} ms is negative"))?;

        // An xid says whether its transaction is *strict*: unable to commit after Atone has failed one of its writes. This one
        // leaves that open, so each proxy applies its own default.
        let xid = Xid::new(self.seata.now(), rand::random()).with_strict_option(None);
        self.call(SeataCall::Begin {
            xid,
            name: names::label(name),
            timeout: Duration::from_millis(timeout),
        })
        .await?;
        Ok(xid.to_string())
    }

    /// Registers a branch with its lock keys, and returns the branch id.
    async fn register(&self, Branch { xid, mode, resource, keys, data }: Branch) -> Result<u64, CallError> {
        let mode = match mode {
            // The numbers are those of Seata's `BranchType`.
            0 => SeataMode::At,
            1 => SeataMode::Tcc,
            3 => SeataMode::Xa,
            2 | 4 => return Err(NO_SAGAS.to_owned().into()),
            other => return Err(format!("unknown branch type {other}").into()),
        };

        // `data` is the client's own, and returns to it in phase two. `abandoned` is set later, if `report` learns that the
        // branch has nothing to commit.
        check_payload(data.len())?;
        let branch = SeataBranch {
            mode,
            client: Arc::clone(&self.client.identity),
            data: data.into(),
            abandoned: false,
        };
        let new = SeataRegister {
            resource: self.client.add_resource(&resource)?,
            keys: names::lock_keys(&keys)?,
            branch,
        };
        // A positive Java `long`.
        let id = rand::random_range(1..1 << 63);
        self.call_on(&xid, |xid| SeataCall::Register(xid, BranchId::new(id), new)).await?;
        Ok(id)
    }

    /// Whether no other transaction holds a global lock on one of the keys. The xid is empty outside a global transaction.
    async fn is_free(&self, Branch { xid, resource, keys, .. }: Branch) -> Result<bool, CallError> {
        let xid = (!xid.is_empty()).then(|| parse_xid(&xid)).transpose()?;
        let check =
            SeataCall::Check { xid, resource: names::resource(&resource), keys: names::lock_keys(&keys)? };
        match self.call(check).await {
            Err(CallError::Refused(refusal)) if matches!(*refusal, Refusal::Conflict { .. }) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Passes on what a client reports after a branch's phase one: new data for phase two, or that the branch has nothing to
    /// commit. Any other status needs no call to the leader.
    async fn report(&self, xid: &str, id: BranchId, status: u8, data: String) -> Result<(), CallError> {
        check_payload(data.len())?;
        let data = (!data.is_empty()).then(|| SeataReport::Data(data.into()));
        let abandoned = matches!(status, PHASE_ONE_FAILED | READ_ONLY).then_some(SeataReport::Abandoned);
        for report in data.into_iter().chain(abandoned) {
            self.call_on(xid, |xid| SeataCall::Report(xid, id, report)).await?;
        }
        Ok(())
    }
}

/// The error code and message for a client of this release.
fn failure(release: (u32, u32), error: CallError) -> Failure {
    let refusal = match error {
        CallError::Refused(refusal) => refusal,
        CallError::Unavailable(why) => return (code::OTHER, why),
    };
    let code = match *refusal {
        // The client may retry while the holder is active. Releases before 1.5 have no other code for a conflict.
        Refusal::Conflict { holder_status, .. } if holder_status == TxStatus::Active || release < (1, 5) => {
            code::LOCK_CONFLICT
        }
        // The holder is rolling back, and its undo needs the client's row locks. So the client must give up at once.
        Refusal::Conflict { .. } if release < (2, 0) => code::FAIL_FAST_IN_1,
        Refusal::Conflict { .. } => code::FAIL_FAST,
        Refusal::Unknown => code::NO_TRANSACTION,
        // The transaction is decided, or can only roll back: a branch has failed, or it has read a change that may not last.
        Refusal::Finished { .. } | Refusal::RollbackOnly { .. } | Refusal::ReadUndone { .. } => {
            code::NOT_ACTIVE
        }
        Refusal::Invalid(_) | Refusal::NotCreator => code::OTHER,
    };
    (code, refusal.to_string())
}

/// The response to a commit. After a failed commit, the application must get an exception. But Seata's annotation
/// `@GlobalTransactional` ignores the response's error, and throws only for a few statuses. Where none of those fits, the
/// response has the wrong type, which makes the client retry and then throw.
fn commit_response(release: (u32, u32), result: CallResult) -> Response {
    let error = match result {
        Ok(Some(TxStatus::Committed)) => return Response::Status(kind::COMMIT, status::COMMITTED, None),
        Ok(_) => CallError::Unavailable("the commit is not decided".to_owned()),
        Err(error) => error,
    };
    let status = match &error {
        CallError::Refused(refusal) if release >= (1, 6) => match **refusal {
            // Each rollback is reported as a timeout, whatever its cause, because the client throws for those statuses.
            Refusal::Finished { status: TxStatus::RolledBack, .. } => Some(status::TIMEOUT_ROLLED_BACK),
            Refusal::Finished { .. } | Refusal::RollbackOnly { .. } | Refusal::ReadUndone { .. } => {
                Some(status::TIMEOUT_ROLLING_BACK)
            }
            // The xid never began, or is no longer retained. Releases from 1.7 on throw for `FINISHED`.
            Refusal::Unknown => (release >= (1, 7)).then_some(status::FINISHED),
            Refusal::Conflict { .. } | Refusal::Invalid(_) | Refusal::NotCreator => None,
        },
        CallError::Refused(_) | CallError::Unavailable(_) => None,
    };

    // `None` means that no status makes this release throw. The commit is then answered with the type of a rollback's response.
    let kind = if status.is_some() { kind::COMMIT } else { kind::ROLLBACK };
    Response::Status(kind, status.unwrap_or(status::UNKNOWN), Some(failure(release, error)))
}

/// The response to a rollback or to a status query. `kind` is the message type of that response.
fn status_response(kind: u16, result: CallResult) -> Response {
    let status = match result {
        Ok(None) => status::UNKNOWN,
        Ok(Some(TxStatus::Active)) => status::BEGIN,
        Ok(Some(TxStatus::Committed)) => status::COMMITTED,
        Ok(Some(TxStatus::RollingBack)) => status::ROLLBACK_RETRYING,
        Ok(Some(TxStatus::Blocked)) => status::ROLLBACK_FAILED,
        Ok(Some(TxStatus::RolledBack)) => status::ROLLED_BACK,
        Err(CallError::Refused(refusal)) if *refusal == Refusal::Unknown => status::FINISHED,
        Err(CallError::Refused(refusal)) => {
            let status = if kind == kind::ROLLBACK { status::ROLLBACK_FAILED } else { status::UNKNOWN };
            return Response::Status(kind, status, Some((code::OTHER, refusal.to_string())));
        }
        // The outcome is unknown. The response has the wrong type on purpose, so that the client retries.
        Err(CallError::Unavailable(why)) => {
            return Response::Status(kind::COMMIT, status::UNKNOWN, Some((code::OTHER, why)));
        }
    };
    Response::Status(kind, status, None)
}
