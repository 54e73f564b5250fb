//! What the table names in a session's writes resolve to. Only a *plain* table's rows can be captured with RETURNING.
//!
//! A table is plain if the client may read it, and it has no rules and no policies that apply. The proxy knows three things of a
//! name, from the most certain to the least:
//! - A *resolution* is the server's recent answer to this session.
//! - A *prediction* is another session's resolution. A query that precedes the write confirms it.
//! - A *guess* is never confirmed. It serves where a wrong table does no harm, as for reservations.
//!
//! A *lookup* is a query in the client's session that resolves a name. A prediction saves that round trip. `results::prediction`
//! has another kind of prediction, which takes the table from the session's own last write (`written`), and confirms it after the
//! write.
//!
//! The *context* is what decides the meaning of a name: mainly the session's role and `search_path`. Sessions with equal contexts share
//! their resolutions (`super::name_cache`). A lookup also reports whether `atone.lock_wait` is set, since a write that skips the lookup
//! must still know whether to read that setting.

use super::{
    name_cache::{NameCache, NameContext, Resolution},
    name_changes::{Parameters, changes_in, unknown_changes},
    versions::Versions,
};
use crate::{
    catalog::backend_of,
    link::{Link, Rewind},
    statement::{Execution, Statement},
};
use atone_proxy_branch::resource::Resource;
use atone_proxy_io::wire::{postgres::startup::Startup, text::mentions};
use atone_sql::postgres::SideEffects;
use atone_sql::postgres::{Class, Counted};
use quick_cache::unsync::Cache;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// How long a session trusts a resolution.
const FRESH: Duration = Duration::from_secs(5);

/// The most names that a session caches.
const NAMES: usize = 1000;
/// After a misprediction, a session does this many real lookups.
const LOOKUPS_AFTER_MISS: u8 = 8;

/// How long "not a plain table" is cached. A stale entry is harmless, because the server's row counters reveal the writes.
const NON_PLAIN_TTL: Duration = Duration::from_secs(600);

/// How long a name without a table gets no reservations.
const NO_TABLE_TTL: Duration = Duration::from_secs(5);

/// SQL condition: the client may read the table's rows through RETURNING, and no rule intervenes. The rows come in the binary format,
/// which a type with `typsend = 0` lacks.
macro_rules! readable {
    () => {
        "c.relkind IN ('r', 'p') AND c.relpersistence <> 't' AND NOT c.relhasrules \
         AND pg_catalog.has_table_privilege(c.oid, 'SELECT') \
         AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_type t ON t.oid = a.atttypid \
         WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND t.typsend = 0)"
    };
}
pub(crate) use readable;

/// SQL condition: the table is [`readable`], and no policy applies to the client.
macro_rules! plain {
    () => {
        concat!($crate::transaction::readable!(), " AND NOT pg_catalog.row_security_active(c.oid)")
    };
}
pub(crate) use plain;

/// What a name resolves to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// A plain table, with its OID.
    Plain(u32),
    /// A table that would be plain if no policies applied to the session.
    WithPolicies(u32),
    /// A table or view with rules.
    WithRules,
    /// Any other relation, such as a temporary table or one that the client may not read, or no relation at all.
    Other,
}

/// What a name probably means.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NameGuess {
    /// The table with this OID.
    Table(u32),
    /// A recent lookup has found no table. The name may be that of a view or of a `WITH` query.
    NoTable,
    /// Nothing is cached.
    Unknown,
}

impl NameGuess {
    pub(crate) fn oid(self) -> Option<u32> {
        match self {
            Self::Table(oid) => Some(oid),
            Self::NoTable | Self::Unknown => None,
        }
    }
}

/// What another session's resolution says of a name.
pub(crate) enum PredictedTable {
    /// The plain table with this OID. The server must confirm that before the write runs.
    Plain(u32),
    /// The name has lately meant no plain table.
    NotPlain,
}

/// One of a session's own resolutions.
struct KnownName {
    target: Target,
    resolved_at: Instant,
}

/// A queued write whose table is only predicted.
pub(crate) struct Prediction {
    pub execution: Execution,
    /// How to take the write back so that it can run again: to a savepoint, or by a rollback of its implicit transaction.
    pub rewind: Rewind,
    /// The query that confirms it has failed, so the write has not run.
    pub is_wrong: bool,
}

