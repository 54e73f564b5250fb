//! Converts an `Inspection` into its JSON body. An inspection is a proxy's comparison of a branch's images with the current rows.

use super::{BranchRows, Column, Row};
use atone_protocol::{BranchId, InspectedColumn, InspectedRow, Inspection, Xid};

impl BranchRows {
    /// Without the branch's status and reason.
    pub fn new(xid: Xid, id: BranchId, resource: &str, inspection: Inspection) -> Self {
        Self {
            xid: xid.to_string(),
            branch: id.to_string(),
            resource: resource.to_owned(),
            record: inspection.record,
            in_the_way: inspection.in_the_way,
            as_left: inspection.as_left,
            as_before: inspection.as_before,
            unknown: inspection.unknown,
            trouble: inspection.trouble,
            rows: inspection.rows.into_iter().map(row).collect(),
            more: inspection.more,
            ..Self::default()
        }
    }
}

/// Converts one row. In an `InspectedRow`, the flags `before`, `after` and `current` say whether the row existed before the
/// branch, after it, and now. For an operator's resolution, `becomes` says whether the row exists afterwards. A column gets each
/// of its four values only if the row exists at that time. JSON null is SQL NULL.
fn row(row: InspectedRow) -> Row {
    let column = |column: InspectedColumn| Column {
        column: column.name,
        before: row.before.then_some(column.before),
        after: row.after.then_some(column.after),
        current: row.current.then_some(column.current),
        becomes: (row.becomes == Some(true)).then_some(column.becomes),
        differs: column.differs,
    };
    Row {
        table: row.table,
        key: row.key,
        state: row.state,
        remains: row.becomes,
        columns: row.columns.into_iter().map(column).collect(),
    }
}
