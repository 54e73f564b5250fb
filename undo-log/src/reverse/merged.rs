//! One reverse statement for many rows of a table.

use super::{Step, unique_columns};
use crate::{
    mysql, postgres,
    table::{Many, Row, Table},
};

impl Step<'_> {
    /// Whether both insert, both delete or both update.
    pub fn is_like(&self, other: &Self) -> bool {
        (self.from.is_some(), self.to.is_some()) == (other.from.is_some(), other.to.is_some())
    }
}

/// One step with the effect of these, which are alike and write different rows of `table`. It has no images. None if
/// they must run one by one.
pub fn merged<'r>(table: &Table, steps: &[&Step<'_>]) -> Option<Step<'r>> {
    let from: Vec<&Row> = steps.iter().filter_map(|step| step.from.as_deref()).collect();
    let to: Vec<&Row> = steps.iter().filter_map(|step| step.to.as_deref()).collect();
    let is_postgres = postgres::reverse::is_postgres(table);
    let many = if from.is_empty() {
        Many::Insert(to)
    } else if to.is_empty() {
        Many::Delete(from)
    } else if table.is_keyless() {
        return None;
    } else {
        let changes = |column: usize| from.iter().zip(&to).any(|(from, to)| from.0[column] != to.0[column]);
        // MySQL updates by an upsert, which must conflict with no row but its own.
        let may_conflict =
            || table.derived.iter().any(|index| !index.links()) || unique_columns(table).any(changes);
        if table.key.parts.iter().any(|part| changes(part.column)) || !is_postgres && may_conflict() {
            return None;
        }
        let changed = (0..table.columns.len()).filter(|column| changes(*column)).collect();
        Many::Update(to, changed)
    };
    let (sql, params) = match is_postgres {
        true => postgres::reverse::statement_for_many(table, &many)?,
        false => (mysql::reverse::statement_for_many(table, &many)?, Vec::new()),
    };
    let rows = steps.iter().flat_map(|step| &step.rows).copied().collect();
    Some(Step { rows, sql, params, from: None, to: None })
}
