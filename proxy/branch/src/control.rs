//! Control operations: begin, create, join, leave, commit and rollback, for both MySQL and PostgreSQL.
//!
//! An application calls them as SQL functions, such as `SELECT atone_commit('XID')`. The proxy answers those itself, with
//! requests to the coordinator. `execute` passes three further functions on to `crate::messaging`. `atone_tcc` registers calls
//! that confirm or cancel a service's work after the decision. `atone_barrier` guards a service against repeated calls.
//! `atone_publish` stores a message, with a *payload*, for later delivery to a broker or service.
//!
//! `atone_create` only begins a global transaction. `atone_begin` also *binds* the session to it, so that each of the session's
//! local transactions is a branch. `atone_join` binds the session to an existing one. A session has *joined* a transaction if it
//! is bound to it, or if a read of its open local transaction has carried its xid in a comment (a *tag*). See `crate::binding`.
//!
//! A *strict* transaction cannot commit after Atone has failed one of its writes. An *owner* is the process that will decide a
//! transaction. The transaction rolls back when its owner is gone. `atone_own` announces that a session stands for an owner.
//!
//! `session.binding()` is the session's state towards global transactions. Its `resource()` has what all sessions of the database
//! share: the `backend` for the service account, the `coordinator` client and the configured `rules`.

use crate::control_session::{ControlError, ControlSession};
use crate::{Binding, ClientError, ErrorKind, Scope, binding::Tag, messaging};
use atone_protocol::{Refusal, TxStatus, Xid, owners::check_id, primaries::Standing, targets::Payload};
use atone_proxy_coordinator_client::CallError;
use atone_sql::control::Function;
use std::time::Duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_TIMEOUT: Duration = Duration::from_secs(600);
/// How long `atone_rollback` waits for the undo before it returns `rolling_back`.
const ROLLBACK_WAIT: Duration = Duration::from_secs(10);

/// Why a session with uncommitted writes cannot leave or commit its global transaction.
pub const WRITTEN: &str = "the local transaction has uncommitted writes; COMMIT or ROLLBACK it first";
/// Why a local transaction cannot begin or join a global one any more.
pub const ALREADY_WRITTEN: &str = "cannot begin or join: this local transaction has already written without an xid; COMMIT or ROLLBACK it first";
/// Why `atone_join_local` is refused outside a local transaction, where the binding would end with the call itself.
pub const NOT_OPEN: &str = "cannot join for one local transaction: none is open; send BEGIN first";

/// Why a payload that is an unbound parameter is refused. It must not count as NULL, which Kafka takes for a deletion (a
/// tombstone).
pub const UNBOUND: &str = "the payload is a parameter without a value";
const WRONG_OPTIONS: &str =
    "the options are either 'strict' or 'strict=false', and 'owner=ID', separated by a comma";
const NOT_UTF8: &str = "this argument must be UTF-8 text; only the payload of a message may be binary";

/// The value of an argument.
pub enum Value {
    Null,
    Text(String),
    /// Only where the function [takes bytes](Function::takes_bytes).
    Bytes(Vec<u8>),
}

impl Value {
    /// The value of a text argument. `None` is NULL. Invalid UTF-8 is an error where the function carries the application's data,
    /// and is otherwise replaced.
    pub fn text(function: Function, bytes: Option<Vec<u8>>) -> Result<Self, ClientError> {
        match bytes.map(String::from_utf8) {
            None => Ok(Self::Null),
            Some(Ok(text)) => Ok(Self::Text(text)),
            Some(Err(_)) if function.carries_data() => Err(ClientError::misuse(NOT_UTF8)),
            Some(Err(error)) => Ok(Self::Text(String::from_utf8_lossy(error.as_bytes()).into_owned())),
        }
    }
}