/// One session's resolved names.
///
/// It has two caches of its own, `known` and `written`. Both are cleared twice when a statement may change the meaning of names,
/// because the change may end with its transaction:
///
/// 1. At `SET LOCAL search_path = other`, `forget` or `expire` clears them, and sets `known_expires` and `written_expires`.
/// 2. At the end of the transaction, `reverted` finds those flags, and clears the names that were resolved in between.
///
/// The last three flags follow the session's DDL. When its transaction has `ended`, the proxy's catalog is stale, and the other
/// proxies must be told.
pub(crate) struct Targets {
    /// Shared with the other sessions of the database.
    shared: Arc<NameCache>,
    /// The session's role, `search_path` and related settings, as far as the proxy has followed them. They give the key for the
    /// shared cache.
    context: NameContext,
    /// A statement that was prepared in SQL may change the context.
    has_prepared_change: bool,
    /// The session's own resolutions.
    known: Cache<String, KnownName>,
    /// The table that each name meant when the session last wrote or locked it in a global transaction.
    pub written: Cache<String, u32>,
    /// The names in `written` may hold only until the transaction ends.
    written_expires: bool,
    /// The schema versions, which are digests of definitions, that the session has read for its tables.
    pub versions: Versions,
    /// The session's schemas, once they have been queried.
    pub search_path: Option<SearchPath>,
    /// The session has set `atone.lock_wait` at some time.
    sets_lock_wait: bool,
    /// Name resolution was changed, perhaps only until the transaction ends.
    known_expires: bool,
    /// The queued write whose predicted table is not confirmed yet.
    prediction: Option<Prediction>,
    /// Real lookups still due after a misprediction.
    forced_lookups: u8,
    /// The open local transaction may have run DDL.
    has_ddl: bool,
    /// A local transaction with DDL has ended, and the proxy has not read the catalog's *side effects* since. Those list the
    /// views and routines that do more than a statement's text shows.
    stale_catalog: bool,
    /// Its DDL may have given a name another meaning for other sessions, and the proxies have not been told.
    has_unannounced_ddl: bool,
}

/// The schemas in which the server has last said that it looks for the session's names.
pub(crate) struct SearchPath {
    /// The [`Targets::name_context`] and the catalog's snapshot for which that holds.
    pub context: u64,
    pub catalog: std::sync::Weak<SideEffects>,
    pub schemas: Arc<[String]>,
}

impl Targets {
    pub(crate) fn new(startup: &Startup, shared: Arc<NameCache>) -> Self {
        Self {
            shared,
            search_path: None,
            context: NameContext::from(startup),
            has_prepared_change: false,
            known: Cache::new(NAMES),
            written: Cache::new(NAMES),
            written_expires: false,
            versions: Versions::default(),
            sets_lock_wait: false,
            known_expires: false,
            prediction: None,
            forced_lookups: 0,
            has_ddl: false,
            stale_catalog: false,
            has_unannounced_ddl: false,
        }
    }

    /// Whether the name is a plain table. `None` if the session has no fresh resolution of it.
    pub(crate) fn is_plain(&self, name: &str) -> Option<bool> {
        let known = self.known.get(name)?;
        if known.resolved_at.elapsed() >= FRESH {
            return None;
        }
        Some(matches!(known.target, Target::Plain(_)))
    }

    /// The OID to which the name was last resolved, if that is a table that is plain apart from any policies.
    pub(crate) fn oid_of(&self, name: &str) -> Option<u32> {
        match self.known.get(name)?.target {
            Target::Plain(oid) | Target::WithPolicies(oid) => Some(oid),
            Target::WithRules | Target::Other => None,
        }
    }

    pub(crate) fn has_rules(&self, name: &str) -> bool {
        self.known.get(name).is_some_and(|known| known.target == Target::WithRules)
    }

