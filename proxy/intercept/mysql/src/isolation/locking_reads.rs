//! Locking reads: SELECT … FOR UPDATE and FOR SHARE.
//!
//! In a global transaction they take global locks. Outside one they wait until their rows have none. Only
//! then does the client get the rows, so what it reads under a lock is never undone.
//!
//! A read that names its row by key runs once, with added columns that identify the row, and its reply is held back. For any
//! other read, a *key query* first takes the same row locks, and selects the rows' keys. The number of rows that the read then
//! returns is compared with that of the key query.
//!
//! A read that could find other rows a moment later is restricted to the keys of its key query. It uses their index, so
//! that the server does not lock every row.
//!
//! Outside a global transaction, two kinds of such reads are not restricted. They run unchanged and are *checked by table*: they
//! wait for all holders of global locks in their tables. In a global transaction both are restricted, because the global locks
//! need their keys.
//!
//! | read | key query | what a restriction could do |
//! |---|---|---|
//! | It drifts, without SKIP LOCKED or LIMIT (`only_drifts`). | None. | List very many keys, and change the order of the rows. |
//! | An unordered join with LIMIT (`is_left_to_the_server`) | Its result is dropped. | Give other rows than without the proxy. |
//!
//! The plan's `locking` describes the read. `single` means that it reads one table, `skips` that it has SKIP LOCKED, and `nested`
//! that it is a derived table of a larger read. It `drifts` if its rows may depend on something that it does not lock: the time,
//! a subquery or an unknown function.

use crate::{
    link::{Command, HeldReply, Link},
    plan::{Keyed, NoReadPlan, PreparedQuery, ReadPlan, Reservation, Scope, Sql, Values},
    settings::Settings,
    statement::Statement,
};
use atone_protocol::Xid;
use atone_proxy_database::Entry;
use atone_sql::{mysql::analyze::Locks, table::Captured};
use atone_undo_log::images::mysql::{Fragments, LockingRead, numbered_markers};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// One run of a locking read.
pub(crate) struct Read<'a> {
    /// `None` outside a global transaction.
    pub xid: Option<Xid>,
    pub statement: &'a Statement,
    pub plan: Arc<ReadPlan>,
    /// The literals and parameters of this run.
    pub values: Values,
    /// The offset of FROM in the client's text, before which the proxy adds its columns. `None` if the read uses a key query
    /// instead.
    pub added_at: Option<usize>,
    /// The columns that the proxy adds to the read are the whole image of its row, which is likely to be written next.
    pub takes_image: bool,
}

/// The query that locks a read's rows, and reads their keys.
pub(crate) enum KeyQuery {
    /// It has a literal for each of the read's values.
    Text(String),
    /// It runs with the client's parameters, because their literals might choose other rows.
    Prepared(PreparedQuery),
}

impl KeyQuery {
    /// The same query, which fails instead of waiting for a row lock. The word gets a line of its own, where no line comment
    /// can hide it.
    pub(crate) fn without_wait(mut self) -> Self {
        let (Self::Text(text) | Self::Prepared(PreparedQuery { text, .. })) = &mut self;
        text.push_str("\nNOWAIT");
        self
    }
}

/// Why a locking read cannot lock its rows one by one.
pub(crate) enum NoRead {
    /// The read reads no known table.
    NoTable,
    /// The read's locks cannot be determined.
    Unclear,
}

/// Whether the text reliably shows what the read locks.
fn can_tell_locks(link: &Link, command: &Command, sql: &Sql, settings: &Settings) -> bool {
    settings.unreadable.is_none() && sql.is_readable() && link.reads_as(command, settings)
}

/// Whether a locking read returns only rows that it is known to lock. It then needs no check as a plain read. `sql` is the read
/// under these settings.
///
/// That is not known under LOCK TABLES, with `session_track_transaction_info` or with a cursor, where the read gets no key query
/// (`local::locking_read`). Nor is it assumed with `sql_select_limit`, or if the read also uses tables that it does not lock
/// (`reads_more`). False is always safe: the read is then checked as a plain read too.
pub(crate) fn only_locks(link: &Link, command: &Command, sql: &Sql, settings: &Settings) -> bool {
    !link.state.tables_locked()
        && !link.state.is_tracked()
        && settings.select_limit().is_none()
        && sql.select_limit().is_none()
        && !command.opens_cursor()
        && can_tell_locks(link, command, sql, settings)
        && matches!(sql.plan.locks(), Locks::Of(_))
        && !sql.plan.reads_more()
}