/// Executes a control statement. Returns the value of its result column.
pub async fn execute<S: ControlSession>(
    session: &mut S,
    function: Function,
    arguments: &[Value],
) -> Result<Option<String>, ControlError<S::End>> {
    let argument = |at: usize| match arguments.get(at)? {
        Value::Text(text) => Some(text.as_str()),
        Value::Null | Value::Bytes(_) => None,
    };
    let xid = match function {
        Function::Xid => session.binding().joined(),
        Function::Create => Some(create(session, std::array::from_fn(argument)).await?),
        Function::Begin => Some(begin(session, std::array::from_fn(argument)).await?),
        // `SET @atone_xid` without a value leaves the transaction, and with a value it joins.
        Function::SetXid if argument(0).is_none_or(str::is_empty) => leave(session)?,
        Function::Join | Function::SetXid => Some(join(session, argument(0), Scope::Session).await?),
        Function::JoinLocal if !session.in_local_transaction() => {
            return Err(ClientError::misuse(NOT_OPEN).into());
        }
        // A replica takes no write, so the xid matters only to reads. It is therefore recorded as a tag, and binds nothing.
        // `inherited: false` says that the application has given the xid explicitly, and not as part of a tracing context.
        Function::JoinLocal if session.binding().resource().backend.is_read_only() => {
            let xid = parse_xid(argument(0))?;
            session.binding().check_same(xid)?;
            session.binding().record_tag(Tag { xid, inherited: false });
            Some(xid)
        }
        Function::Own => {
            let id = check_id(argument(0).unwrap_or_default()).map_err(ClientError::misuse)?;
            Box::pin(session.binding().owners.announce(id)).await.map_err(|error| {
                let message =
                    format!("the owner {id} is not announced: {error}. Try again, or on another proxy");
                ClientError::new(ErrorKind::Unavailable, message)
            })?;
            session.binding().activity().note_announcement();
            return Ok(Some(id.to_owned()));
        }
        Function::Status => return Ok(Some(status(session.binding(), argument(0)).await?.to_owned())),
        Function::JoinLocal => Some(join(session, argument(0), Scope::LocalTransaction).await?),
        Function::Tcc => {
            return Ok(Some(Box::pin(messaging::tcc(session, std::array::from_fn(argument))).await?));
        }
        Function::Barrier => return Box::pin(messaging::barrier(session, argument(0))).await.map(Some),
        Function::Publish => {
            let payload = match arguments.get(2) {
                Some(Value::Text(text)) => Payload::Text(text.clone()),
                Some(Value::Bytes(bytes)) => Payload::Binary(bytes.clone()),
                Some(Value::Null) | None => Payload::Null,
            };

            // The other arguments are the target, the key and the delay.
            return Box::pin(messaging::publish(session, [0, 1, 3].map(argument), payload)).await.map(Some);
        }
        Function::Leave => leave(session)?,
        Function::Commit | Function::Rollback => {
            let status = decide(session, argument(0), function == Function::Commit).await?;
            return Ok(Some(status.to_string()));
        }
    };
    Ok(xid.map(|xid| xid.to_string()))
}

/// Checks that the session's server, whose identity is `server`, is the primary and can take global transactions. This gives an
/// early error. The coordinator would also refuse a branch from a server that is not the primary.
pub async fn confirm_primary(binding: &mut Binding, server: &str) -> Result<(), ClientError> {
    let is_primary = binding.resource().backend.is_primary(server).await;
    if !is_primary.map_err(|error| ClientError::backend(&error))? {
        // The session will be closed once it is idle, so that the application's pool replaces it.
        binding.is_stranded = true;
        return Err(ClientError::not_primary());
    }
    let resource = binding.resource();
    let name = binding.resource().backend.name();

    // An undo may need a new connection, so the service account must be able to log in.
    resource.backend.check_login().map_err(|error| ClientError::backend(&error))?;

    // A failover or a restore may lose commits. With `after_lost_commits = "refuse"`, an operator must acknowledge that first.
    if resource.rules.refuses_after_loss && resource.coordinator.has_lost_commits(name) {
        let why = format!(
            "database '{name}' has lost commits, and takes no global transaction before `atone lost ack`"
        );
        return Err(ClientError::new(ErrorKind::Unavailable, why));
    }

    // The coordinator's leader has decided that the server which this proxy reaches is not the primary.
    if let Some(Standing::Refused(why)) = resource.coordinator.standing(resource.backend.name()) {
        return Err(ClientError::new(ErrorKind::Unavailable, why));
    }
    Ok(())
}

/// `atone_begin`: begins a global transaction, and binds the session to it. The arguments are the name, timeout and options.
async fn begin<S: ControlSession>(
    session: &mut S,
    arguments: [Option<&str>; 3],
) -> Result<Xid, ControlError<S::End>> {
    if let Some(bound) = session.binding().joined() {
        let message =
            format!("this session is already in global transaction {bound}; SELECT atone_leave() first");
        return Err(ClientError::misuse(message).into());
    }

    // This fails if the local transaction has already written. On MySQL it also lets the account insert undo records.
    session.prepare_to_enter().await?;
    let xid = create(session, arguments).await?;
    session.binding().bind(xid, Scope::Session);
    Ok(xid)
}

