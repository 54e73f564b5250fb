//! The policy for plain reads: which of a read's rows are loads or searches, and on which writers they make it depend.

use super::{
    read::{Coverage, KeptReply, Read},
    reader::{ReadSession, ReadStatement, Resolved, SnapshotRule, StatementEvaluator},
};
use crate::isolation::{
    examine::{Depth, Met, Part, PartKeys, Question, Unknown, examine},
    returned::{ReturnedKeys, WantedKeys},
    table_uses::{LoadedRows, Role, TableUses, UsedTable, any_table},
};
use atone_protocol::{
    CallError, Xid,
    dependencies::Strength,
    planted::{Bug, planted},
    view::{Changes, Database, Moment, Window},
};
use atone_undo_log::condition::{Form, Load, Naming, Place, Restriction, ReturnedColumn};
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
    let Some(uses) = &uses else { return Ok([(Writer::Unknown, read.loads)].into()) };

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
    let question = Question { xid, window, changes: Changes::Storable, depth: Depth::Images, parts };
    examine(&resource.undecided, &mut StatementEvaluator { reader, statement }, &question, harmless).await
}

/// The tables of a statement. If its outline does not tell, they are those with changes in this window that its words may name.
/// `None` if the view has a gap there.
pub(super) async fn uses_of<R: ReadSession>(
    reader: &mut R,
    statement: &R::Statement,
    reply: Option<KeptReply>,
    window: Window,
) -> Result<Option<Arc<TableUses>>, Unexamined<R::Stop>> {
    reader.narrow_names(statement).await;
    let reply = reply.as_ref().map_or(&[][..], |reply| reply.recorded().bytes());
    match reader.uses(statement, reply, window.since).await? {
        Some(uses) => Ok(Some(uses)),
        None => Box::pin(uses_by_words(reader, statement, window)).await,
    }
}

/// The statement loads and saves any row of these tables.
pub(super) async fn uses_by_words<R: ReadSession>(
    reader: &mut R,
    statement: &R::Statement,
    window: Window,
) -> Result<Option<Arc<TableUses>>, Unexamined<R::Stop>> {
    let resource = reader.resource();
    let names = statement.table_names();
    let listed = resource.undecided.look(|| None, |view| view.written_tables_named(window, names)).await;
    // Without a view, the database has no enlisted table.
    let Some(tables) = listed.map_err(Unexamined::NoLeader)?.unwrap_or_else(|| Some(BTreeSet::new())) else {
        return Ok(None);
    };

    let mut uses = TableUses { is_by_words: true, ..TableUses::default() };
    for table in tables {
        // With a further dot, the name does not show where its schema ends. Any table may stand for a partition or a parent.
        let parts = table.split_once('.').filter(|(_, name)| !name.contains('.') && names != any_table());
        let resolved = match parts {
            Some((schema, name)) => {
                let may_be_qualified = !schema.is_ascii() || statement.may_say(schema);
                reader.resolve(statement, may_be_qualified.then_some(schema), name).await?
            }
            None => Resolved::Unknown,
        };
        match resolved {
            Resolved::Table(entry) if entry.name == table => {
                let described = |column| {
                    let place = Place::Described { table: uses.entries.len(), column };
                    ReturnedColumn { column, places: vec![(Form::Same, place)] }
                };
                let key =
                    entry.table.iter().filter(|table| statement.is_known_by_results() && !table.is_keyless());
                let returned =
                    key.flat_map(|table| &table.key.parts).map(|part| described(part.column)).collect();
                let whole = |role| UsedTable::new(role, &entry, Restriction::default(), None);
                uses.tables.push(whole(Role::Read).with_loads(vec![Load {
                    naming: Naming::Rows,
                    returned,
                    ..Load::default()
                }]));
                uses.tables.push(whole(Role::Saved));
                uses.entries.push(Some(entry));
            }
            // The changes are those of a namesake in another schema.
            Resolved::Table(_) | Resolved::NoTable => {}
            Resolved::Unknown => uses.unresolved.push(table),
        }
    }
    Ok(Some(Arc::new(uses)))
}

/// The rows of a read that count under this coverage.
pub(super) async fn parts_of<'u, R: ReadSession>(
    reader: &mut R,
    read: &Read<R::Statement>,
    uses: &'u TableUses,
    coverage: Coverage,
) -> Result<Vec<Part<'u>>, R::Stop> {
    let statement = &read.statement;
    let mut parts = Vec::from_iter(uses.unresolved_parts());
    for table in uses.with_role(Role::Read) {
        let is_by_key =
            !table.loads.is_empty() && table.loads.iter().all(|load| load.naming != Naming::Search);
        let is_restricted = table.rows.by.filter.is_some() && !table.rows.by.columns.is_empty();
        if !is_by_key
            && (coverage == Coverage::AllTables || coverage == Coverage::RestrictedTables && is_restricted)
        {
            parts.extend(table.parts(&table.rows, PartKeys::All));
            continue;
        }
        for load in &table.loads {
            let keys = PartKeys::only_row(&load.rows, &StatementEvaluator { reader, statement });
            let mut returned = None;
            if let Some(reply) = read.reply().filter(|_| keys.one().is_none() && !load.returned.is_empty()) {
                returned = reader.returned(statement, reply.recorded(), WantedKeys { uses, load }).await?;
            }
            let returned = returned.and_then(|keys| as_evidence(keys, load, uses)).map(Arc::new);
            parts.extend(
                table.parts(&load.rows, keys).map(|part| Part { returned: returned.clone(), ..part }),
            );
        }
    }
    Ok(parts)
}

/// What the returned keys say of a load's rows. A row that is named by its key is loaded even if the result lacks it.
fn as_evidence(keys: ReturnedKeys, load: &LoadedRows, uses: &TableUses) -> Option<ReturnedKeys> {
    let is_same_table = |other: &&UsedTable| other.rows.entry.name == load.rows.entry.name;
    match load.naming {
        Naming::Search => Some(keys),
        // Another statement of the batch may have returned them.
        _ if keys.is_one_of_several() => None,
        Naming::OneRow if keys.has_row() && uses.with_role(Role::Read).filter(is_same_table).count() == 1 => {
            Some(keys)
        }
        Naming::OneRow | Naming::Rows => Some(keys.with_missed_rows()),
    }
}
