//! Conversion of the messages about undecided branches.

use super::{WireError, missing, shown, some_xid, status, undo_key, undo_key_to_wire, wire_status, xid};
use crate::BranchId;
use crate::undecided::{BranchChanges, ListUndecided, Scope, TableColumns, Undecided, UndecidedBranch};
use crate::wire::{self, list_undecided};

pub(super) fn all<A: Into<B>, B>(items: Vec<A>) -> Vec<B> {
    items.into_iter().map(Into::into).collect()
}

impl From<TableColumns> for wire::TableColumns {
    fn from(TableColumns { table, columns }: TableColumns) -> Self {
        Self { table, all: columns.is_none(), columns: columns.unwrap_or_default() }
    }
}

impl From<wire::TableColumns> for TableColumns {
    fn from(wire::TableColumns { table, columns, all }: wire::TableColumns) -> Self {
        Self { table, columns: (!all).then_some(columns) }
    }
}

impl From<ListUndecided> for wire::ListUndecided {
    fn from(ListUndecided { xid, resource, scope, since, max_keys }: ListUndecided) -> Self {
        let whole = |table| wire::TableColumns { table, columns: Vec::new(), all: true };
        let (scope, tables) = match scope {
            Scope::Tables(tables) => (list_undecided::Scope::Tables, tables.into_iter().map(whole).collect()),
            Scope::Keys(keys) => (
                list_undecided::Scope::Tables,
                keys.iter().map(|key| whole(key.table().to_owned())).collect(),
            ),
            Scope::Everything => (list_undecided::Scope::Everything, Vec::new()),
            Scope::Changed(tables) => (list_undecided::Scope::Changed, all(tables.to_vec())),
        };
        Self {
            xid: shown(xid),
            resource,
            scope: scope.into(),
            tables,
            since: since.map(Into::into),
            max_keys,
        }
    }
}

pub(super) fn request(list: wire::ListUndecided) -> Result<ListUndecided, WireError> {
    let scope = match list_undecided::Scope::try_from(list.scope).map_err(|_| missing("a known scope"))? {
        list_undecided::Scope::Tables => {
            Scope::Tables(list.tables.into_iter().map(|one| one.table).collect())
        }
        list_undecided::Scope::Everything => Scope::Everything,
        list_undecided::Scope::Changed => Scope::Changed(list.tables.into_iter().map(Into::into).collect()),
    };
    let (xid, since) = (some_xid(&list.xid)?, list.since.map(Into::into));
    Ok(ListUndecided { xid, resource: list.resource, scope, since, max_keys: list.max_keys })
}

impl From<UndecidedBranch> for wire::UndecidedBranch {
    fn from(branch: UndecidedBranch) -> Self {
        Self {
            xid: branch.xid.to_string(),
            branch: branch.id.as_u64(),
            status: wire_status(branch.status),
            undo_key: undo_key_to_wire(branch.undo_key),
            keys: all(branch.keys),
            shared: all(branch.shared),
            has_more_keys: branch.has_more_keys,
            session: branch.session,
        }
    }
}

pub(super) fn branch(branch: wire::UndecidedBranch) -> Result<UndecidedBranch, WireError> {
    Ok(UndecidedBranch {
        xid: xid(&branch.xid)?,
        id: BranchId::new(branch.branch),
        status: status(branch.status)?,
        undo_key: undo_key(&branch.undo_key)?,
        keys: all(branch.keys),
        shared: all(branch.shared),
        has_more_keys: branch.has_more_keys,
        session: branch.session,
    })
}

impl From<Undecided> for wire::Undecided {
    fn from(Undecided { branches, mark, undone }: Undecided) -> Self {
        Self {
            branches: all(branches),
            mark: Some(mark.into()),
            undone_is_known: undone.is_some(),
            undone: undone.into_iter().flatten().map(BranchId::as_u64).collect(),
        }
    }
}

pub(super) fn answer(list: wire::Undecided) -> Result<Undecided, WireError> {
    Ok(Undecided {
        branches: list.branches.into_iter().map(branch).collect::<Result<_, WireError>>()?,
        mark: list.mark.ok_or_else(|| missing("a mark"))?.into(),
        undone: list.undone_is_known.then(|| list.undone.into_iter().map(BranchId::new).collect()),
    })
}

impl From<BranchChanges> for wire::BranchChanges {
    fn from(BranchChanges { xid, branch, tables }: BranchChanges) -> Self {
        Self { xid: xid.to_string(), branch: branch.as_u64(), tables: all(tables) }
    }
}

pub(super) fn changes(changes: wire::BranchChanges) -> Result<BranchChanges, WireError> {
    let (xid, branch) = (xid(&changes.xid)?, BranchId::new(changes.branch));
    Ok(BranchChanges { xid, branch, tables: all(changes.tables) })
}