/// Begins a global transaction and binds nothing.
async fn create<S: ControlSession>(
    session: &mut S,
    [name, timeout, options]: [Option<&str>; 3],
) -> Result<Xid, ControlError<S::End>> {
    let timeout = parse_timeout(timeout)?;
    let BeginOptions { strict, owner } = BeginOptions::parse(options.unwrap_or_default())?;
    let mut creator = String::new();

    // Where only the account that has begun a transaction may commit it, the coordinator must know that account.
    if session.binding().resource().coordinator.restricts_commits() {
        creator = Box::pin(qualified_account(session)).await?;
    }
    let binding = session.binding();
    // Strictness goes into the xid, so that it also holds in databases with `strict = false`. `Duration::ZERO` is the
    // transaction's age, by which a deadlock's victim is chosen.
    let mut xid =
        binding.resource().coordinator.new_xid(Duration::ZERO, binding.resource().rules.is_strict_by_default);
    if strict.is_some() {
        xid = xid.with_strict_option(strict);
    }
    let begun = binding
        .resource()
        .coordinator
        .begin_as(&creator, owner, xid, name.unwrap_or_default(), timeout)
        .await;
    begun.map_err(|error| match &error {
        CallError::Unavailable(cause) => ClientError::not_executed(cause),
        CallError::Refused(_) => ClientError::call(xid, &error),
    })?;

    // Tell the coordinator which session has begun it, for operators.
    binding.resource().coordinator.report_details(binding.activity().describe_begin(xid));
    Ok(xid)
}

/// Binds the session or its local transaction to an existing global transaction.
///
/// A finished or unknown xid is refused here for a quick error. The registration of a branch would refuse it too.
async fn join<S: ControlSession>(
    session: &mut S,
    xid: Option<&str>,
    scope: Scope,
) -> Result<Xid, ControlError<S::End>> {
    let binding = session.binding();
    let xid = parse_xid(xid)?;
    binding.check_same(xid)?;
    if binding.is_bound() {
        if scope == Scope::Session {
            binding.extend_to_session();
        }
        return Ok(xid);
    }
    session.prepare_to_enter().await?;
    let binding = session.binding();
    let error = match binding.resource().coordinator.status_for_join(xid).await {
        Ok(Some((TxStatus::Active, _))) => {
            binding.bind(xid, scope);
            return Ok(xid);
        }
        Ok(Some((status, reason))) => CallError::Refused(Refusal::Finished { status, reason }),
        Ok(None) => CallError::Refused(Refusal::Unknown),
        Err(CallError::Unavailable(cause)) => return Err(ClientError::not_executed(&cause).into()),
        Err(error) => error,
    };
    Err(ClientError::call(xid, &error).into())
}

/// The status of a global transaction, or `unknown` if the coordinator has never seen it or no longer retains it.
async fn status(binding: &Binding, xid: Option<&str>) -> Result<&'static str, ClientError> {
    let xid = parse_xid(xid)?;
    match binding.resource().coordinator.status(xid).await {
        Ok(found) => Ok(found.map_or("unknown", |(status, _reason)| status.as_str())),
        Err(CallError::Unavailable(cause)) => Err(ClientError::not_executed(&cause)),
        Err(error) => Err(ClientError::call(xid, &error)),
    }
}

/// Fails if the local transaction has written, or has published a message. Otherwise it tells the coordinator that the local
/// transaction is complete, so that a global commit does not wait for it.
fn finish_unwritten(session: &mut impl ControlSession) -> Result<(), ClientError> {
    if session.has_written() || session.binding().open_branch.has_published {
        return Err(ClientError::misuse(WRITTEN));
    }
    session.binding().open_branch.complete();
    Ok(())
}

/// Unbinds the session, and returns the xid that it has left. The global transaction continues.
fn leave(session: &mut impl ControlSession) -> Result<Option<Xid>, ClientError> {
    finish_unwritten(session)?;
    Ok(session.binding().unbind())
}

/// Commits or rolls back the global transaction `xid`, or the joined one if no xid is given. Returns its status afterwards.
async fn decide<S: ControlSession>(
    session: &mut S,
    xid: Option<&str>,
    commit: bool,
) -> Result<TxStatus, ControlError<S::End>> {
    let bound = session.binding().joined();
    let xid = match xid {
        Some(_) => parse_xid(xid)?,
        None => bound.ok_or_else(|| {
            ClientError::misuse("this session is not in a global transaction; pass the xid")
        })?,
    };

    // If the session is bound to that transaction, deal with its open local transaction first.
    let own = bound == Some(xid);
    if own && session.binding().is_bound() && commit {
        finish_unwritten(session)?;
    } else if own && session.binding().is_bound() && session.has_written() {
        // The open local transaction goes first: its row locks would block phase two.
        session.discard_writes().await.map_err(ControlError::End)?;
    }

    // Ask the coordinator. The session waits for no row lock meanwhile, so `set_paused` lets the deadlock monitor ignore it.
    let by = qualified_account(session).await?;
    let binding = session.binding();
    let coordinator = &binding.resource().coordinator;
    binding.set_paused(true);
    let outcome = match commit {
        true => coordinator.commit_as(&by, xid).await,
        false => coordinator.rollback_as(&by, xid, "asked by the application", ROLLBACK_WAIT).await,
    };
    binding.set_paused(false);
    // The session stays bound only if the transaction may still be undecided.
    if own && !matches!(outcome, Err(CallError::Unavailable(_) | CallError::Refused(Refusal::NotCreator))) {
        binding.unbind();
    }
    Ok(outcome.map_err(|error| ClientError::call(xid, &error))?)
}

