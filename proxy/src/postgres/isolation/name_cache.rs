//! Cache of table-name resolution, shared by sessions with the same role and `search_path`.
//!
//! A local write uses the cached table and confirms it in its own round trip. If the confirmation fails, the
//! write has not run. It is retried after a real lookup, in a new implicit transaction or from a savepoint.

use super::{
    skip_locked::undo_implicit,
    targets::{Target, Targets, may_be_plain, plain, plain_target},
};
use crate::{
    postgres::{
        Connection, End, Transaction, prepared::Prepared, reply_action::ReplyAction, scan::first_word,
    },
    wire::{
        postgres::{Bind, message::Message, startup::Startup},
        text::fields,
    },
};
use quick_cache::sync::Cache;
use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::{Duration, Instant},
};

const CAPACITY: usize = 20_000;
const SAVEPOINT: &str = "\"atone cached names\"";
/// The most settings that a name context tracks.
const MAX_SETTINGS: usize = 32;
/// After a misprediction, a session does this many real lookups.
const LOOKUPS_AFTER_MISS: u8 = 8;

/// How long "not a plain table" is cached. A stale entry is harmless, because the counters reveal the writes.
const NON_PLAIN_TTL: Duration = Duration::from_secs(600);

/// How long a name without a table gets no reservations.
const NO_TABLE_TTL: Duration = Duration::from_secs(5);

/// Resolutions by name context and table name.
pub struct NameCache {
    resolutions: Cache<(u64, String), Resolution>,
    /// The table whose keys to reserve, if any, and when that was looked up. It is never confirmed.
    guesses: Cache<(u64, String), (Option<u32>, Instant)>,
}

impl Default for NameCache {
    fn default() -> Self {
        Self { resolutions: Cache::new(CAPACITY), guesses: Cache::new(CAPACITY) }
    }
}

#[derive(Clone, Copy)]
struct Resolution {
    /// The OID, if it is a plain table.
    number: Option<u32>,
    /// The session had set `atone.lock_wait`.
    waits: bool,
    resolved_at: Instant,
}

/// A fingerprint of everything that affects name resolution in a session.
#[derive(Default)]
pub struct NameContext {
    /// A hash of the startup parameters.
    origin: u64,
    /// A hash of the last statement for each setting.
    settings: LastStatements,
    /// The state before the transaction's SET LOCAL statements.
    before: Option<LastStatements>,
    /// Real lookups still due after a misprediction.
    forced_lookups: u8,
}

type LastStatements = BTreeMap<Vec<u8>, u64>;

/// A write that ran with a predicted table, kept for a retry.
pub enum Retry {
    /// From a simple Query.
    Query(Arc<Prepared>),
    /// An Execute message.
    Execute(Message),
}

/// Fails unless the name resolves to the predicted plain table, and `atone.lock_wait` is unset or already
/// known (`$3`).
const CONFIRMED: &str = concat!(
    "SELECT CASE WHEN ",
    plain!(),
    " AND c.oid = $2 AND ($3 OR coalesce(pg_catalog.current_setting('atone.lock_wait', true), '') = '') THEN 0 \
     ELSE ('moved [' || coalesce(n.oid::pg_catalog.text, '') || ']')::pg_catalog.int4 END \
     FROM (SELECT pg_catalog.to_regclass($1) AS oid) n LEFT JOIN pg_catalog.pg_class c ON c.oid = n.oid"
);

fn hashed(what: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    hasher.finish()
}

impl NameContext {
    /// The context of a new session.
    pub fn from(startup: &Startup) -> Self {
        let parameters = ["user", "options", "search_path", "role"].map(|name| startup.get(name));
        Self { origin: hashed(parameters), ..Self::default() }
    }

    fn key(&self) -> u64 {
        hashed((self.origin, &self.settings))
    }