    /// What a name probably means, by the session's own caches or else by the shared one.
    pub(crate) fn guess(&self, name: &str) -> NameGuess {
        // `written` is not used after a change of the context. In a pipeline, the result of an earlier write may have added a
        // name to it since.
        let written = if self.written_expires { None } else { self.written.peek(name) };
        if let Some(oid) = written.copied().or(self.oid_of(name)) {
            return NameGuess::Table(oid);
        }
        match self.shared.guesses.get(&self.key(name)) {
            Some((Some(oid), _)) => NameGuess::Table(oid),
            Some((None, guessed_at)) if guessed_at.elapsed() < NO_TABLE_TTL => NameGuess::NoTable,
            Some((None, _)) | None => NameGuess::Unknown,
        }
    }

    /// A number that is equal at two times only if the session resolves names alike at both.
    pub(crate) fn name_context(&self) -> u64 {
        self.context.key()
    }

    pub(crate) fn sets_lock_wait(&self) -> bool {
        self.sets_lock_wait
    }

    /// Whether the open transaction may have changed name resolution.
    pub(crate) fn may_have_changed_names(&self) -> bool {
        self.known_expires
    }

    /// Whether the open transaction may have run DDL, which the service account cannot see yet.
    pub(crate) fn has_ddl(&self) -> bool {
        self.has_ddl
    }

    /// A lookup has found the table whose keys to reserve for this name, or none.
    pub(crate) fn guessed(&self, name: &str, oid: Option<u32>) {
        self.shared.guesses.insert(self.key(name), (oid, Instant::now()));
    }

    /// A lookup has found that the session may read only some columns of this table.
    pub(crate) fn note_column_grants(&self, oid: u32) {
        self.shared.column_grants.insert((self.name_context(), oid), ());
    }

    /// Whether a lookup has found that the session may read only some columns of this table.
    pub(crate) fn has_column_grants(&self, oid: u32) -> bool {
        self.shared.column_grants.get(&(self.name_context(), oid)).is_some()
    }

    /// A real lookup has returned. A `target` of `None` means that there is no such relation.
    pub(crate) fn resolved(&mut self, name: &str, target: Option<Target>, sets_lock_wait: bool) {
        self.learn(name, target.unwrap_or(Target::Other), sets_lock_wait);

        // A missing table, or one with rules, is not cached for other sessions. The shared cache could only say "not plain", for
        // `NON_PLAIN_TTL`. A missing table may be created long before that, and a session must learn of rules by its own lookup,
        // because they change how a write is sent (`has_rules`).
        if matches!(target, None | Some(Target::WithRules)) {
            return;
        }
        let oid = self.oid_of(name);
        self.forced_lookups = self.forced_lookups.saturating_sub(1);
        if oid.is_some() {
            self.guessed(name, oid);
        }
        let plain_oid = oid.filter(|oid| target == Some(Target::Plain(*oid)));
        let resolution = Resolution { oid: plain_oid, sets_lock_wait, resolved_at: Instant::now() };
        self.shared.resolutions.insert(self.resolution_key(name), resolution);
    }

    /// Predicts a write's table from the shared cache. With `None`, the caller uses the session's own resolution or a lookup.
    /// `execution` and `rewind` are kept, to run the write again if the server does not confirm the table.
    pub(crate) fn predict(
        &mut self,
        name: &str,
        execution: &Execution,
        rewind: Rewind,
    ) -> Option<PredictedTable> {
        if self.forced_lookups > 0 || self.is_plain(name).is_some() {
            return None;
        }
        let resolution = self.shared.resolutions.get(&self.resolution_key(name))?;
        let Some(oid) = resolution.oid else {
            // "No plain table" is never confirmed, so it is not stored in `known`. A locking read that relied on it would go
            // unchecked.
            let is_recent = resolution.resolved_at.elapsed() < NON_PLAIN_TTL;
            return if is_recent { Some(PredictedTable::NotPlain) } else { None };
        };
        self.learn(name, Target::Plain(oid), resolution.sets_lock_wait);
        self.prediction = Some(Prediction { execution: execution.clone(), rewind, is_wrong: false });
        Some(PredictedTable::Plain(oid))
    }

    pub(crate) fn prediction(&self) -> Option<&Prediction> {
        self.prediction.as_ref()
    }

