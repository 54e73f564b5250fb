//! Response bodies. Times are RFC 3339 in UTC with milliseconds.
//!
//! During a rolling upgrade, the CLI and the nodes read the replies of another release. So unknown fields are ignored, states are
//! strings, and missing fields have defaults. `Dependency` and `Origin` are exceptions, in which only the `Option` fields may be
//! missing. `Origin` is flattened into `Branch`, where the absence of its fields must give `None`.
//!
//! A *resolution* is an operator's choice of how to finish a branch that cannot finish by itself, such as one whose undo has met
//! a dirty write. A *TCC* branch (try, confirm, cancel) and a *saga* step have no undo record. The coordinator calls a service
//! for them, which is their *target*. A *message* is stored with a local transaction in a table of its database, the *outbox*,
//! and is delivered to a target after the commit.
//!
//! A *resource* is a database, under its configured name. A *tenant* is a group of proxies or databases that sees only its own
//! transactions. Apache *Seata* is another system for global transactions, whose clients the coordinator can serve.
//!
//! The `///` comments here become the descriptions in the API's schema. The `//` comments do not.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;

/// Reads null as `Some(None)`, so that it differs from an absent field.
fn present<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(field).map(Some)
}

/// A transaction, or only its outcome if no more is retained.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Retained {
    Details(Box<TransactionDetails>),
    Outcome(Outcome),
}

/// A failed request.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Error {
    pub error: String,
    /// With 409, the status of the transaction.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub status: Option<Option<String>>,
    /// Nothing was attempted, so another node may be tried.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub untried: Option<bool>,
}

/// A new global transaction.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Begun {
    pub xid: String,
    pub status: String,
    pub name: String,
    pub timeout_ms: u64,
}

/// The status of a transaction after a request.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Outcome {
    pub xid: String,
    /// `active`, `committed`, `rolling_back`, `blocked` or `rolled_back`.
    pub status: String,
    /// Present for a saga and for a blocked rollback.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub reason: Option<Option<String>>,
}

/// The fields that a transaction's summary and details share.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Transaction {
    pub xid: String,
    pub name: String,
    /// `active`, `committed`, `rolling_back`, `blocked` or `rolled_back`.
    pub status: String,
    /// Why it is blocked, or else why it is rolled back.
    pub reason: String,
    pub age_ms: u64,
    pub duration_ms: u64,
    // The database accounts of its sessions, as far as they are known.
    pub accounts: Vec<String>,
    pub begun_at: String,
    pub deadline_at: String,
    pub tenant: String,
}

/// A transaction with the numbers of its branches and locks.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TransactionSummary {
    #[serde(flatten)]
    pub transaction: Transaction,
    pub branches: usize,
    pub locks: usize,
}

/// Transactions, newest first.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Transactions {
    pub transactions: Vec<TransactionSummary>,
}

/// A transaction with its branches, locks and history.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TransactionDetails {
    #[serde(flatten)]
    pub transaction: Transaction,
    pub branches: Vec<Branch>,
    /// Its first locks, up to the request's `limit`.
    pub locks: Vec<Lock>,
    /// The number of all its locks.
    pub lock_count: usize,
    pub timeline: Vec<Event>,
    pub waits: Vec<PastWait>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub begun_by: Option<Origin>,
    // The id of the process that has begun the transaction and will decide it. If that process is gone, the coordinator rolls the
    // transaction back before its timeout.
    /// The process with which it ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Present while it is active.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_branches: Option<Vec<OpenBranch>>,
    /// The transactions whose undecided rows it has read. Present if it is active and has any, or if one has failed it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dependencies: Vec<Dependency>,
}

/// A read that has met an undecided row. The reader's commit waits for the writer's decision.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Dependency {
    /// The xid of the transaction that has changed the row. Missing if the read could not be checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer: Option<String>,
    /// `active`, `committed`, `rolling_back`, `rolled_back` or `unknown`.
    pub writer_status: String,
    pub resource: String,
    /// The read, without its literals.
    pub statement: String,
}