/// The session's account with its database. Accounts of two databases differ even if their names are equal.
async fn qualified_account<S: ControlSession>(session: &mut S) -> Result<String, ControlError<S::End>> {
    let account = session.account().await.map_err(ControlError::End)?;
    Ok(format!("{account} on {}", session.binding().resource().backend.name()))
}

fn parse_xid(text: Option<&str>) -> Result<Xid, ClientError> {
    text.unwrap_or_default().parse::<Xid>().map_err(|error| ClientError::misuse(error.to_string()))
}

/// The third argument of `atone_create` and `atone_begin`.
#[derive(Debug, Default, PartialEq, Eq)]
struct BeginOptions<'a> {
    strict: Option<bool>,
    owner: Option<&'a str>,
}

impl<'a> BeginOptions<'a> {
    fn parse(text: &'a str) -> Result<Self, ClientError> {
        let mut options = Self::default();
        for option in text.split(',').map(str::trim).filter(|option| !option.is_empty()) {
            match option.split_once('=') {
                None if option.eq_ignore_ascii_case("strict") => options.set_strict("true")?,
                Some((name, value)) if name.trim().eq_ignore_ascii_case("strict") => {
                    options.set_strict(value.trim())?
                }
                Some((name, id)) if name.trim().eq_ignore_ascii_case("owner") && options.owner.is_none() => {
                    options.owner = Some(check_id(id.trim()).map_err(ClientError::misuse)?);
                }
                _ => return Err(ClientError::misuse(WRONG_OPTIONS)),
            }
        }
        Ok(options)
    }

    fn set_strict(&mut self, value: &str) -> Result<(), ClientError> {
        let strict = value.to_ascii_lowercase().parse().map_err(|_| ClientError::misuse(WRONG_OPTIONS))?;
        if self.strict.is_some_and(|earlier| earlier != strict) {
            return Err(ClientError::misuse(WRONG_OPTIONS));
        }
        self.strict = Some(strict);
        Ok(())
    }
}

fn parse_timeout(milliseconds: Option<&str>) -> Result<Duration, ClientError> {
    let Some(text) = milliseconds else { return Ok(DEFAULT_TIMEOUT) };
    let timeout = text.parse().map(Duration::from_millis).ok();
    let timeout = timeout.filter(|timeout| !timeout.is_zero() && *timeout <= MAX_TIMEOUT);
    timeout.ok_or_else(|| ClientError::misuse("the timeout must be 1 to 600000 milliseconds"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_a_list_in_which_nothing_is_ignored() {
        assert_eq!(BeginOptions::parse(" "), Ok(BeginOptions::default()));
        assert_eq!(
            BeginOptions::parse("Owner = 7@web:aB, STRICT"),
            Ok(BeginOptions { strict: Some(true), owner: Some("7@web:aB") })
        );
        assert_eq!(BeginOptions::parse("strict = False").unwrap().strict, Some(false));
        assert_eq!(BeginOptions::parse("strict,strict=true").unwrap().strict, Some(true));
        for text in [
            "fast",
            "owner",
            "owner=",
            "owner=gateway of x",
            "owner=a,owner=b",
            "strict=no",
            "strict,strict=false",
        ] {
            assert_eq!(BeginOptions::parse(text).unwrap_err().kind(), ErrorKind::InvalidState, "{text}");
        }
    }

    #[test]
    fn a_timeout_has_a_default_and_bounds() {
        assert_eq!(parse_timeout(None), Ok(DEFAULT_TIMEOUT));
        assert_eq!(parse_timeout(Some("1")), Ok(Duration::from_millis(1)));
        assert_eq!(parse_timeout(Some("600000")), Ok(MAX_TIMEOUT));
        for text in ["0", "600001", "-1", "1.5", ""] {
            assert_eq!(parse_timeout(Some(text)).unwrap_err().kind(), ErrorKind::InvalidState, "{text}");
        }
    }
}
