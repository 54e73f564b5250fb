//! Judges what a statement may do if the proxy cannot know the keys of its rows, as for a CALL or a write with triggers.
//!
//! The judgement rests on keywords: those of the statement (`own`), and those of the views, routines and triggers that it runs
//! (`inner`). For example, `IGNORE` means that it may skip a duplicate. The result says how the statement is checked after it has
//! run, and whether it can run again.
//!
//! The check must find the undecided rows on which the statement has depended. A statement's *trace* says what it has left on
//! those rows, and so how they can be recognized:
//!
//! * `Changes`: it has changed each of them.
//! * `ExclusiveLocks`: it may have left some unchanged but locked, by storing the value that a row had, or by FOR UPDATE.
//! * `AnyLocks`: it may have only a shared lock on some, by skipping a duplicate, or by FOR SHARE.
//!
//! A *search* is a use of a table in which a statement chooses rows by a condition. It shows which rows an undecided change may
//! have hidden. A *second run* takes the statement back and repeats it, after it has met an undecided row.

use super::rerun::{Rerun, Restart, Skips};
use crate::plan::Literals;
use crate::{
    link::{Command, End, Link},
    plan::{LASTING, Plan, Sql, Values},
    settings::Settings,
    sql_prepare::executed_in,
    transaction::Trace,
};
use atone_proxy_database::BackendError;
use atone_proxy_io::wire::mysql::{params::Param, reply::OkPacket};
use atone_sql::stored_code::{OwnSearches, Searches};
use std::collections::BTreeSet;

/// Functions that would see the proxy's own queries if the statement itself called them in a second run.
const DIAGNOSTICS: [&str; 2] = ["row_count", "found_rows"];

/// What a statement may do. The default is the behavior of an unknown statement: it has the trace `AnyLocks`, may search any row
/// of any table, and cannot run again.
#[derive(Default)]
pub(crate) struct Behavior {
    trace: Trace,
    /// The statement is an UPDATE whose reply shows whether it has left a row as it was.
    pub counts_changes: bool,
    /// The statement may skip a row whose unique value exists already.
    skips_duplicates: bool,
    /// The statement's reply is an OK packet that has a warning for each row that was skipped as a duplicate.
    pub counts_duplicates: bool,
    /// The statement may store a row, and so meet a duplicate or miss a parent.
    stores_rows: bool,
    /// The statement has SKIP LOCKED, in this mode.
    pub skips: Option<Skips>,
    /// Any locks that the statement takes with a subquery are on rows that it then changes.
    pub writes_what_it_locks: bool,
    /// The statement takes some of the rows that match, as a worker takes a job: by SKIP LOCKED, or by a write with LIMIT.
    pub is_claim: bool,
    /// The searches of the statement's routines and triggers. Its own are included, unless its plan has already waited for their
    /// rows.
    pub searches: Searches,
    /// The values for the markers in those searches.
    pub literals: Literals,
    /// The user variables and calls whose values a first run may change. `None` if it cannot run again.
    session_state: Option<Vec<String>>,
}

impl Behavior {
    /// Judges a statement together with the stored code that it runs. `params` are those of a prepared statement's execution.
    /// `own` says whether the searches of its own text are `Wanted`, or were `Awaited` by its plan already. If the settings, the
    /// text or the stored code are not known, the result is the default.
    pub(crate) async fn of(
        link: &Link,
        settings: Option<&Settings>,
        sql: &Sql,
        params: Vec<Param>,
        own: OwnSearches,
    ) -> Result<Self, BackendError> {
        let Some(settings) = settings else { return Ok(Self::default()) };
        let mysql = &link.mysql;
        let sent = link.sql_under(sql, settings);

        // An EXECUTE is judged by the text that it runs, in the schema that this was prepared in.
        let (sql, schema) = executed_in(link, &sent.plan, settings).unwrap_or((sent, &settings.schema));
        let schema = schema.as_ref().map(|schema| schema.to_lowercase());
        let plan = &sql.plan;

        // `objects` are the statement's names that may be tables, views or routines.
        let Some(objects) = plan.objects() else { return Ok(Self::default()) };
        let Some(inner) = mysql.words_reached(objects, schema.as_deref()).await? else {
            return Ok(Self::default());
        };
        let Some(mut behavior) = Self::of_plan(plan, &inner) else { return Ok(Self::default()) };

        // Collect the searches: those of the stored code, and the statement's own if they are wanted. Only an UPDATE, a DELETE or
        // a locking read has searches of its own.
        let may_search = plan.says(b"UPDATE") || plan.says(b"DELETE") || plan.may_lock();
        let own = if may_search { own } else { OwnSearches::Awaited };
        if !inner.is_empty() || own == OwnSearches::Wanted {
            // The routines that it calls may search by its values. Without those, any row of their tables may match. `0..0` says
            // that no value is treated as the count of a LIMIT.
            let sql = link.frontend.plans.in_utf8(&sql, settings);
            behavior.literals = Values::of(&sql, params, 0..0, settings)
                .map(|values| values.constants().clone())
                .unwrap_or_default();
            behavior.searches =
                mysql.searches_reached(objects, schema.as_deref(), sql.plan.code(), own).await?;
        }

        // MySQL ignores SKIP LOCKED in a function. So it does not count if the words may come only from a function that the
        // statement calls.
        let is_call = plan.starts_with(&["CALL"]);
        let may_come_from_function = !is_call && !objects.called.is_empty();
        if !mysql.is_mariadb() && may_come_from_function && !plan.has_skip_locked() {
            behavior.skips = None;
        }
        Ok(behavior)
    }

