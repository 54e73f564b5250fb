//! The statements that the proxy keeps prepared in the client's session, so that the server need not plan them each time.
//!
//! A *rewritten* statement is a client's write or locking read with the extra columns that capture its rows. A *tag* is the
//! comment with the xid, so a tagged text differs in every global transaction. A `Version` identifies one definition of a table.

use super::pipeline::own_name;
use crate::statement::Statement;
use atone_proxy_database::Version;
use atone_sql::postgres::Rewrite;
use std::{collections::BTreeMap, sync::Arc};

/// The most statements in each of the caches `queries`, `reused` and `kept`. `named` has at most one for each statement of the
/// client.
const CAPACITY: usize = 100;

/// One of the proxy's queries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OwnQuery {
    /// The query with this text.
    Constant(&'static str),
    /// The *probe* for the table with this OID: the small query behind a write that confirms which table the write has changed.
    Probe(u32),
}

/// The server's name for one of these statements.
pub(crate) struct Prepared {
    pub name: Arc<str>,
    /// The caller must queue its Parse.
    pub is_new: bool,
}

/// How a client's statement is kept prepared, and for which tables.
#[derive(PartialEq, Eq)]
pub(crate) enum Form {
    /// With the extra columns, for this version of its table.
    Rewritten(Version),
    /// Without extra columns, for a write in an XA branch, which needs no images. It is valid for these versions of all tables
    /// that the table name in its text can mean.
    Unchanged(Vec<Version>),
}

/// A statement whose result the caller awaits before it goes on: a query of the proxy, or one that runs in place of a client's
/// read. The caller takes it out of the cache for each use, and puts it back only after a success. So one whose Parse has failed
/// is never reused, and `answered` need not track it.
pub(crate) struct Kept {
    pub name: Arc<str>,
    /// The caller must queue its Parse.
    pub is_new: bool,
    /// The RowDescription of the client's statement that it stands in for, if any.
    pub description: Vec<u8>,
    /// The body of that statement, or the text of the proxy's query.
    text: String,
    types: Vec<u32>,
    /// The definition of the table for which it was prepared, if it depends on one.
    version: Option<Version>,
}

/// A prepared statement that stands in for any unnamed or tagged statement of the client with the same text and parameter types.
struct Reused {
    name: Arc<str>,
    form: Form,
    /// The client's text without the comments around it.
    body: String,
    types: Vec<u32>,
}

impl Reused {
    fn serves(&self, statement: &Statement) -> bool {
        self.body == statement.body() && self.types == statement.types
    }
}

/// The proxy's prepared statements in one session, in four caches: `queries`, `named`, `reused` and `kept`.
///
/// Nothing here sends a message. The caller queues the Parse of a new statement, and reports the replies with `answered`. A
/// statement that leaves a cache goes to `stale`, and the caller queues its Close later.
#[derive(Default)]
pub(crate) struct OwnStatements {
    /// The proxy's own frequent queries.
    queries: BTreeMap<OwnQuery, Arc<str>>,
    /// The rewritten forms of the client's named statements, by those names.
    named: BTreeMap<Vec<u8>, (Arc<str>, Arc<Rewrite>)>,
    /// The forms of the client's unnamed or tagged statements, by their text. The oldest comes first.
    reused: Vec<Reused>,
    /// The statements whose result is awaited at once, by their text. The least recently used comes first.
    kept: Vec<Kept>,
    /// The names of the statements prepared since the last reply. After an error they may not exist.
    fresh: Vec<Arc<str>>,
    /// The names of the statements to close.
    stale: Vec<Arc<str>>,
}

impl OwnStatements {
    /// The statement for one of the proxy's queries.
    pub(crate) fn query(&mut self, query: OwnQuery) -> Prepared {
        if let Some(name) = self.queries.get(&query) {
            return Prepared { name: name.clone(), is_new: false };
        }
        if self.queries.len() >= CAPACITY {
            // The probes sort last, and only their number has no bound.
            self.stale.extend(self.queries.pop_last().map(|(_, name)| name));
        }

        // `own_name` gives a name such as `atone 7`. Those of this cache are like `atone counts 7`, because its first queries
        // were those for the row counters. The word is only a label in `pg_prepared_statements`. The number makes the name
        // unique.
        let prepared = self.begin(own_name().replace(' ', " counts "));
        self.queries.insert(query, prepared.name.clone());
        prepared
    }

