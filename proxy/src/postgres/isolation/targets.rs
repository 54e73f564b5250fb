//! Resolves the table names of local writes. Only a plain table's rows can be captured with RETURNING.

use super::name_cache::{NameCache, NameContext, Retry, cache_resolution};
use crate::{
    isolation::lock_wait,
    postgres::{
        Connection, End, Transaction, capture::results::process_results, reply_action::ReplyAction,
        statements::ENCODING,
    },
    txn::ClientError,
    wire::{
        postgres::{Bind, startup::Startup},
        text::mentions,
    },
};
use atone_undo_log::postgres::Locking;
use quick_cache::unsync::Cache;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// How long a session trusts a resolution.
const FRESH: Duration = Duration::from_secs(5);
/// The most names that a session caches.
const NAMES: usize = 1000;

/// What a name resolves to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// A plain table, with its OID.
    Plain(u32),
    /// A table or view with rules.
    WithRules,
    Other,
}

/// One session's resolved names.
pub struct Targets {
    /// Shared with the other sessions of the database.
    pub shared: Arc<NameCache>,
    known: Cache<String, (Target, Instant)>,
    /// The table that each name meant when the session last wrote it in a global transaction.
    pub written: Cache<String, u32>,
    /// That may be true only until the transaction ends.
    written_expires: bool,
    /// The session has set `atone.lock_wait` at some time.
    pub sets_lock_wait: bool,
    /// Name resolution was changed, perhaps only until the transaction ends.
    pub moved: bool,
    /// The key for the shared cache.
    pub context: NameContext,
    /// The queued write whose table is only predicted.
    pub speculative: Option<Retry>,
    /// The proxy set a savepoint before it.
    pub savepoint: bool,
    /// The prediction was wrong.
    pub wrong: bool,
    /// The open local transaction may have run DDL.
    pub defines: bool,
    /// A local transaction with DDL has ended, and the catalog has not been read since.
    pub has_defined: bool,
}

impl Targets {
    pub fn new(startup: &Startup, shared: Arc<NameCache>) -> Self {
        Self {
            shared,
            context: NameContext::from(startup),
            known: Cache::new(NAMES),
            written: Cache::new(NAMES),
            written_expires: false,
            sets_lock_wait: false,
            moved: false,
            speculative: None,
            savepoint: false,
            wrong: false,
            defines: false,
            has_defined: false,
        }
    }

    /// Clears the names after a statement that may change resolution or privileges.
    pub fn forget(&mut self, text: &[u8]) {
        self.known.clear();
        self.moved = true;
        self.context.record(text);
        if !mentions(text, b"atone.xid") || mentions(text, b"search_path") || mentions(text, b"role") {
            self.written.clear();
            self.written_expires = true;
        }
    }

    /// Like [`Self::forget`], if the names probably mean what they did. The guesses stay.
    pub fn expire(&mut self) {
        self.known.clear();
        self.written.clear();
        (self.moved, self.written_expires) = (true, true);
    }

    /// The transaction has ended, which reverts its local settings.
    pub fn ended(&mut self) {
        if std::mem::take(&mut self.written_expires) {
            self.written.clear();
        }
        if std::mem::take(&mut self.moved) {
            self.known.clear();
            self.context.ended();
        }
    }

    /// Clears the names.
    pub fn clear(&mut self) {
        self.known.clear();
    }

    /// Whether the name is a plain table, if that is known.
    pub fn get(&self, name: &str) -> Option<bool> {
        self.known
            .get(name)
            .filter(|(_, at)| at.elapsed() < FRESH)
            .map(|(target, _)| matches!(target, Target::Plain(_)))
    }

    /// The OID of a plain table.
    pub fn number(&self, name: &str) -> Option<u32> {
        match self.known.get(name)?.0 {
            Target::Plain(oid) => Some(oid),
            Target::WithRules | Target::Other => None,
        }
    }

    pub fn has_rules(&self, name: &str) -> bool {
        self.known.get(name).is_some_and(|(target, _)| *target == Target::WithRules)
    }

    pub fn learn(&mut self, name: String, target: Target) {
        self.known.insert(name, (target, Instant::now()));
    }
}