    /// Judges a statement by its keywords. `inner` has the words of the stored code that it runs. `None` if the text cannot be
    /// read.
    pub(crate) fn of_plan(plan: &Plan, inner: &BTreeSet<String>) -> Option<Self> {
        let own = plan.vocabulary()?;

        let has = |words: &[&str]| contains_any(own, words) || contains_any(inner, words);
        let is_single = !plan.may_be_multi_statement();
        let is = |verb| is_single && plan.starts_with(&[verb]);

        // Find its trace. An UPDATE or DELETE that reads only its own table writes the rows that it selects with a lock.
        let writes_its_only_table = || (is("UPDATE") || is("DELETE")) && names_one_table(plan);
        let has_locking_read = plan.may_lock() && !writes_its_only_table();
        // It may lock a row exclusively and leave it unchanged, without its reply showing that. A locking read does so, and so
        // may an UPDATE in stored code, a REPLACE and an ON DUPLICATE KEY UPDATE.
        let may_leave_rows_unseen =
            has_locking_read || inner.contains("update") || has(&["replace", "duplicate"]);
        // An UPDATE may store the values that a row has. A DELETE may have that word from a FOR UPDATE of its own rows.
        let may_store_same_values = has(&["update"]) && !is("DELETE");
        // LOAD DATA LOCAL skips duplicates, and so may a routine's error handler.
        let skips_duplicates = has(&["ignore", "local", "handler"]);
        let has_shared_locks = has(&["share"]);
        let trace = if skips_duplicates || has_shared_locks {
            Trace::AnyLocks
        } else if may_leave_rows_unseen || may_store_same_values {
            Trace::ExclusiveLocks
        } else {
            Trace::Changes
        };

        let has_skip_locked = has(&["skip"]) && has(&["locked"]);
        let skips =
            has_skip_locked.then_some(if has_shared_locks { Skips::Sharing } else { Skips::Exclusively });
        let is_write_with_limit = has(&["limit"]) && has(&["update", "delete"]);

        // Find out what its reply will show. `Rows matched: 2  Changed: 1` covers only the UPDATE's own rows. Likewise, only the
        // statement's own IGNORE is sure to leave a warning for each duplicate, and with RETURNING the reply is no OK packet.
        let counts_changes = is("UPDATE") && trace == Trace::ExclusiveLocks && !may_leave_rows_unseen;
        let replies_with_ok = (is("INSERT") || is("UPDATE")) && !has(&["returning"]);
        let stored_code_may_skip = contains_any(inner, &["ignore", "handler"]);
        Some(Self {
            trace,
            counts_changes,
            skips_duplicates,
            counts_duplicates: skips_duplicates && replies_with_ok && !stored_code_may_skip,
            stores_rows: has(&["insert", "replace", "update"]),
            skips,
            writes_what_it_locks: !may_leave_rows_unseen && trace < Trace::AnyLocks,
            is_claim: has_skip_locked || is_write_with_limit,
            searches: Searches::Listed(BTreeSet::new()),
            literals: Literals::default(),
            session_state: if is_single { state_to_restore(own, inner) } else { None },
        })
    }