/// Finds the plan of a locking read and its values, and decides whether it runs with added columns.
pub(crate) async fn analyze_read<'a>(
    link: &mut Link,
    xid: Option<Xid>,
    statement: &'a Statement,
    settings: &Settings,
) -> Result<Read<'a>, NoRead> {
    let command = &statement.command;
    let scope = if xid.is_some() { Scope::Global } else { Scope::Local };
    // Outside a global transaction, a read that opens a cursor counts as unclear, so its tables are checked as a whole. Its rows
    // are fetched by later commands and cannot be counted, and a restricted read would open no cursor. A global transaction
    // accepts that loss, because it needs the key of each row.
    let own = link.sql_under(&statement.sql, settings);
    let is_local_cursor = scope == Scope::Local && command.opens_cursor();
    if !can_tell_locks(link, command, &own, settings) || is_local_cursor {
        return Err(NoRead::Unclear);
    }
    // The statement's own row limit counts as the session's does, so that only the rows which it returns are locked.
    let limited = own.select_limit().map(|limit| settings.with_select_limit(limit));
    let settings = limited.as_ref().unwrap_or(settings);
    let sql = link.frontend.plans.in_utf8(&own, settings);
    let plan = match link.frontend.planner(settings, scope).locking_read(&sql.plan).await {
        Ok(plan) => plan,
        Err(NoReadPlan::NoTable) => return Err(NoRead::NoTable),
        Err(NoReadPlan::Unclear) => return Err(NoRead::Unclear),
    };

    // Each marker in the plan needs a value. `counts` says which values belong to the LIMIT.
    let params = link.params_of(command).ok_or(NoRead::Unclear)?;
    let values = Values::of(&sql, params, plan.counts.clone(), settings).map_err(|_| NoRead::Unclear)?;
    if values.literals().len() != plan.locking.params.len() {
        return Err(NoRead::Unclear);
    }
    let mut read = Read { xid, statement, plan, values, added_at: None, takes_image: false };
    choose_added_columns(link, &mut read, &sql);
    Ok(read)
}

/// Sets `added_at` and `takes_image` if the read can identify its row by added columns, and so needs no key query. `sql` is the
/// text that was analysed.
fn choose_added_columns(link: &Link, read: &mut Read<'_>, sql: &Sql) {
    let statement = read.statement;
    let command = &statement.command;

    // The reply to a read with added columns is held back and edited, so it must be one plain result of one row. The columns are
    // inserted into the client's own bytes, so the analysed text must not be a converted copy of those.
    let is_own_text = sql.text().as_ptr() == statement.sql.text().as_ptr();
    let has_plain_reply = !command.opens_cursor() && !link.has_long_data(command) && !link.state.is_tracked();
    if let (Some(added), [(entry, _)]) = (&read.plan.added, read.tables())
        && is_own_text
        && has_plain_reply
        && read.names_its_row()
    {
        // In an open local transaction of a global one, the row is likely to be written next. The added columns are then its
        // whole image, unless a temporary table may hide the table.
        let from = read.plan.locking.from;
        let may_be_written = read.xid.is_some() && !link.state.autocommits();
        read.takes_image =
            may_be_written && added.image.is_some() && link.settings.is_real_table(&entry.name);
        read.added_at = Some(sql.source_of(from..from).start);
    }
}