    /// Records a statement that may change name resolution. `text` may be a Parse body.
    pub fn record(&mut self, text: &[u8]) {
        let statement = fields(text).find(|part| !first_word(part).is_empty()).unwrap_or_default();
        let words =
            statement.split(|b| !b.is_ascii_alphanumeric() && *b != b'_').filter(|word| !word.is_empty());
        let words: Vec<Vec<u8>> = words.take(8).map(<[u8]>::to_ascii_uppercase).collect();
        let is = |at: usize, word: &[u8]| words.get(at).is_some_and(|w| w == word);
        // A rollback rarely undoes a setting.
        if is(0, b"ROLLBACK") {
            return;
        }
        if words.iter().any(|word| word == b"LOCAL") {
            self.before.get_or_insert_with(|| self.settings.clone());
        }
        if is(0, b"DISCARD") || is(0, b"RESET") && is(1, b"ALL") || self.settings.len() >= MAX_SETTINGS {
            self.settings.clear();
        }
        if is(0, b"DISCARD") || is(0, b"RESET") && is(1, b"ALL") {
            return;
        }
        let settings = is(0, b"SET") || is(0, b"RESET");
        let skipped = usize::from(settings) * (1 + usize::from(is(1, b"LOCAL") || is(1, b"SESSION")));
        let setting = words.into_iter().nth(skipped).unwrap_or_default();
        self.settings.insert(setting, hashed(statement));
    }

    /// Reverts the transaction-local changes.
    pub fn ended(&mut self) {
        if let Some(before) = self.before.take() {
            self.settings = before;
        }
    }
}

/// Whether a local write to this name can be captured with RETURNING. Otherwise only the counters reveal
/// it.
pub async fn is_plain(
    conn: &mut Connection,
    txn: &mut Transaction,
    name: &str,
    again: impl FnOnce() -> Retry,
) -> Result<bool, End> {
    match predict_plain(conn, txn, name, again) {
        Some(plain) => Ok(plain),
        None => plain_target(conn, txn, name).await,
    }
}

/// Predicts [`is_plain`] and queues the confirmation. `None` if nothing is cached or the write
/// could not be retried.
fn predict_plain(
    conn: &mut Connection,
    txn: &mut Transaction,
    name: &str,
    again: impl FnOnce() -> Retry,
) -> Option<bool> {
    let within =
        conn.state.block && !conn.state.text_block && !conn.state.failed() && txn.writes.running.is_empty();
    let first_in_autocommit = txn.skip_locked.is_first
        && !txn.writes.may_have_written()
        && conn.pipeline.only_prepares()
        && conn.statements.all_bound().is_some();
    let may = txn.checks_local_writes(&conn.settings)
        && may_be_plain(conn, name)
        && (conn.state.last || !conn.state.querying);
    if !may
        || !(first_in_autocommit || within)
        || txn.targets.context.forced_lookups > 0
        || txn.targets.get(name).is_some()
    {
        return None;
    }
    let key = (txn.targets.context.key(), name.to_owned());
    let resolution = txn.targets.shared.resolutions.get(&key)?;
    let Some(number) = resolution.number else {
        // This is not stored in the session: a locking read that relied on it would go unchecked.
        return (resolution.resolved_at.elapsed() < NON_PLAIN_TTL).then_some(false);
    };
    txn.targets.sets_lock_wait |= resolution.waits;
    if !txn.targets.sets_lock_wait {
        // The confirmation checks this too.
        conn.settings.lock_wait = None;
    }
    if within {
        conn.queue_statement(&format!("SAVEPOINT {SAVEPOINT}"));
    }
    txn.targets.savepoint = within;
    let own = conn.server.own_name();
    let values = [name.to_owned(), number.to_string(), txn.targets.sets_lock_wait.to_string()];
    let bind = Bind {
        portal: own.clone().into_bytes(),
        statement: own.clone().into_bytes(),
        formats: Vec::new(),
        values: values.into_iter().map(|value| Some(value.into_bytes())).collect(),
        results: Vec::new(),
    };
    // text, oid, bool
    conn.pipeline.parse(&own, CONFIRMED, &[25, 26, 16], ReplyAction::Drop);
    conn.pipeline.bind(&bind, ReplyAction::Drop);
    conn.pipeline.execute(&own, ReplyAction::Drop);
    conn.pipeline.close(b'P', &own);
    conn.pipeline.close(b'S', &own);
    txn.targets.learn(name.to_owned(), Target::Plain(number));
    txn.targets.speculative = Some(again());
    Some(true)
}