/// A registered branch. The fields of its session are present if they are known.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Branch {
    pub branch: String,
    // `at` is an ordinary branch with an undo record. `messages` stands for the transaction's rows in an outbox. A client of
    // Seata finishes the `seata_` kinds.
    /// `at`, `xa`, `tcc`, `saga`, `messages`, `seata_at`, `seata_tcc` or `seata_xa`.
    pub kind: String,
    pub resource: String,
    // The branch's order in its transaction. Branches are undone newest first.
    pub sequence: u64,
    // The last two statuses follow a resolution. `restoring`: the before images are to be written over the current rows.
    // `keeping`: the current rows are to stay.
    /// `registered`, `failed`, `done`, `blocked`, `restoring` or `keeping`.
    pub status: String,
    pub reason: String,
    // The number of lock keys that it has registered.
    pub keys: u64,
    pub registered_at: String,
    // The time of the branch's first write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at: Option<String>,
    // The random id of the branch's database, which only its replicas and restored backups share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lineage: Option<String>,
    #[serde(flatten)]
    pub origin: Option<Origin>,
    // For a TCC branch: the path below its target that is called after a commit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub confirm: Option<String>,
    // For a TCC branch: the path that is called after a rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cancel: Option<String>,
    // For a saga step: the path that runs it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<String>,
    // For a saga step: the path that reverses it. It is empty if the step has no compensation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compensate: Option<String>,
    // For a saga step: whether its action has succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acted: Option<bool>,
    /// The last call to the target of a TCC branch or a saga step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operation: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempts: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
}

/// A local transaction that has written under an xid and is still open.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct OpenBranch {
    pub resource: String,
    pub connection: u64,
    pub proxy: String,
    // That is so once a commit has been requested, because the application may then count on these writes.
    /// Its rollback would fail the global transaction.
    pub awaited: bool,
}

/// The session that ran a local transaction.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct Origin {
    pub account: String,
    pub client: String,
    pub proxy: String,
    /// The database's id of the connection.
    pub connection: Option<u64>,
    pub statements: Vec<String>,
    pub statement_count: u64,
    // The W3C trace context of the application's request.
    pub traceparent: Option<String>,
}

/// An entry of a transaction's timeline.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Event {
    pub at: String,
    pub event: String,
    pub detail: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub branch: Option<String>,
}

/// A finished lock wait.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PastWait {
    pub resource: String,
    pub table: String,
    pub key: String,
    pub at: String,
    pub waited_ms: u64,
}

/// The rows of a branch, compared with its images.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BranchRows {
    pub xid: String,
    pub branch: String,
    pub resource: String,
    pub status: String,
    pub reason: String,
    // `guard` is a row in place of the record, which has kept the branch from committing.
    /// The state of the undo record: `normal`, `guard`, `undone` or `none`.
    pub record: String,
    /// The number of dirty rows.
    pub in_the_way: u64,
    /// The number of rows that match the after image.
    pub as_left: u64,
    /// The number of rows that match the before image.
    pub as_before: u64,
    /// The number of rows that cannot be compared.
    pub unknown: u64,
    /// Why rows cannot be compared.
    pub trouble: String,
    pub rows: Vec<Row>,
    /// The number of rows left out.
    pub more: u64,
}

/// A row that a branch wrote.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Row {
    pub table: String,
    pub key: String,
    // The first three are dirty writes. `as_left` matches the after image, and `as_before` the before image.
    /// `changed`, `deleted`, `inserted`, `as_left`, `as_before` or `unknown`.
    pub state: String,
    /// In the preview and the record of a resolution: whether the row exists after it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remains: Option<bool>,
    pub columns: Vec<Column>,
}

/// A column's values. A value is null for NULL, and absent if that row does not exist.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Column {
    pub column: String,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub before: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub after: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub current: Option<Option<String>>,
    /// The value after a resolution, in its preview and its record.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub becomes: Option<Option<String>>,
    /// The current value differs from the after image.
    pub differs: bool,
}

/// The result of resolving a branch.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Resolved {
    pub xid: String,
    pub branch: String,
    // The operator's choice. `retry` tries the normal undo again, and `restore` writes the before images over dirty rows.
    // `keep-current` leaves all rows as they are, and `gone` gives up a branch whose database is lost for good.
    pub how: String,
    // The status of the transaction.
    pub status: String,
    pub branch_status: String,
}

/// A new TCC branch.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TccBranch {
    pub xid: String,
    pub branch: String,
    // The *try* is the application's own first call to the service. The service passes this token to `atone_barrier()`, which
    // tells it to skip a duplicate, or a try that arrives after its cancel.
    /// The barrier token for its try.
    pub barrier: String,
}

/// Undelivered messages, oldest first.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Messages {
    pub messages: Vec<Message>,
    /// The outboxes that could not be read.
    pub missing: Vec<String>,
}

/// A message in an outbox.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Message {
    pub id: String,
    pub resource: String,
    // `None` if it was published outside a global transaction.
    pub xid: Option<String>,
    pub target: String,
    // Messages with the same target and key are delivered in order. An empty key asks for no order.
    pub key: String,
    // `waiting` for its transaction's decision, `delayed` until a later time, `ready` for delivery, or `gave_up`, after which
    // only an operator's retry delivers it.
    pub state: String,
    pub attempts: u64,
    pub age_ms: u64,
    pub error: String,
}