    /// One of the proxy's queries has failed before any write. Returns whether a wrong prediction explains that.
    pub(crate) fn confirmation_failed(&mut self) -> bool {
        let Some(prediction) = &mut self.prediction else { return false };
        prediction.is_wrong = true;
        self.forced_lookups = LOOKUPS_AFTER_MISS;
        true
    }

    /// Ends the prediction. After an `error` it may be unconfirmed, so the names are forgotten.
    pub(crate) fn take_prediction(&mut self, error: bool) -> Option<Prediction> {
        let prediction = self.prediction.take()?;
        if error {
            self.known.clear();
        }
        Some(prediction)
    }

    /// A statement in a global transaction has written or locked the table with this OID under this name.
    pub(crate) fn note_written(&mut self, name: &str, oid: u32) {
        if self.written.get(name) != Some(&oid) {
            self.written.insert(name.to_owned(), oid);
        }
    }

    /// A statement that may be DDL has been sent.
    pub(crate) fn note_ddl(&mut self, statement: &Statement) {
        let definition = &statement.plan.definition;
        self.has_ddl |= definition.may_define;
        self.has_unannounced_ddl |= definition.may_define && definition.session_object.is_none();
    }

    /// Updates the context for a statement that has been sent for execution with these parameters. `end_sent` ends the values of
    /// `SET LOCAL`, and `unknown_changes` makes all settings of the context unknown.
    pub(crate) fn statement_sent(
        &mut self,
        resource: &Resource,
        statement: &Statement,
        parameters: &Parameters,
    ) {
        // `chooses_names`: the statement reaches stored code that may change what names mean.
        let chooses_names =
            || statement.plan.effects(&backend_of(resource).side_effects()).reached.chooses_names;
        let changes = match statement.class() {
            Class::Commit { .. } => return self.change_context(NameContext::end_sent),
            Class::Rollback { .. } => {
                self.failed();
                return self.change_context(NameContext::end_sent);
            }
            Class::RollbackTo(_) => return self.failed(),
            // An EXECUTE may run a statement that changes the context, if the session has prepared one. A PREPARE changes
            // nothing itself.
            Class::Counted(Counted::Execute(_)) if self.has_prepared_change => unknown_changes(),
            _ if statement.starts_with(&["PREPARE"]) => {
                self.has_prepared_change |= statement.changes_names() || chooses_names();
                return;
            }
            class if *class != Class::Read && statement.calls() && chooses_names() => unknown_changes(),
            _ if statement.changes_names() => {
                changes_in(&statement.text, statement.plan.standard_strings(), parameters)
            }
            _ => return,
        };
        self.change_context(|context| context.assign(&changes));
    }

    /// A statement has failed, or was rolled back. The server may thus have taken back a change of the context.
    pub(crate) fn failed(&mut self) {
        self.change_context(NameContext::may_have_reverted);
    }

    /// A transaction has ended, but later statements have been sent already. The values of `SET LOCAL` are then unknown.
    pub(crate) fn earlier_transaction_ended(&mut self) {
        self.change_context(NameContext::earlier_transaction_ended);
    }

    /// The server has answered all statements, and no transaction is open.
    pub(crate) fn became_idle(&mut self) {
        self.change_context(NameContext::became_idle);
        self.reverted();
    }

    /// Applies a change to the context, and clears the session's own names if its key has changed.
    fn change_context(&mut self, change: impl FnOnce(&mut NameContext)) {
        let before = self.name_context();
        change(&mut self.context);
        if self.name_context() != before {
            self.expire();
        }
    }

    /// Clears the session's own names after a statement that may change resolution or privileges. Unlike `expire`, it sees the
    /// statement, and so can sometimes keep `written`.
    pub(crate) fn forget(&mut self, statement: &Statement) {
        let text = statement.text.as_bytes();
        self.known.clear();
        self.known_expires = true;

        // Client packages set `atone.xid` in each transaction. That alone changes no name, so `written` then stays.
        let only_sets_xid =
            mentions(text, b"atone.xid") && !mentions(text, b"search_path") && !mentions(text, b"role");
        if !only_sets_xid {
            self.written.clear();
            self.written_expires = true;
        }
    }