/// The table that a name probably means; `Some(None)` if it recently meant none.
pub fn guess(targets: &Targets, name: &str) -> Option<Option<u32>> {
    if let Some(oid) = targets.written.peek(name).copied().or(targets.number(name)) {
        return Some(Some(oid));
    }
    let (oid, at) = targets.shared.guesses.get(&(targets.context.key(), name.to_owned()))?;
    (oid.is_some() || at.elapsed() < NO_TABLE_TTL).then_some(oid)
}

pub fn cache_guess(targets: &Targets, name: &str, oid: Option<u32>) {
    targets.shared.guesses.insert((targets.context.key(), name.to_owned()), (oid, Instant::now()));
}

/// Caches the result of a real lookup.
pub fn cache_resolution(targets: &mut Targets, name: &str, number: Option<u32>, waits: bool) {
    let context = &mut targets.context;
    context.forced_lookups = context.forced_lookups.saturating_sub(1);
    if number.is_some() {
        targets.shared.guesses.insert((context.key(), name.to_owned()), (number, Instant::now()));
    }
    let (all, key) = (&targets.shared.resolutions, (context.key(), name.to_owned()));

    all.insert(key, Resolution { number, waits, resolved_at: Instant::now() });
}

/// Queues the release of the prediction's savepoint.
pub fn queue_release(conn: &mut Connection, targets: &Targets) {
    if targets.savepoint && targets.speculative.is_some() && !conn.state.skipping {
        conn.queue_statement(&format!("RELEASE SAVEPOINT {SAVEPOINT}"));
    }
}

/// Recovers from a misprediction, and returns the write to run again. `synced`: a Sync followed it.
pub async fn end_prediction(
    conn: &mut Connection,
    txn: &mut Transaction,
    synced: bool,
) -> Result<Option<Retry>, End> {
    let wrong = std::mem::take(&mut txn.targets.wrong);
    let savepoint = std::mem::take(&mut txn.targets.savepoint);
    let Some(again) = txn.targets.speculative.take() else { return Ok(None) };
    if conn.state.skipping {
        // After an error the prediction may be unconfirmed.
        txn.targets.clear();
    }
    if wrong {
        txn.targets.context.forced_lookups = LOOKUPS_AFTER_MISS;
        (conn.state.skipping, conn.state.refused) = (false, false);
        if savepoint {
            if !synced {
                // The server skips everything until a Sync, which does not end the block.
                conn.pipeline.sync(ReplyAction::Drop);
            }
            conn.queue_statement(&format!("ROLLBACK TO SAVEPOINT {SAVEPOINT}"));
            conn.queue_statement(&format!("RELEASE SAVEPOINT {SAVEPOINT}"));
        } else {
            undo_implicit(conn, txn).await?;
        }
    }
    Ok(wrong.then_some(again))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_statements_give_the_same_context() {
        let startup = |user: &str| Startup { parameters: vec![("user".into(), user.into())] };
        let behind = |texts: &[&str]| {
            let mut context = NameContext::from(&startup("app"));
            texts.iter().for_each(|text| context.record(text.as_bytes()));
            context
        };
        let same = |some: &[&str], others: &[&str]| behind(some).key() == behind(others).key();
        assert_ne!(behind(&[]).key(), NameContext::from(&startup("other")).key());
        assert!(same(&["SET search_path = a", "SET ROLE x", "DISCARD ALL"], &[]));
        assert!(same(&["SET search_path = a", "SET search_path = b"], &["SET search_path = b"]));
        assert!(!same(&["SET ROLE x", "SET search_path = b"], &["SET search_path = b"]));
        assert!(same(&["SET search_path = a", "ROLLBACK"], &["SET search_path = a"]));
        assert!(same(&["SET search_path = locals"], &["\0SET search_path = locals\0\0\0"]));
        let mut local = behind(&["SET search_path = a", "SET LOCAL search_path = b"]);
        assert_ne!(local.key(), behind(&["SET search_path = a"]).key());
        local.ended();
        assert_eq!(local.key(), behind(&["SET search_path = a"]).key());
    }
}