/// SQL condition: the client may read the table's rows through RETURNING, and no rule or policy intervenes.
macro_rules! plain {
    () => {
        "c.relkind IN ('r', 'p') AND c.relpersistence <> 't' AND NOT c.relhasrules \
         AND NOT pg_catalog.row_security_active(c.oid) AND pg_catalog.has_table_privilege(c.oid, 'SELECT') \
         AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_type t ON t.oid = a.atttypid \
         WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND t.typsend = 0)"
    };
}
pub(in crate::postgres) use plain;

const IS_PLAIN: &str = concat!(
    "SELECT CASE WHEN ",
    plain!(),
    " THEN c.oid END::pg_catalog.text, pg_catalog.current_setting('atone.lock_wait', true), \
     EXISTS (SELECT FROM pg_catalog.pg_rewrite r WHERE r.ev_class = c.oid AND r.ev_type <> '1') \
     FROM pg_catalog.pg_class c WHERE c.oid = pg_catalog.to_regclass($1)"
);

/// Keys must arrive in UTF-8, and a name with a database prefix cannot be resolved.
pub fn may_be_plain(conn: &Connection, name: &str) -> bool {
    let encoding = conn.settings.parameters.get(ENCODING);
    encoding.is_none_or(|e| e == "UTF8") && !conn.statements.recoded && name.matches('.').count() < 2
}

/// Whether a name is a plain table, looked up on the server unless it is cached.
pub async fn plain_target(conn: &mut Connection, txn: &mut Transaction, name: &str) -> Result<bool, End> {
    if conn.state.failed() || !may_be_plain(conn, name) {
        return Ok(false);
    }
    if let Some(plain) = txn.targets.get(name) {
        return Ok(plain);
    }
    if !conn.pipeline.only_prepares() {
        txn.send(conn).await?;
    }
    if conn.state.skipping {
        return Ok(false);
    }
    let own = conn.server.own_name();
    let bind = Bind {
        portal: own.clone().into_bytes(),
        statement: own.clone().into_bytes(),
        formats: Vec::new(),
        values: vec![Some(name.as_bytes().to_vec())],
        results: Vec::new(),
    };
    conn.pipeline.parse(&own, IS_PLAIN, &[25], ReplyAction::Drop);
    conn.pipeline.bind(&bind, ReplyAction::Drop);
    conn.pipeline.execute(&own, ReplyAction::Keep);
    conn.pipeline.close(b'P', &own);
    conn.pipeline.close(b'S', &own);
    let mut ran = txn.run_pipeline(conn).await?;
    if let Some((error, own)) = &ran.error {
        if *own {
            process_results(conn, txn, ran).await?;
        } else {
            conn.reply.bytes.extend(&error.frame);
            conn.state.skipping = true;
            conn.observe(&mut ran);
        }
        return Ok(false);
    }
    conn.observe(&mut ran);
    let row = ran.kept.into_iter().flatten().next();
    let text = |at: usize| std::str::from_utf8(row.as_ref()?.get(at)?.as_deref()?).ok();
    let number = text(0).and_then(|number| number.parse().ok());
    let waits = text(1).is_some_and(|wait| !wait.is_empty());
    match lock_wait::read("atone.lock_wait", text(1)) {
        Ok(wait) => conn.settings.lock_wait = wait,
        Err(what) => {
            txn.refuse(conn, &ClientError::misuse(what)).await?;
            return Ok(false);
        }
    }
    txn.targets.sets_lock_wait |= waits;
    let other = if text(2) == Some("t") { Target::WithRules } else { Target::Other };
    if row.is_some() && other != Target::WithRules {
        // A missing table, or one with rules, is not cached for other sessions.
        cache_resolution(&mut txn.targets, name, number, waits);
    }
    txn.targets.learn(name.to_owned(), number.map_or(other, Target::Plain));
    Ok(number.is_some())
}

/// Whether all tables of a locking read are plain.
pub async fn plain_targets(
    conn: &mut Connection,
    txn: &mut Transaction,
    text: &str,
    locking: &Locking,
) -> Result<bool, End> {
    for (name, _) in &locking.tables {
        if !plain_target(conn, txn, &text[name.clone()]).await? {
            return Ok(false);
        }
    }
    Ok(true)
}