    /// Makes the next use of this name look it up.
    pub(crate) fn forget_name(&mut self, name: &str) {
        self.known.remove(name);
        self.written.remove(name);
        self.shared.guesses.remove(&self.key(name));
    }

    /// Clears all of the session's own names, now and again when the transaction ends. The shared ones stay.
    pub(crate) fn expire(&mut self) {
        self.known.clear();
        self.written.clear();
        self.known_expires = true;
        self.written_expires = true;
    }

    /// Clears the names that held only under the transaction's local settings. Call it when a ROLLBACK is queued, or the
    /// transaction has ended.
    pub(crate) fn reverted(&mut self) {
        if std::mem::take(&mut self.written_expires) {
            self.written.clear();
        }
        if std::mem::take(&mut self.known_expires) {
            self.known.clear();
        }
    }

    /// The server has reported the end of the transaction. After DDL the catalog cache is cleared, so that other sessions need not
    /// wait for it to expire.
    pub(crate) fn ended(&mut self, resource: &Resource) {
        self.reverted();
        self.versions.transaction_ended();
        if std::mem::take(&mut self.has_ddl) {
            backend_of(resource).forget_tables();
            self.stale_catalog = true;
        }
    }

    /// Whether a transaction with DDL has ended, and [`Self::announce_ddl`] must precede the client's reply.
    pub(crate) fn must_announce_ddl(&self) -> bool {
        self.has_unannounced_ddl && !self.has_ddl
    }

    /// Tells all proxies that a name may have a new meaning. Their sessions then drop the statements that the proxy keeps
    /// prepared on the server. `session` is the id of this server connection.
    pub(crate) async fn announce_ddl(&mut self, resource: &Resource, session: u64) {
        if self.must_announce_ddl() {
            self.has_unannounced_ddl = false;
            resource.ddl.announce_names(&resource.coordinator, session).await;
        }
    }

    /// Makes sure that the catalog's snapshot has the views, routines and triggers of a statement. The snapshot may be a second
    /// old, and lack those that were not created through a proxy. So it is checked against the database if the statement is new to
    /// it, or if no session has used this session's role and `search_path` before. For example, a new tenant's schema has views of
    /// its own, although its statements are those of all other tenants. False if the catalog cannot be read.
    pub(crate) async fn confirm_code(&self, resource: &Resource, statement: &Statement) -> bool {
        if self.is_code_confirmed(resource, statement) {
            return true;
        }
        let backend = backend_of(resource);
        if Box::pin(backend.refresh_side_effects()).await.is_err() {
            return false;
        }
        statement.plan.note_code_confirmed(backend);
        self.shared.confirmed_contexts.insert(self.context.given_key(), ());
        true
    }

    /// Whether [`Self::confirm_code`] has nothing to check.
    pub(crate) fn is_code_confirmed(&self, resource: &Resource, statement: &Statement) -> bool {
        statement.plan.is_code_confirmed(backend_of(resource))
            && self.shared.confirmed_contexts.get(&self.context.given_key()).is_some()
    }

    /// Reloads the side effects after this session's DDL, so that later statements need not wait for the next periodic load.
    pub(crate) async fn refresh_catalog(&mut self, resource: &Resource) {
        if std::mem::take(&mut self.stale_catalog) {
            Box::pin(resource.backend.refresh_side_effects()).await;
        }
    }

    /// The key of a name among the shared guesses.
    fn key(&self, name: &str) -> (u64, String) {
        (self.context.key(), name.to_owned())
    }

    /// The key of a name among the shared resolutions, which also depends on `atone.lock_wait`.
    fn resolution_key(&self, name: &str) -> (u64, String) {
        (self.context.resolution_key(), name.to_owned())
    }

    fn learn(&mut self, name: &str, target: Target, sets_lock_wait: bool) {
        self.known.insert(name.to_owned(), KnownName { target, resolved_at: Instant::now() });
        self.sets_lock_wait |= sets_lock_wait;
    }
}

/// Whether a name can be that of a plain table. Keys must arrive in UTF-8, and a name with a database prefix cannot be resolved.
pub(crate) fn may_be_plain(link: &Link, name: &str) -> bool {
    link.uses_utf8() && name.matches('.').count() < 2
}
