//! What the names are that a session writes to outside global transactions: only of plain tables can the rows be returned.

use super::name_cache::{NameCache, NameContext, Retry};
use crate::{
    isolation::lock_wait,
    postgres::{End, Session, pipeline::ReplyAction, statements::ENCODING},
    txn::ClientError,
    wire::postgres::{Bind, startup::Startup},
};
use atone_undo_log::postgres::Locking;
use quick_cache::unsync::Cache;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// What is known of a name in a session is asked for again after this.
const FRESH: Duration = Duration::from_secs(5);
/// Names known at once.
const NAMES: usize = 1000;

/// What a session knows of the names it writes to.
pub struct Targets {
    /// Shared with the other sessions of the database.
    pub shared: Arc<NameCache>,
    known: Cache<String, (Option<u32>, Instant)>,
    /// The session says how long it waits for locks, or did so once.
    pub sets_lock_wait: bool,
    /// What they mean was changed, and may be so only until the local transaction ends.
    pub moved: bool,
    /// How that came to be.
    pub context: NameContext,
    /// The write that is run by what its table presumably is.
    pub speculative: Option<Retry>,
    /// A savepoint of ours stands before it.
    pub savepoint: bool,
    /// Which was wrong.
    pub wrong: bool,
    /// The open local transaction may have run DDL.
    pub defines: bool,
    /// A local transaction with DDL has ended, and the catalog has not been read since.
    pub has_defined: bool,
}

impl Targets {
    /// Those of a new session.
    pub fn new(startup: &Startup, shared: Arc<NameCache>) -> Self {
        Self {
            shared,
            context: NameContext::from(startup),
            known: Cache::new(NAMES),
            sets_lock_wait: false,
            moved: false,
            speculative: None,
            savepoint: false,
            wrong: false,
            defines: false,
            has_defined: false,
        }
    }

    /// This statement may have changed what names mean, or what may be done with them.
    pub fn forget(&mut self, text: &[u8]) {
        self.known.clear();
        self.moved = true;
        self.context.record(text);
    }

    /// The local transaction is over: what was said for it alone is, too.
    pub fn ended(&mut self) {
        if std::mem::take(&mut self.moved) {
            self.known.clear();
            self.context.ended();
        }
    }

    /// None is known.
    pub fn clear(&mut self) {
        self.known.clear();
    }

    /// Is it plain?
    pub fn get(&self, name: &str) -> Option<bool> {
        self.known.get(name).filter(|(_, at)| at.elapsed() < FRESH).map(|(plain, _)| plain.is_some())
    }

    /// The number of a plain table.
    pub fn number(&self, name: &str) -> Option<u32> {
        self.known.get(name)?.0
    }

    pub fn learn(&mut self, name: String, plain: Option<u32>) {
        self.known.insert(name, (plain, Instant::now()));
    }
}

/// Is it a table whose rows may be returned to the client that wrote them, with nothing else happening?
macro_rules! plain {
    () => {
        "c.relkind IN ('r', 'p') AND c.relpersistence <> 't' AND NOT c.relhasrules \
         AND NOT pg_catalog.row_security_active(c.oid) AND pg_catalog.has_table_privilege(c.oid, 'SELECT') \
         AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_type t ON t.oid = a.atttypid \
         WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND t.typsend = 0)"
    };
}
pub(super) use plain;

const IS_PLAIN: &str = concat!(
    "SELECT CASE WHEN ",
    plain!(),
    " THEN c.oid END::pg_catalog.text, pg_catalog.current_setting('atone.lock_wait', true) \
     FROM pg_catalog.pg_class c WHERE c.oid = pg_catalog.to_regclass($1)"
);

impl Session {
    /// Rows come in the session's encoding, and keys are told by their UTF-8; other databases have no name here.
    pub fn may_be_plain(&self, name: &str) -> bool {
        let encoding = self.settings.parameters.get(ENCODING);
        encoding.is_none_or(|e| e == "UTF8") && !self.statements.recoded && name.matches('.').count() < 2
    }

    /// Can this write be captured as it is? Otherwise only counts tell of it. Asked of the server once per name and a while.
    pub async fn plain_target(&mut self, name: &str) -> Result<bool, End> {
        if self.state.failed() || !self.may_be_plain(name) {
            return Ok(false);
        }
        if let Some(plain) = self.targets.get(name) {
            return Ok(plain);
        }
        if !self.pipeline.only_prepares() {
            self.send().await?;
        }
        if self.state.skipping {
            return Ok(false);
        }
        let own = self.server.own_name();
        let bind = Bind {
            portal: own.clone().into_bytes(),
            statement: own.clone().into_bytes(),
            formats: Vec::new(),
            values: vec![Some(name.as_bytes().to_vec())],
            results: Vec::new(),
        };
        self.pipeline.parse(&own, IS_PLAIN, &[25], ReplyAction::Drop);
        self.pipeline.bind(&bind, ReplyAction::Drop);
        self.pipeline.execute(&own, ReplyAction::Keep);
        self.pipeline.close(b'P', &own);
        self.pipeline.close(b'S', &own);
        let mut ran = self.run_pipeline().await?;
        if let Some((error, own)) = &ran.error {
            if *own {
                self.process_results(ran).await?;
            } else {
                self.reply.bytes.extend(&error.frame);
                self.state.skipping = true;
                self.observe(&mut ran);
            }
            return Ok(false);
        }
        self.observe(&mut ran);
        let row = ran.kept.into_iter().flatten().next();
        let text = |at: usize| std::str::from_utf8(row.as_ref()?.get(at)?.as_deref()?).ok();
        let number = text(0).and_then(|number| number.parse().ok());
        let waits = text(1).is_some_and(|wait| !wait.is_empty());
        match lock_wait::read("atone.lock_wait", text(1)) {
            Ok(wait) => self.settings.lock_wait = wait,
            Err(what) => {
                self.refuse(&ClientError::misuse(what)).await?;
                return Ok(false);
            }
        }
        self.targets.sets_lock_wait |= waits;
        if row.is_some() {
            // Otherwise there is nothing of this name yet.
            self.cache_resolution(name, number, waits);
        }
        self.targets.learn(name.to_owned(), number);
        Ok(number.is_some())
    }

    /// The same of all tables of which a read locks rows.
    pub async fn plain_targets(&mut self, text: &str, locking: &Locking) -> Result<bool, End> {
        for (name, _) in &locking.tables {
            if !self.plain_target(&text[name.clone()]).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
