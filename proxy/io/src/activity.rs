//! What each client session is doing, for operators: `atone sessions` and the details of branches.
//!
//! Each session has an `Activity`, and the proxy's `Registry` lists them all. An `Origin` describes a session to the coordinator:
//! its account, client address and connection id, and the trace and statements of its current local transaction.
//!
//! The *trace* is the application's OpenTelemetry trace, which a `traceparent` in W3C's format names. A *resource* is a database,
//! by its configured name.

use atone_protocol::{
    BranchId, WhenWoken, Xid,
    activity::{
        Details, MAX_SESSIONS, MAX_STATEMENTS, MAX_TEXT, Origin, SessionInfo, SessionRequest, TraceParent,
        truncate,
    },
};
use atone_sql::{
    redact::redact,
    token::{LexError, Token},
};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

/// A statement as operators see it: without its literals and comments.
pub fn shown_statement(sql: &[u8], tokens: impl Iterator<Item = Result<Token, LexError>>) -> String {
    truncate(redact(sql, tokens, MAX_TEXT))
}

/// A statement's plan. Its text is built only if an operator asks for it.
pub trait RunningStatement: Send + Sync {
    /// The statement without its literals and comments.
    fn text_for_operators(&self) -> String;
}

/// Whether a session runs a statement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Phase {
    Active,
    #[default]
    Idle,
    IdleInTransaction,
}

impl Phase {
    /// The phase of a session that waits for its client.
    pub fn idle(in_transaction: bool) -> Self {
        if in_transaction { Self::IdleInTransaction } else { Self::Idle }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Idle => "idle",
            Self::IdleInTransaction => "idle in transaction",
        }
    }
}

/// One session. Only its own task writes it.
pub struct Activity {
    resource: String,
    connected: Instant,
    killed: CancellationToken,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    origin: Origin,
    xid: Option<Xid>,
    phase: Phase,
    running: Option<Arc<dyn RunningStatement>>,
    /// When its local transaction first wrote or locked in a global one.
    started: Option<Instant>,
    /// When it last left `Phase::Idle`. It is `None` while the session is idle.
    busy_since: Option<Instant>,
    /// Its last statement was `atone_own`, by which a process announces itself as the *owner* that will decide its transactions.
    has_announced: bool,
}

impl State {
    fn end_local_transaction(&mut self) {
        self.origin.statements.clear();
        self.origin.traceparent.clear();
        self.origin.statement_count = 0;
        self.started = None;
    }
}