    /// Tells `rerun` how the statement can be taken back for a second run, unless it has been told already. `has_written` says
    /// that the local transaction has written before.
    ///
    /// A claim (`is_claim`) gets a way back if there is one. Any other statement gets one only if it autocommits and changes no
    /// session state, such as a user variable. Saving that state costs a round trip, which only a claim is worth. And within a
    /// transaction, only a claim is checked early enough for a second run.
    pub(crate) async fn set_up(
        &self,
        rerun: &mut Rerun,
        link: &mut Link,
        command: &Command,
        has_written: bool,
    ) -> Result<(), End> {
        // `tailor` below gives `rerun` the way back. An earlier run of the statement may have done that already.
        if rerun.is_tailored() {
            return Ok(());
        }
        let mut restart = None;
        if let Some(state) = &self.session_state
            && !link.has_long_data(command)
            && (self.is_claim || (state.is_empty() && link.state.autocommits()))
            && let Some(after_rollback) = Restart::of(link, has_written).await?
        {
            // `keeping` saves the values in `state`, so that the restart restores those too.
            restart = after_rollback.keeping(link, state).await?;
        }
        rerun.tailor(restart, self.skips);
        Ok(())
    }

    /// Whether the statement may fail on a duplicate key or a missing parent. An undecided change may have caused such an error,
    /// so it must be checked before the client has it.
    pub(crate) fn may_fail_on_key(&self) -> bool {
        self.stores_rows
    }

    /// The statement's trace. If its whole reply is one OK packet, and `payload` is that packet, the counts may narrow the trace.
    pub(crate) fn trace(&self, payload: &[u8]) -> Trace {
        match as_ok_packet(payload).filter(|_| self.counts_changes) {
            Some(ok) => trace_of_update(&ok),
            None => self.trace,
        }
    }

    /// Whether the statement may have skipped a duplicate. If its whole reply is one OK packet, and `payload` is that packet, the
    /// absence of warnings may rule that out.
    pub(crate) fn may_have_skipped(&self, payload: &[u8]) -> bool {
        match as_ok_packet(payload).filter(|_| self.counts_duplicates) {
            Some(ok) => ok.warnings > 0,
            None => self.skips_duplicates,
        }
    }
}

/// Parses a payload if it is an OK packet, which starts with 0. The packet that ends a result set does not count.
fn as_ok_packet(payload: &[u8]) -> Option<OkPacket> {
    OkPacket::read(payload).filter(|_| payload.first() == Some(&0))
}

fn contains_any(vocabulary: &BTreeSet<String>, words: &[&str]) -> bool {
    words.iter().any(|word| vocabulary.contains(*word))
}

/// Whether a statement has exactly one distinct name that may be a table. A name before a dot does not count.
fn names_one_table(plan: &Plan) -> bool {
    let Some(names) = plan.objects() else { return false };
    let tables: BTreeSet<_> = names.all.iter().filter(|name| !names.qualifiers.contains(name)).collect();
    tables.len() == 1
}

/// The user variables and calls whose values a second run must restore. `own` has the statement's words, and `inner` those of its
/// stored code. `None` if the statement cannot run again.
fn state_to_restore(own: &BTreeSet<String>, inner: &BTreeSet<String>) -> Option<Vec<String>> {
    let has = |word: &str| own.contains(word) || inner.contains(word);

    // No rollback takes back the effect of the words in `LASTING`, or of MariaDB's `NEXT VALUE FOR` a sequence.
    let has_lasting_effect = LASTING.split(' ').any(has) || (has("next") && has("value"));
    if has_lasting_effect || contains_any(own, &DIAGNOSTICS) {
        return None;
    }

    // The variables are saved and restored by name, so the names must need no quotes. The proxy may have read a routine's text in
    // another `sql_mode` than the session has, and a quoted name could then mean something else.
    let mut state: Vec<String> = own.union(inner).filter(|word| word.starts_with('@')).cloned().collect();
    let needs_no_quotes =
        |name: &String| name.bytes().all(|b| b.is_ascii_alphanumeric() || b"@_$.".contains(&b));
    if !state.iter().all(needs_no_quotes) {
        return None;
    }
    if has("last_insert_id") {
        state.push("LAST_INSERT_ID()".into());
    }
    Some(state)
}

/// The trace of an UPDATE, from its info text. `Rows matched: 2  Changed: 1` shows that it has left one row locked but unchanged.
pub(crate) fn trace_of_update(ok: &OkPacket) -> Trace {
    match (ok.matched(), ok.info_number(1)) {
        (Some(matched), Some(changed)) if matched == changed => Trace::Changes,
        _ => Trace::ExclusiveLocks,
    }
}
