//! Locking reads: SELECT … FOR UPDATE and FOR SHARE.
//!
//! In a global transaction they take global locks. Outside one they wait until their rows have none. Only
//! then does the client get the rows, so what it reads under a lock is never undone.
//!
//! A key query takes the same row locks first. The rows that the read then returns are counted against it.

use crate::{
    backend::{Entry, Reach},
    mysql::{
        link::{End, Link},
        plan::{NoPlan, Planner, reach_of},
        shared::Settings,
        statement::{Statement, reads_more},
    },
    wire::mysql::params,
};
use atone_protocol::Xid;
use atone_undo_log::{
    Unsupported,
    mysql::{
        analyze::{Locking, Locks, locks, nested_locks, with_inner_clause},
        capture::{ExpectedRows, LockingRead},
    },
    table::{Captured, ColumnKind, Table},
};
use bytes::Bytes;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// An analysed locking read.
pub struct Read<'a> {
    /// `None` outside a global transaction.
    pub xid: Option<Xid>,
    pub statement: &'a Statement,
    /// The text that was analyzed, in UTF-8.
    pub sql: Bytes,

    pub locking: Locking,
    pub literals: Vec<String>,

    /// Its tables with their keys, or the tables to check as a whole.
    pub tables: Result<Vec<(Arc<Entry>, Table)>, Reach>,
    /// Tables that cannot be protected, whose rows are never locked globally.
    pub keyless: BTreeSet<String>,
    /// The key query also takes the whole image of its one row, which is likely to be written next.
    pub takes_image: bool,
}

/// Whether the text reliably shows what the read locks.
fn can_tell_locks(link: &Link, statement: &Statement, settings: &Settings) -> bool {
    let Statement { text, command, .. } = statement;
    settings.unreadable.is_none() && settings.readable(text) && link.reads_as(command, settings)
}

/// Whether a locking read returns only rows that it is known to lock.
pub fn only_locks(link: &Link, statement: &Statement, settings: &Settings) -> bool {
    let Statement { text, command, .. } = statement;
    !link.state.tables_locked()
        && !link.state.is_tracked()
        && settings.select_limit().is_none()
        && !command.opens_cursor()
        && can_tell_locks(link, statement, settings)
        && matches!(locks(text, settings.mode), Locks::Of(_))
        && !reads_more(text, settings.mode)
}

/// Analyses a locking read. `None`: it reads no known table. `Err`: its locks cannot be determined.
pub async fn analyze_read<'a>(
    link: &mut Link,
    xid: Option<Xid>,
    statement: &'a Statement,

    settings: &Settings,
) -> Result<Result<Option<Read<'a>>, Unsupported>, End> {
    let Statement { text, command, .. } = statement;
    let unclear = || {
        Unsupported::new(
            "a locking read whose rows cannot be determined (lock them first, by SELECT … FROM one table … FOR UPDATE)",
        )
    };

    // Outside a global transaction, cursors and derived tables are checked by table.
    let global = xid.is_some();
    let readable = can_tell_locks(link, statement, settings) && (global || !command.opens_cursor());
    let mut sql = settings.in_utf8(text);
    let locking = match locks(&sql, settings.mode) {
        Locks::Of(locking) => with_session_limit(&mut sql, locking, settings),
        Locks::Unclear if global && settings.select_limit().is_none() => {
            sql = with_inner_clause(&sql, settings.mode).map_or(sql, Bytes::from);
            nested_locks(&sql, settings.mode)
        }
        Locks::Unclear | Locks::None => None,
    };
    let Some(locking) = locking.filter(|_| readable) else { return Ok(Err(unclear())) };
    let Some(given) = link.params_of(command).filter(|given| given.len() == locking.params.len()) else {
        return Ok(Err(unclear()));
    };
    let limit = locking.limit.as_ref().map(|limit| limit.start);
    let mut literals = params::literals(&given, &locking.params, limit, &settings.charset);
    // Parameters after a derived table are not part of its LIMIT.
    let inner = locking.params.partition_point(|at| *at < locking.clause.end);
    literals.splice(inner.., given[inner..].iter().map(|param| param.literal(&settings.charset)));
    let mysql = link.mysql.clone();
    let planner = Planner::new(&mysql, settings);
    let (mut tables, mut keyless) = (Ok(Vec::new()), BTreeSet::new());
    for locked in &locking.tables {
        match planner.keyed(&locked.name).await {
            Ok((entry, Ok(table))) => {
                if let Ok(tables) = &mut tables {
                    tables.push((entry, table));
                }
            }
            Ok((entry, Err(_))) => {
                keyless.insert(entry.name.clone());
                tables = Err(reach_of(link, statement).await?);
            }
            Err(NoPlan::NoTable(_)) if locking.single && locking.nested.is_none() => return Ok(Ok(None)),
            Err(_) => return Ok(Err(unclear())),
        }
    }
    let mut read = Read { xid, statement, sql, locking, literals, tables, keyless, takes_image: false };
    read.takes_image = global && !link.state.autocommits() && locks_one_row(link, &read, settings);
    Ok(Ok(Some(read)))
}

