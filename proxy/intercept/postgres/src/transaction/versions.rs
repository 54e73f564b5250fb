//! A session's cache of its tables' schema versions, which saves a commit the query for them. Each version is stored under the
//! [stamp](atone_undo_log::images::postgres::STAMP) of a prepared statement.
//!
//! A table's *schema version* is a digest of its definition, which the commit of a branch compares with the one that the proxy
//! knows. A *stamp* is the start time of the transaction in which the server analysed a prepared statement. The server analyses
//! the statement again after DDL on its table. So while a statement returns the same stamp, the proxy need not read the table's
//! version again. A *probe* is a small prepared query that exists only to return such a stamp (`results::prediction`).
//!
//! Two analyses in one transaction give the same stamp, although the table may have changed between them. For example, a
//! transaction runs the probe, alters the table and runs the probe again. A version is therefore kept only if it was read after
//! the last analysis with its stamp. That is certain if the stamp is of an earlier transaction. For a probe that the current
//! transaction has analysed, the version is *provisional*: it is dropped if the probe runs again, and is kept once the
//! transaction has ended.

use atone_proxy_database::Version;
use quick_cache::unsync::Cache;

const CAPACITY: usize = 1000;

/// When the server last analysed a prepared statement.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Analysed {
    /// A rewritten statement of the client, in an earlier transaction with this stamp.
    Statement(u64),
    /// The table's probe, in an earlier transaction with this stamp.
    Probe(u64),
    /// The table's probe, in the current transaction. The proxy knows of each further run, which may analyse it again.
    ProbeJustNow(u64),
}

pub(crate) struct Versions {
    /// By the table's OID and the analysis.
    known: Cache<(u32, Analysed), Version>,
    /// The OID, stamp and version for the probes that the open transaction has analysed, and has not run since.
    provisional: Vec<(u32, u64, Version)>,
}

impl Default for Versions {
    fn default() -> Self {
        Self { known: Cache::new(CAPACITY), provisional: Vec::new() }
    }
}

impl Versions {
    pub(crate) fn get(&self, table: u32, analysed: Analysed) -> Option<Version> {
        self.known.get(&(table, analysed)).copied()
    }

    /// Stores a version. The caller must have read it after a statement had shown this analysis, and under that
    /// statement's table lock.
    pub(crate) fn insert(&mut self, table: u32, analysed: Analysed, version: Version) {
        match analysed {
            Analysed::Statement(_) | Analysed::Probe(_) => self.known.insert((table, analysed), version),
            Analysed::ProbeJustNow(stamp) => self.provisional.push((table, stamp, version)),
        }
    }

    /// Drops the table's provisional version, because its probe is about to run and may be analysed again.
    pub(crate) fn probe_queued(&mut self, table: u32) {
        self.provisional.retain(|(probed, ..)| *probed != table);
    }

    /// Keeps the provisional versions. The transaction has ended, so no further analysis can have its stamp.
    pub(crate) fn transaction_ended(&mut self) {
        for (table, stamp, version) in self.provisional.drain(..) {
            self.known.insert((table, Analysed::Probe(stamp)), version);
        }
    }
}
