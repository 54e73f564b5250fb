//! Conversion of inspected rows to and from protobuf.
//!
//! An *inspection* compares a branch's row images with the rows as they are now, for an operator. The domain types are documented
//! in `crate::inspection`. Their field `becomes`, which says what an operator's resolution would make of a row, has no protobuf
//! form. Only resolutions use it, and those travel as JSON.

use crate::wire;
use crate::{InspectedColumn, InspectedRow, Inspection};

impl From<Inspection> for wire::Inspection {
    fn from(l: Inspection) -> Self {
        Self {
            record: l.record,
            in_the_way: l.in_the_way,
            as_left: l.as_left,
            as_before: l.as_before,
            unknown: l.unknown,
            more: l.more,
            trouble: l.trouble,
            rows: l.rows.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<wire::Inspection> for Inspection {
    fn from(l: wire::Inspection) -> Self {
        Self {
            record: l.record,
            in_the_way: l.in_the_way,
            as_left: l.as_left,
            as_before: l.as_before,
            unknown: l.unknown,
            more: l.more,
            trouble: l.trouble,
            rows: l.rows.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<InspectedRow> for wire::InspectedRow {
    fn from(l: InspectedRow) -> Self {
        Self {
            table: l.table,
            key: l.key,
            state: l.state,
            before: l.before,
            after: l.after,
            current: l.current,
            columns: l.columns.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<wire::InspectedRow> for InspectedRow {
    fn from(l: wire::InspectedRow) -> Self {
        Self {
            table: l.table,
            key: l.key,
            state: l.state,
            before: l.before,
            after: l.after,
            current: l.current,
            becomes: None,
            columns: l.columns.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<InspectedColumn> for wire::InspectedColumn {
    fn from(l: InspectedColumn) -> Self {
        Self { name: l.name, before: l.before, after: l.after, current: l.current, differs: l.differs }
    }
}

impl From<wire::InspectedColumn> for InspectedColumn {
    fn from(l: wire::InspectedColumn) -> Self {
        Self {
            name: l.name,
            before: l.before,
            after: l.after,
            current: l.current,
            becomes: None,
            differs: l.differs,
        }
    }
}