/// Whether a read locks one row exclusively, by its key, and a write could use that row's image as it is.
fn locks_one_row(link: &Link, read: &Read<'_>, settings: &Settings) -> bool {
    let (Ok([(entry, _)]), Some(queries)) = (read.tables.as_deref(), read.queries()) else { return false };
    // JSON needs a check of its own.
    let is_plain = |table: &Table| table.columns.iter().all(|column| column.kind != ColumnKind::Json);
    read.locking.exclusive
        && !read.locking.skips
        && entry.protectable().is_ok_and(is_plain)
        && link.settings.is_real_table(&entry.name)
        && ExpectedRows::of_read(queries, settings.mode).complete
}

/// Writes the session's `sql_select_limit` into a read, so that only the rows which it returns are locked.
fn with_session_limit(sql: &mut Bytes, locking: Locking, settings: &Settings) -> Option<Locking> {
    let Some(limit) = settings.select_limit().filter(|_| locking.plain && locking.limit.is_none()) else {
        return Some(locking);
    };
    let (read, clause) = sql.split_at(locking.clause.start);
    *sql = [read, format!(" LIMIT {limit} ").as_bytes(), clause].concat().into();
    match locks(sql, settings.mode) {
        Locks::Of(locking) => Some(locking),
        Locks::Unclear | Locks::None => None,
    }
}

impl Read<'_> {
    pub fn names(&self) -> BTreeSet<String> {
        self.tables.iter().flatten().map(|(entry, _)| entry.name.clone()).collect()
    }

    pub fn first(&self) -> String {
        self.names().into_iter().next().unwrap_or_default()
    }

    pub fn wait_limit(&self, wait: Duration) -> Duration {
        if self.locking.waits { wait } else { Duration::ZERO }
    }

    /// Whether only the clock or a subquery makes its rows unstable. Restricting it could then list very many
    /// rows and change their order.
    pub fn only_drifts(&self) -> bool {
        let locking = &self.locking;
        locking.drifts && !locking.skips && locking.limit.is_none()
    }

    /// Whether it is an unordered join with LIMIT. The key query may have chosen other rows than the read
    /// would.
    pub fn is_left_to_the_server(&self, taken: &LockedRows) -> bool {
        let locking = &self.locking;
        !locking.single && !locking.skips && locking.order.is_none() && self.may_find_others(taken)
    }

    /// Whether the unchanged read may return the same number of rows, but different ones.
    pub fn may_find_others(&self, taken: &LockedRows) -> bool {
        let locking = &self.locking;
        let all_fit = !locking.single
            && locking.nested.is_none()
            && self.row_limit().is_some_and(|limit| taken.count < limit);
        locking.skips || locking.drifts || locking.limit.is_some() && !all_fit
    }

    /// The LIMIT, if it is a single number.
    fn row_limit(&self) -> Option<u64> {
        let limit = self.locking.limit.as_ref()?;
        let number = std::str::from_utf8(self.sql.get(limit.clone())?.get(b"LIMIT".len()..)?).ok()?.trim();
        let param = self.locking.params.iter().position(|at| limit.contains(at));
        let number = if number == "?" { self.literals.get(param?)? } else { number };
        number.trim().parse().ok()
    }

    /// The read restricted to the locked rows. `None`: not all of them are known.
    pub fn on_rows(&self, taken: &LockedRows) -> Option<String> {
        let row = |place: &Option<usize>| place.map(|at| &taken.rows[at].1);
        let found: Vec<_> = taken.matches.iter().map(|places| places.iter().map(row).collect()).collect();
        self.queries().filter(|_| taken.whole.is_empty())?.on_rows(&found)
    }

    /// The query for the read's keys, excluding the rows in `passed`.
    pub fn keys(&self, passed: &[(Arc<Entry>, Captured)]) -> Option<String> {
        let rows_of = |entry: &Entry| {
            passed.iter().filter(|(of, _)| of.name == entry.name).map(|(_, row)| row).collect()
        };
        let passed: Vec<_> = self.tables.iter().flatten().map(|(entry, _)| rows_of(entry)).collect();
        self.queries()?.keys(&passed)
    }

    pub fn queries(&self) -> Option<LockingRead<'_>> {
        let tables = self.tables.as_ref().ok()?.iter().map(|(_, table)| table).collect();
        let sql = std::str::from_utf8(&self.sql).ok()?;
        Some(LockingRead { sql, locking: &self.locking, params: &self.literals, tables })
    }
}

/// The rows that the key query locked.
#[derive(Default)]
pub struct LockedRows {
    pub rows: Vec<(Arc<Entry>, Captured)>,
    /// For each result row and each table, an index into `rows`.
    pub matches: Vec<Vec<Option<usize>>>,
    /// The number of result rows.
    pub count: u64,
    /// Tables whose rows are too many or cannot be identified.
    pub whole: BTreeSet<String>,
    /// The whole image of the only row, if the read takes it.
    pub image: Option<Captured>,
}