/// A global lock.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Lock {
    pub resource: String,
    pub table: String,
    // What `key` is a value of: `PRIMARY`, a unique index, or the columns that a foreign key references.
    pub index: String,
    pub key: String,
    /// `shared` or `exclusive`.
    pub mode: String,
}

/// A global lock with its holder and waiters.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HeldLock {
    #[serde(flatten)]
    pub lock: Lock,
    pub xid: String,
    pub branch: String,
    pub since: String,
    pub waiting: usize,
    pub waiters: Vec<Waiter>,
}

/// Held global locks.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Locks {
    pub locks: Vec<HeldLock>,
}

/// A transaction or connection that waits or blocks.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Actor {
    pub xid: Option<String>,
    pub connection: Option<u64>,
}

/// Who waits, and for how long.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Waiter {
    #[serde(flatten)]
    pub actor: Actor,
    pub waited_ms: u64,
    // `lock`: a branch needs a global lock. `check`: a local write or a locking read needs the key to be free. `read`: a read
    // needs the holder's decision. `commit`: a commit needs the decision of a transaction whose row it has read. `row_lock`: a
    // statement waits inside its database.
    /// `lock`, `check`, `read`, `commit` or `row_lock`.
    pub kind: String,
}

/// A current wait. For a row lock inside a database, the table, index and key are null.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Wait {
    #[serde(flatten)]
    pub waiter: Waiter,
    pub resource: String,
    pub table: Option<String>,
    pub index: Option<String>,
    pub key: Option<String>,
    pub blocked_by: Vec<Actor>,
}

/// Current waits, longest first, and their transactions by xid.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Waits {
    pub waits: Vec<Wait>,
    pub transactions: BTreeMap<String, TransactionSummary>,
    pub undos: Vec<WaitingUndo>,
}

/// An undo that will be tried again. Its transaction keeps its global locks meanwhile.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WaitingUndo {
    pub xid: String,
    pub branch: String,
    /// It names the connections that hold the undo's rows.
    pub reason: String,
}

/// A client session of a proxy.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Session {
    #[serde(flatten)]
    pub origin: Origin,
    pub resource: String,
    pub xid: Option<String>,
    /// `active`, `waiting`, `idle` or `idle in transaction`.
    pub state: String,
    /// The running statement without its literals. Null if the session is idle, or if the proxy only relays the statement.
    pub statement: Option<String>,
    pub connected_ms: u64,
    pub wait: Option<Wait>,
}

/// The sessions of all proxies.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Sessions {
    pub sessions: Vec<Session>,
    /// The proxies that did not reply.
    pub missing_proxies: Vec<String>,
}

/// A session that was disconnected.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Killed {
    pub status: String,
    pub session: Session,
}

/// The current load.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Overview {
    pub now: Current,
    /// One entry a second.
    pub history: Vec<Interval>,
    pub blocked: Vec<TransactionSummary>,
    pub oldest: Vec<TransactionSummary>,
    pub hot_rows: Vec<HotRow>,
    pub delivery_problems: Vec<DeliveryProblem>,
    pub problems: Vec<Problem>,
}

/// Something that needs an operator's attention.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Problem {
    // A *verdict* is a `HealthVerdict`. `two_writers` means that both Seata's client and a proxy write one `table`.
    /// `lost_commits`, `two_writers`, `stalled`, `unhealthy_proxy`, `clock_skew`, `audit_log` or `nacos`. A verdict also has
    /// `no_leader`, `unserved`, `no_database`, `settings_differ`, `missing_node`, `blocked`, `refused_server` and `delivery`.
    pub kind: String,
    /// Why a proxy is unhealthy: `silent`, `slow` or `no database`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The name of that proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// The table that both Seata's client and a proxy write, as `schema.table`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    pub resource: Option<String>,
    pub xid: Option<String>,
    /// What is wrong, and what to do.
    pub message: String,
}

/// Calls or messages that do not reach their target.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeliveryProblem {
    /// `failing_calls`, `backlog` or `gave_up`.
    pub kind: String,
    pub target: String,
    /// For messages: their database.
    pub resource: Option<String>,
    pub count: u64,
    /// The age of the oldest.
    pub age_ms: u64,
    /// For calls: the oldest transaction.
    pub xid: Option<String>,
    /// For calls: its last error.
    pub error: Option<String>,
}

/// The rates in an interval, and the counts at its end.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Interval {
    pub at: String,
    pub commits_per_s: f64,
    pub rollbacks_per_s: f64,
    pub timeouts_per_s: f64,
    pub branches_per_s: f64,
    pub waits_per_s: f64,
    pub active: usize,
    pub locks: usize,
    pub waiters: usize,
}

/// The rates of the last seconds, and the current counts.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Current {
    #[serde(flatten)]
    pub interval: Interval,
    pub blocked: usize,
    pub proxies: usize,
}