impl Read<'_> {
    /// The read's tables, each as its catalog entry and a definition that has only its key columns. Empty if one of them cannot
    /// be protected, so that its rows never get global locks.
    pub(crate) fn tables(&self) -> &[Keyed] {
        self.plan.reservation.as_ref().map_or(&[], |reservation| &reservation.tables)
    }

    /// Whether the read's condition, with the values of this run, gives the whole key of its only table.
    fn names_its_row(&self) -> bool {
        let Some(Reservation { tables, rows, .. }) = &self.plan.reservation else { return false };
        let (_, table) = &tables[0];
        rows.is_complete(table, &rows.given(table, self.values.literals()))
    }

    /// The names of the read's tables.
    pub(crate) fn names(&self) -> BTreeSet<String> {
        self.tables().iter().map(|(entry, _)| entry.name.clone()).collect()
    }

    /// The name of one of the read's tables, for error messages.
    pub(crate) fn first(&self) -> String {
        self.names().into_iter().next().unwrap_or_default()
    }

    /// How long the read may wait for a global lock: `wait`, or not at all if it does not wait for row locks either.
    pub(crate) fn wait_limit(&self, wait: Duration) -> Duration {
        if self.plan.locking.waits { wait } else { Duration::ZERO }
    }

    /// Whether the read drifts, but has neither SKIP LOCKED nor LIMIT. Restricting such a read could list very many rows, and
    /// change their order.
    pub(crate) fn only_drifts(&self) -> bool {
        let locking = &self.plan.locking;
        locking.drifts && !locking.skips && locking.limit.is_none()
    }

    /// Whether the read is an unordered join with LIMIT, so that the server is free to choose its rows. The rows that the key
    /// query has `taken` then do not tell which the read will return.
    ///
    /// Restricting it to those rows would give a valid result, but another one than without the proxy. So outside a global
    /// transaction it runs unchanged, and is checked by table. A read of one table (`single`) is restricted even without ORDER
    /// BY, as is any read in a global transaction. The manual allows that difference (`docs/contributing/relay-rules.md`).
    /// A read with SKIP LOCKED is always restricted, because it must pass over the rows with global locks, and not wait for them.
    pub(crate) fn is_left_to_the_server(&self, taken: &LockedRows) -> bool {
        let locking = &self.plan.locking;
        !locking.single && !locking.skips && locking.order.is_none() && self.may_find_others(taken)
    }

    /// Whether the unchanged read may return as many rows as the key query has `taken`, but different ones. A comparison of the
    /// counts would not notice that.
    pub(crate) fn may_find_others(&self, taken: &LockedRows) -> bool {
        let locking = &self.plan.locking;

        // A join that has found fewer rows than its LIMIT has found all that match, so the LIMIT has chosen nothing. That spares
        // it the restriction, or the check by table. A `nested` read is left out: its LIMIT is that of the derived table, while
        // the count may be that of the outer read's rows.
        //
        // The same is true of a read of one table, but it would gain nothing, since it is never checked by table for its LIMIT.
        // So it stays restricted, which also keeps a row that is inserted in between from failing the comparison of the counts.
        let all_fit = !locking.single
            && locking.nested.is_none()
            && self.row_limit().is_some_and(|limit| taken.count < limit);
        let limit_may_choose = locking.limit.is_some() && !all_fit;
        locking.skips || locking.drifts || limit_may_choose
    }

    /// The LIMIT, if it is a single number.
    fn row_limit(&self) -> Option<u64> {
        let limit = self.plan.locking.limit.as_ref()?;
        let number = self.plan.sql.get(limit.clone())?.get("LIMIT".len()..)?.trim();
        let param = self.plan.locking.params.iter().position(|at| limit.contains(at));
        let number = if number == "?" { self.values.literals().get(param?)? } else { number };
        number.trim().parse().ok()
    }

    /// The text of the read, restricted to the locked rows. `None` if not all of them are known.
    pub(crate) fn on_rows(&self, taken: &LockedRows) -> Option<String> {
        if !taken.whole.is_empty() {
            return None;
        }
        let image_at = |index: usize| {
            let (_, image) = &taken.rows[index];
            image
        };
        let images_of =
            |indexes: &Vec<Option<usize>>| indexes.iter().map(|index| index.map(image_at)).collect();
        let found: Vec<_> = taken.matches.iter().map(images_of).collect();
        self.queries()?.on_rows(&found)
    }

    /// The query for the read's keys, excluding the rows in `passed`. Those are the rows that a read with SKIP LOCKED must skip,
    /// because they have global locks.
    pub(crate) fn keys(&self, passed: &[(Arc<Entry>, Captured)]) -> Option<KeyQuery> {
        if passed.is_empty() {
            return Some(self.with_values(self.plan.key_query.as_ref()?));
        }
        let rows_of = |entry: &Entry| {
            passed.iter().filter(|(of, _)| of.name == entry.name).map(|(_, row)| row).collect()
        };
        let passed: Vec<_> = self.tables().iter().map(|(entry, _)| rows_of(entry)).collect();
        let markers = numbered_markers(self.plan.locking.params.len());
        let query = LockingRead { params: &markers, ..self.queries()? }.keys(&passed)?;
        Some(self.with_values(&Fragments::of(query, self.plan.mode)))
    }

    /// Completes a key query with the values of this run: as literals, or as parameters if literals might choose other rows.
    fn with_values(&self, query: &Fragments) -> KeyQuery {
        match self.plan.prepared_keys(query, &self.values) {
            Some(prepared) => KeyQuery::Prepared(prepared),
            None => KeyQuery::Text(query.fill(self.values.literals())),
        }
    }

    /// The builder of the key query and of the restricted read. `None` if one of the read's tables cannot be protected.
    fn queries(&self) -> Option<LockingRead<'_>> {
        let tables = self.plan.reservation.as_ref()?.tables.iter().map(|(_, table)| table).collect();
        Some(LockingRead {
            sql: &self.plan.sql,
            locking: &self.plan.locking,
            params: self.values.literals(),
            tables,
        })
    }
}

/// The rows that a read has locked.
#[derive(Default)]
pub(crate) struct LockedRows {
    /// Each row with its table.
    pub rows: Vec<(Arc<Entry>, Captured)>,
    /// For each result row and each table, an index into `rows`. It is `None` where an outer join has found no row, or the key
    /// cannot be read.
    pub matches: Vec<Vec<Option<usize>>>,
    /// The number of result rows.
    pub count: u64,
    /// Tables whose rows are too many or cannot be identified.
    pub whole: BTreeSet<String>,
    /// The whole image of the only row, if the read takes it.
    pub image: Option<Captured>,
    /// The client's reply, if the read itself has locked the rows.
    pub reply: Option<HeldReply>,
}
