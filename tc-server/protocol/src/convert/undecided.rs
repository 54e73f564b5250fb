//! Conversion of the messages about undecided branches.
//!
//! A branch is *undecided* until its global transaction commits or the branch is undone. The domain types are documented in
//! `crate::undecided`.

use super::{WireError, status, undo_key, undo_key_to_wire, wire_status, xid};
use crate::BranchId;
use crate::undecided::{BranchChanges, TableColumns, UndecidedBranch};
use crate::wire;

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

impl From<BranchChanges> for wire::BranchChanges {
    fn from(BranchChanges { xid, branch, tables }: BranchChanges) -> Self {
        Self { xid: xid.to_string(), branch: branch.as_u64(), tables: all(tables) }
    }
}

pub(super) fn changes(changes: wire::BranchChanges) -> Result<BranchChanges, WireError> {
    let xid = xid(&changes.xid)?;
    let branch = BranchId::new(changes.branch);
    Ok(BranchChanges { xid, branch, tables: all(changes.tables) })
}