/// A key that was recently waited for.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HotRow {
    pub resource: String,
    pub table: String,
    pub index: String,
    pub key: String,
    pub waits: u64,
    pub waited_ms: u64,
}

/// The audit events of all nodes, newest first.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AuditLog {
    pub node_id: Option<u64>,
    pub audit: Vec<AuditEntry>,
    pub missing_nodes: Vec<MissingNode>,
}

/// A recorded action.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AuditEntry {
    pub id: String,
    pub at: String,
    pub action: String,
    pub xid: String,
    pub branch: String,
    pub who: String,
    pub why: String,
    // The network address of the client that has requested the action.
    pub peer: String,
    /// Null if the action has not ended, or the coordinator stopped during it.
    pub outcome: Option<String>,
    pub ended_at: Option<String>,
    pub node: Option<u64>,
}

/// A node that did not reply.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MissingNode {
    pub node: u64,
    pub error: String,
}

/// The members that a node knows.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Cluster {
    pub cluster: String,
    pub node_id: u64,
    pub leader: Option<u64>,
    pub nodes: Vec<Node>,
}

/// A member of the cluster.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Node {
    pub node: u64,
    pub address: String,
    pub http: Option<String>,
    /// `voter` or `learner`.
    pub role: String,
    pub leads: bool,
    /// `up`, `catching up`, `unreachable` or `lost its data`.
    pub state: String,
    // The index of the last Raft log entry that the node has applied.
    pub applied: Option<u64>,
    // By how many log entries it trails the node that has applied the most.
    pub behind: Option<u64>,
    // Its software version.
    pub release: Option<String>,
}

/// A new cluster and its number of nodes.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClusterCreated {
    pub cluster: Option<String>,
    pub nodes: usize,
}

/// A new member.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeAdded {
    pub node: u64,
    pub address: String,
    /// The member that had this address, and was removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced: Option<u64>,
}

/// A former member.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeRemoved {
    pub node: u64,
    pub status: String,
}

/// The new leader.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Leader {
    pub leader: u64,
}

/// A database's new primary.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Primary {
    pub resource: String,
    pub primary: String,
}

/// Readiness. The lists need the role `view`.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Health {
    /// `ready`, `starting`, `catching up`, `no quorum` or `waiting for a cluster`.
    pub status: String,
    /// Why the node is not ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    pub node_id: Option<u64>,
    pub leader: Option<u64>,
    // The number of blocked rollbacks.
    pub blocked: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked_rollbacks: Option<Vec<BlockedRollback>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused_servers: Option<Vec<RefusedServer>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delivery_problems: Option<Vec<DeliveryProblem>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problems: Option<Vec<Problem>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxies: Option<Vec<Proxy>>,
    /// Why the proxies cannot be listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxies_unknown: Option<String>,
}

/// Whether the whole deployment works.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HealthVerdict {
    /// `healthy`, `degraded` if something needs an operator, `down` if global transactions fail for a whole database, or `unknown` if
    /// the leader cannot be asked.
    pub verdict: String,
    /// Worst first. Empty only if it is healthy.
    pub reasons: Vec<Problem>,
}

/// A rollback that needs an operator.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BlockedRollback {
    pub xid: String,
    pub name: String,
    pub reason: String,
}

/// A server that a proxy reaches, but that may not act for the primary.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RefusedServer {
    pub resource: String,
    pub proxy: String,
    // The address at which the proxy connects to the database.
    pub address: String,
    // The identity of the server that the proxy finds at that address.
    pub server: String,
    // The identity of the server that the coordinator accepts as the database's primary.
    pub primary: String,
    pub reason: String,
}

/// A connected proxy.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Proxy {
    pub name: String,
    pub resources: Vec<String>,
    pub tenant: String,
    // The version of the protocol between it and the coordinator.
    pub protocol: u32,
    // The number of its outstanding phase-two tasks.
    pub tasks: usize,
}

/// The Seata clients of all nodes.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SeataClients {
    pub clients: Vec<SeataClient>,
    /// Why some nodes are left out.
    pub missing: Vec<String>,
}

/// One connection of a Seata client.
// Nodes exchange it with postcard, so a new field needs a new peer request.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SeataClient {
    pub application: String,
    pub address: String,
    pub node: u64,
    /// `tm` (transaction manager) or `rm` (resource manager).
    pub role: String,
    pub version: String,
    // The transaction service group, which the client has named when it connected.
    pub group: String,
    pub resources: Vec<String>,
}

/// Liveness.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Alive {
    pub status: String,
}

/// The client's token name and role.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Whoami {
    pub name: Option<String>,
    pub role: Option<String>,
}
