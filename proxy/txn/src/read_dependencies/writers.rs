//! The policy for plain reads: which of a read's rows are loads or searches, and on which writers they make it depend.

use super::{
    read::{Coverage, KeptReply, Read},
    reader::{ReadSession, ReadStatement, Resolved, SnapshotRule, StatementEvaluator},
    table_uses::{KnownUses, TablePart, TableUses, any_table},
};
use crate::isolation::{
    examine::{Met, Part, Question, Unknown, examine},
    returned::{Returned, ReturnedKeys},
};
use atone_protocol::{
    CallError, Xid,
    dependencies::Strength,
    planted::{Bug, planted},
    view::{Changes, Database, Moment, Window},
};
use atone_undo_log::condition::Naming;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A transaction whose row a read has met.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Writer {
    /// The view has missed it, if there was one. It counts as undone.
    Unknown,
    Known(Xid),
}

impl Writer {
    pub(crate) fn xid(self) -> Option<Xid> {
        match self {
            Self::Unknown => None,
            Self::Known(xid) => Some(xid),
        }
    }
}

/// Why a read could not be examined.
pub(super) enum Unexamined<Stop> {
    Stop(Stop),
    /// No leader has confirmed the view.
    NoLeader(CallError),
}

impl<Stop> From<Stop> for Unexamined<Stop> {
    fn from(stop: Stop) -> Self {
        Self::Stop(stop)
    }
}

/// The writers whose rows a read has met, and that have not committed.
pub(super) async fn writers_met<R: ReadSession>(
    reader: &mut R,
    read: &Read<R::Statement>,
) -> Result<BTreeMap<Writer, Strength>, Unexamined<R::Stop>> {
    let mut writers = BTreeMap::new();
    let mut window = read.window(SnapshotRule::Unknown);
    if !may_have_met(reader, &read.statement, read.xid, window) {
        return Ok(writers);
    }
    if reader.narrow_names(&read.statement).await && !may_have_met(reader, &read.statement, read.xid, window)
    {
        return Ok(writers);
    }
    let uses = uses_of(reader, &read.statement, read.reply(), window).await?;
    let TableUses::Known(uses) = &*uses else { return Ok([(Writer::Unknown, read.loads)].into()) };

    // If loads and searches are equally strong, one question covers both.
    let mut questions = vec![(read.coverage, Strength::Yielding), (Coverage::Loads, Strength::Firm)];
    questions.retain(|(coverage, strength)| *strength == read.loads || *coverage != Coverage::Loads);
    for (coverage, strength) in questions {
        let parts = parts_of(reader, read, uses, coverage).await?;
        let mut harmless = BTreeSet::new();
        let mut met = ask(reader, &read.statement, read.xid, window, &parts, &mut harmless).await?;
        // The session may have to ask the server for its isolation level, so that comes only now.
        if read.snapshot.is_some() && !matches!(met, Met::Nobody | Met::Unknown(Unknown::NoLeader(_))) {
            let exact = read.window(reader.snapshot_rule().await?);
            if std::mem::replace(&mut window, exact) != exact {
                met = ask(reader, &read.statement, read.xid, window, &parts, &mut harmless).await?;
            }
        }
        match met {
            Met::Nobody => {}
            Met::Undone(_) if planted(Bug::ForgetUndoneReads) => {}
            Met::Writers(rows) | Met::Undone(rows) => {
                writers.extend(rows.iter().map(|row| (Writer::Known(row.writer), strength)))
            }
            Met::Unknown(Unknown::Gap) => drop(writers.insert(Writer::Unknown, strength)),
            Met::Unknown(Unknown::NoLeader(error)) => return Err(Unexamined::NoLeader(error)),
        }
    }
    Ok(writers)
}

/// False if all branches of a statement's tables in this window are known to have committed, as most have by now.
pub(super) fn may_have_met<R: ReadSession>(
    reader: &R,
    statement: &R::Statement,
    xid: Option<Xid>,
    window: Window,
) -> bool {
    let may_have_shown = |view: &Database| view.may_have_shown(window.since, xid, || statement.table_names());
    window.until == Moment::FUTURE || reader.resource().undecided.view().peek(may_have_shown) != Some(false)
}