impl Activity {
    pub fn new(resource: &str, connection: u64) -> Arc<Self> {
        let state =
            Mutex::new(State { origin: Origin { connection, ..Origin::default() }, ..State::default() });
        Arc::new(Self {
            resource: resource.to_owned(),
            connected: Instant::now(),
            killed: CancellationToken::new(),
            state,
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the account from a user name. In MySQL's packets, a NUL and further fields follow the name, and are ignored.
    pub fn set_account(&self, user: &[u8]) {
        let name = user.split(|byte| *byte == 0).next().unwrap_or_default();
        self.state().origin.account = truncate(String::from_utf8_lossy(name).into_owned());
    }

    pub fn account(&self) -> String {
        self.state().origin.account.clone()
    }

    /// Records that the running statement is `atone_own`. See `Registry::announcing`.
    pub fn note_announcement(&self) {
        self.state().has_announced = true;
    }

    /// Records what the session does next, and in which global transaction.
    pub fn set_phase(&self, phase: Phase, xid: Option<Xid>) {
        let mut state = self.state();
        if state.phase == Phase::Idle && phase != Phase::Idle {
            // A new statement begins, so `atone_own` is no longer the last one.
            state.has_announced = false;
        }
        state.phase = phase;
        state.xid = xid;
        state.busy_since = (phase != Phase::Idle).then(|| state.busy_since.unwrap_or_else(Instant::now));
        if phase != Phase::Active {
            state.running = None;
        }
        if phase == Phase::Idle {
            state.end_local_transaction();
        }
    }

    /// Records the statement that the session runs until its phase changes.
    pub fn set_running(&self, statement: Arc<dyn RunningStatement>) {
        self.state().running = Some(statement);
    }

    /// Whether its local transaction began before this time.
    pub fn is_in_transaction_since(&self, time: Instant) -> bool {
        self.state().busy_since.is_some_and(|since| since < time)
    }

    /// Records the trace of the local transaction, unless it has one or this is not a valid `traceparent`.
    pub fn note_trace(&self, traceparent: &[u8]) {
        let origin = &mut self.state().origin;
        if origin.traceparent.is_empty() {
            let parsed = std::str::from_utf8(traceparent).ok().and_then(TraceParent::parse);
            origin.traceparent = parsed.map(|parent| parent.to_string()).unwrap_or_default();
        }
    }

    /// The trace of the local transaction, or an empty text.
    pub fn traceparent(&self) -> String {
        self.state().origin.traceparent.clone()
    }

    /// Records a write or a locking read in a global transaction, as [`shown_statement`] gives it. Without a text it is only
    /// counted.
    pub fn note_statement(&self, xid: Xid, shown: Option<&str>) {
        let mut state = self.state();
        state.xid = Some(xid);
        state.started.get_or_insert_with(Instant::now);
        state.origin.statement_count += 1;
        let statements = &mut state.origin.statements;
        if let Some(shown) = shown
            && statements.len() < MAX_STATEMENTS
            && !statements.iter().any(|known| known == shown)
        {
            statements.push(shown.to_owned());
        }
    }

    /// Describes the session as the one that began a transaction.
    pub fn describe_begin(&self, xid: Xid) -> Details {
        let origin = Origin { statements: Vec::new(), statement_count: 0, ..self.state().origin.clone() };
        Details { xid, branch: None, origin, elapsed: Default::default() }
    }

    /// Describes the branch whose local transaction has just ended.
    pub fn describe_branch(&self, xid: Xid, branch: BranchId) -> Details {
        let mut state = self.state();
        let statements = std::mem::take(&mut state.origin.statements);
        let elapsed = state.started.map(|at| at.elapsed());
        let origin = Origin { statements, ..state.origin.clone() };
        state.end_local_transaction();
        Details { xid, branch: Some(branch), origin, elapsed: elapsed.unwrap_or_default() }
    }

    /// Runs the session. Returns `None` if an operator has killed it, which drops its future. Like a crash of the proxy, that is
    /// safe at any point. The exception is a statement that commits by itself, such as DDL, which may go on running on the
    /// server. It has a *fence*, a global lock on its whole tables, which the caller must keep until the server has ended the
    /// statement.
    pub async fn until_killed<F: Future>(&self, session: Pin<Box<F>>) -> Option<F::Output> {
        tokio::select! {
            biased;
            // `WhenWoken` saves polling the token each time that the session wakes.
            () = WhenWoken::new(self.killed.cancelled()) => None,
            end = session => Some(end),
        }
    }

    /// Whether the session has a statement or a transaction in progress.
    pub fn phase(&self) -> Phase {
        self.state().phase
    }

    fn info(&self) -> SessionInfo {
        let state = self.state();
        SessionInfo {
            resource: self.resource.clone(),
            origin: state.origin.clone(),
            xid: state.xid,
            state: state.phase.as_str().to_owned(),
            statement: state.running.as_ref().map(|running| running.text_for_operators()).unwrap_or_default(),
            connected: self.connected.elapsed(),
        }
    }
}

/// The sessions of the whole proxy.
#[derive(Default)]
pub struct Registry(Mutex<Listed>);

#[derive(Default)]
struct Listed {
    next: u64,
    sessions: BTreeMap<u64, Arc<Activity>>,
}

/// Keeps a session in the registry until this value is dropped. The number is the session's key there.
pub struct Listing<'a>(&'a Registry, u64);

impl Drop for Listing<'_> {
    fn drop(&mut self) {
        self.0.listed().sessions.remove(&self.1);
    }
}

impl Registry {
    fn listed(&self) -> MutexGuard<'_, Listed> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of sessions whose last statement was `atone_own`. Such a connection only shows that its process lives, and
    /// never leaves by itself, so a shutdown does not wait for it.
    pub fn announcing(&self) -> u64 {
        self.listed().sessions.values().filter(|session| session.state().has_announced).count() as u64
    }

    /// Lists a session, and records the address of its client.
    pub fn add(&self, activity: Arc<Activity>, client: SocketAddr) -> Listing<'_> {
        activity.state().origin.client =
            SocketAddr::new(client.ip().to_canonical(), client.port()).to_string();
        let mut listed = self.listed();
        listed.next += 1;
        let number = listed.next;
        listed.sessions.insert(number, activity);
        Listing(self, number)
    }

    /// Answers a coordinator's request to list the sessions, or to kill one and describe it. The coordinator may belong to a
    /// single *tenant*, a group of databases that sees only its own transactions. The reply therefore has only the sessions of
    /// the databases that this coordinator `serves`.
    pub fn answer(&self, request: &SessionRequest, serves: impl Fn(&str) -> bool) -> Vec<SessionInfo> {
        let mut sessions: Vec<_> = self.listed().sessions.values().cloned().collect();
        sessions.retain(|session| serves(&session.resource));
        if let Some((resource, connection)) = &request.kill {
            let named = |one: &&Arc<Activity>| {
                one.resource == *resource && one.state().origin.connection == *connection
            };
            // If several sessions have this connection id, the newest one is killed.
            let Some(victim) = sessions.iter().rfind(named) else { return Vec::new() };
            let info = victim.info();
            victim.killed.cancel();
            return vec![info];
        }
        // If there are too many, the idle ones are left out.
        sessions.sort_by_cached_key(|session| session.phase() == Phase::Idle);
        sessions.iter().take(MAX_SESSIONS).map(|session| session.info()).collect()
    }
}