    /// The proxy's statement for the client's named statement `original`, rewritten as `rewrite` says. It replaces one with
    /// another rewrite.
    pub(crate) fn rewritten(&mut self, original: &[u8], rewrite: &Arc<Rewrite>) -> Prepared {
        match self.named.get(original) {
            Some((name, known)) if known == rewrite => return Prepared { name: name.clone(), is_new: false },
            Some(_) | None => self.forget_rewritten(original),
        }
        let prepared = self.begin(own_name());
        self.named.insert(original.to_vec(), (prepared.name.clone(), rewrite.clone()));
        prepared
    }

    /// The proxy's statement for an unnamed or tagged statement of the client, in this `form`. Texts that differ only in the
    /// comments around them share one.
    pub(crate) fn reused(&mut self, statement: &Statement, form: Form) -> Prepared {
        if let Some(known) = self.reused.iter().find(|one| one.form == form && one.serves(statement)) {
            return Prepared { name: known.name.clone(), is_new: false };
        }
        if self.reused.len() >= CAPACITY {
            self.stale.push(self.reused.remove(0).name);
        }
        let prepared = self.begin(own_name());
        let name = prepared.name.clone();
        self.reused.push(Reused {
            name,
            form,
            body: statement.body().to_owned(),
            types: statement.types.clone(),
        });
        prepared
    }

    /// Whether [`Self::reused`] has a rewritten form of this statement, for some version of its table.
    pub(crate) fn has_rewritten(&self, statement: &Statement) -> bool {
        self.reused.iter().any(|one| matches!(one.form, Form::Rewritten(_)) && one.serves(statement))
    }

    /// Takes out the statement for this text, or names a new one. [`Self::put_back`] or [`Self::close_later`] must follow.
    pub(crate) fn take(&mut self, text: &str, types: &[u32], version: Option<Version>) -> Kept {
        match self
            .kept
            .iter()
            .rposition(|one| one.text == text && one.types == types && one.version == version)
        {
            Some(at) => self.kept.remove(at),
            None => Kept {
                name: own_name().into(),
                is_new: true,
                description: Vec::new(),
                text: text.to_owned(),
                types: types.to_vec(),
                version,
            },
        }
    }

    /// Returns a statement to the cache after it has run successfully, as the most recently used one.
    pub(crate) fn put_back(&mut self, statement: Kept) {
        if self.kept.len() >= CAPACITY {
            self.stale.push(self.kept.remove(0).name);
        }
        self.kept.push(Kept { is_new: false, ..statement });
    }

    /// Notes a statement whose Parse is about to be queued.
    fn begin(&mut self, name: String) -> Prepared {
        let name = Arc::<str>::from(name);
        self.fresh.push(name.clone());
        Prepared { name, is_new: true }
    }

    /// The replies have arrived. After an error, newly prepared statements must be prepared again.
    pub(crate) fn answered(&mut self, error: bool) {
        if error && !self.fresh.is_empty() {
            self.queries.retain(|_, name| !self.fresh.contains(name));
            self.named.retain(|_, (name, _)| !self.fresh.contains(name));
            self.reused.retain(|one| !self.fresh.contains(&one.name));
            self.stale.append(&mut self.fresh);
        }
        self.fresh.clear();
    }

    /// The client's statement with this name is gone.
    pub(crate) fn forget_rewritten(&mut self, original: &[u8]) {
        self.stale.extend(self.named.remove(original).map(|(name, _)| name));
    }

    /// Drops all of `reused` and `kept`. Call it when one of their statements has turned out to be outdated.
    pub(crate) fn forget_reused(&mut self) {
        self.stale.extend(self.reused.drain(..).map(|one| one.name));
        self.stale.extend(self.kept.drain(..).map(|one| one.name));
    }

    /// Empties all four caches. Call it when the server may have dropped any of their statements.
    pub(crate) fn forget_all(&mut self) {
        self.stale.extend(std::mem::take(&mut self.queries).into_values());
        self.stale.extend(std::mem::take(&mut self.named).into_values().map(|(name, _)| name));
        self.forget_reused();
    }

    /// Adds another statement of the proxy to those that are closed later.
    pub(crate) fn close_later(&mut self, name: Arc<str>) {
        self.stale.push(name);
    }

    /// Takes the names of the statements for which the caller must queue a Close.
    pub(crate) fn take_stale(&mut self) -> Vec<Arc<str>> {
        std::mem::take(&mut self.stale)
    }
}