/// Asks which storable changes a statement has met.
pub(super) async fn ask<R: ReadSession>(
    reader: &mut R,
    statement: &R::Statement,
    xid: Option<Xid>,
    window: Window,
    parts: &[Part<'_>],
    harmless: &mut BTreeSet<atone_protocol::BranchId>,
) -> Result<Met, R::Stop> {
    let resource = reader.resource();
    let question = Question { xid, window, changes: Changes::Storable, parts };
    examine(&resource.undecided, &mut StatementEvaluator { reader, statement }, &question, harmless).await
}

/// The tables of a statement. For an opaque one, they are those with changes in this window that its words may name. They stay
/// opaque only if the view has a gap there.
pub(super) async fn uses_of<R: ReadSession>(
    reader: &mut R,
    statement: &R::Statement,
    reply: Option<KeptReply>,
    window: Window,
) -> Result<Arc<TableUses>, Unexamined<R::Stop>> {
    reader.narrow_names(statement).await;
    let reply = reply.as_ref().map_or(&[][..], |reply| reply.recorded().bytes());
    let uses = reader.uses(statement, reply, window.since).await?;
    match &*uses {
        TableUses::Known(_) => Ok(uses),
        TableUses::Opaque => Box::pin(uses_by_words(reader, statement, window)).await,
    }
}

async fn uses_by_words<R: ReadSession>(
    reader: &mut R,
    statement: &R::Statement,
    window: Window,
) -> Result<Arc<TableUses>, Unexamined<R::Stop>> {
    let resource = reader.resource();
    let names = statement.table_names();
    let listed = resource.undecided.look(|| None, |view| view.written_tables_named(window, names)).await;
    let tables = match listed.map_err(Unexamined::NoLeader)? {
        Some(Some(tables)) => tables,
        Some(None) => return Ok(TableUses::opaque()),
        // The database has no enlisted table.
        None => BTreeSet::new(),
    };

    let has_condition = statement.may_say("WHERE") || statement.may_say("JOIN");
    let naming = (!has_condition).then_some(Naming::Search);
    let mut uses = KnownUses::default();
    for table in tables {
        let (schema, name) = table.split_once('.').unwrap_or(("", &table));
        let may_be_qualified = !schema.is_ascii() || statement.may_say(schema) || names == any_table();
        match reader.resolve(statement, may_be_qualified.then_some(schema), name).await? {
            Resolved::Table(entry) if entry.name == table => {
                uses.read.push(TablePart::whole(entry.clone(), naming));
                uses.saved.push(TablePart::whole(entry, naming));
            }
            // The changes are those of a namesake in another schema.
            Resolved::Table(_) | Resolved::NoTable => {}
            Resolved::Unknown => uses.unresolved.push(table),
        }
    }
    Ok(Arc::new(TableUses::Known(Box::new(uses))))
}

/// The rows of a table that meet a statement's condition.
pub(super) fn matching<'u, R: ReadSession>(
    reader: &mut R,
    statement: &R::Statement,
    part: &'u TablePart,
) -> Part<'u> {
    let row = part.rows.only_row(&StatementEvaluator { reader, statement });
    Part { row, ..Part::matching(&part.rows, part.columns.as_deref()) }
}

/// The rows of a read that count under this coverage.
pub(super) async fn parts_of<'u, R: ReadSession>(
    reader: &mut R,
    read: &Read<R::Statement>,
    uses: &'u KnownUses,
    coverage: Coverage,
) -> Result<Vec<Part<'u>>, R::Stop> {
    let mut parts = Vec::from_iter(uses.unresolved.iter().map(|table| Part::whole(table)));
    for table in &uses.read {
        let part = matching(reader, &read.statement, table);
        let is_by_key = matches!(table.naming, Some(Naming::OneRow | Naming::Rows));
        let counts_search = coverage == Coverage::AllTables
            || coverage == Coverage::RestrictedTables && table.is_restricted();
        if part.row.is_some() || counts_search && !is_by_key {
            parts.push(part);
            continue;
        }
        let returned = match read.reply() {
            Some(reply) => {
                reader.returned(&read.statement, reply.recorded(), uses, &table.rows.entry).await?
            }
            None => Returned::Results(Vec::new()),
        };
        parts.extend(loaded(part, table, uses, returned));
    }
    Ok(parts)
}

/// Narrows the matching rows of a table to those that a read has loaded. `None` if it has loaded none.
fn loaded<'u>(
    matching: Part<'u>,
    table: &TablePart,
    uses: &KnownUses,
    returned: Returned,
) -> Option<Part<'u>> {
    let Returned::Results(results) = returned else { return Some(matching) };
    let keys = ReturnedKeys::of(&table.rows.entry, &table.fixed, &results);
    // A row that is named by its key is loaded even if another statement of the batch, or another alias, has returned the keys.
    let are_its_own = results.len() == 1
        && uses.read.iter().filter(|other| other.rows.entry.name == matching.table).count() == 1;
    let returned = match table.naming {
        Some(Naming::Search) => Some(keys?),
        _ if !are_its_own => None,
        Some(Naming::OneRow) if keys.as_ref().is_some_and(ReturnedKeys::has_row) => keys,
        Some(Naming::OneRow | Naming::Rows) => keys.map(ReturnedKeys::with_missed_rows),
        None => keys,
    };
    Some(Part { returned, ..matching })
}
