//! Bounds the rows that an UPDATE or DELETE can match, by the key values in its condition.
//!
//! `WHERE id IN (1, 2)` *pins* `id` to two values, so the write can match at most two rows if `id` is a unique key. If it reports
//! that many, no undecided change can have hidden a further row from it, so the check for missed rows has nothing to find. A
//! *conjunct* is one of the parts that AND joins.
//!
//! A `Fragment` is a piece of the statement's SQL that can be copied into the proxy's own query. `Values` are the literals and
//! parameters of one run, and `Filled` is a query with those filled in.

use super::{
    constants::{first_uses, is_constant},
    fragment::{Filled, Fragment, Values},
    lexer::outline,
    write::Write,
};
use crate::{
    outline::{Block, Comparison, Outline},
    table::{Key, Table},
    token::LISTED,
};
use std::collections::BTreeMap;

/// The conjuncts of a write's WHERE clause that compare a column of its table with constants.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Comparisons {
    /// For each column with `=` or IN, the number of values that it may have.
    pinned: BTreeMap<String, u64>,
    /// Each conjunct that can be copied into another query, with the name of its column.
    conjuncts: Vec<(String, Fragment)>,
}

impl Comparisons {
    /// Finds the comparisons of a write. A WHERE clause that is not understood has none, and so may match any row.
    pub fn of_outline(outline: &Outline<'_>) -> Self {
        let mut found = Self::default();
        let all = outline.cursor();
        let (Ok(Some(block)), Ok(sql)) = (outline.main_block(), std::str::from_utf8(all.sql())) else {
            return found;
        };
        let Some((_, reference)) = block.target() else { return found };

        // `first_uses` maps each parameter, such as `$1`, to the token at which the statement first uses it.
        let first_uses = first_uses(outline);
        for (column, comparison) in own_comparisons(outline, block, reference) {
            let value = outline.part(&comparison.value);
            if !is_constant(value) {
                continue;
            }

            // Only `=` and IN list their values. Any other comparison pins nothing.
            if let Some(values) = outline.listed_values(comparison) {
                found.pinned.insert(column.clone(), values.len() as u64);
            }

            // Keep its text for another query, unless the statement uses one of its parameters earlier. The first use decides a
            // parameter's type, so a query with only the later use might read the client's value as another type.
            let is_reused = |at: usize| {
                first_uses.get(all.spelling(at)).is_some_and(|first| *first < comparison.value.start)
            };
            let unqualified = all.part(comparison.columns[0].end - 1..comparison.value.end);
            // `unqualified` runs from the column's own name to the end of the value: `id = 7` for `t.id = 7`. It would be empty
            // for `7 = id`, and unbalanced for `(id) = 7`.
            let is_copyable = !unqualified.is_empty() && !unqualified.is_punct(1, b')');
            if is_copyable && !comparison.value.clone().any(is_reused) {
                found.conjuncts.extend(Fragment::of(sql, unqualified.tokens()).map(|text| (column, text)));
            }
        }
        found
    }

    /// Like [`Self::of_outline`], for a text. `standard` is the session's `standard_conforming_strings`.
    pub fn of(sql: &str, standard: bool, write: &Write) -> Self {
        outline(&sql[..write.end], standard).map(|outline| Self::of_outline(&outline)).unwrap_or_default()
    }

    /// The most rows that the write can match, if its WHERE clause lists the values of a unique key.
    ///
    /// With the key `(a, b)`, `a IN (1, 2) AND b IN (3, 4, 5)` matches at most 2 × 3 rows. The smallest bound of all keys counts.
    pub fn max_matches(&self, table: &Table) -> Option<u64> {
        let combinations = |key: &Key| {
            key.parts.iter().try_fold(1_u64, |all, part| {
                all.checked_mul(*self.pinned.get(&table.columns[part.column].name)?)
            })
        };
        table.unique_keys().filter_map(combinations).min()
    }

    /// The conjuncts on these columns, joined by AND, with the values of one run. A conjunct is left out if the statement uses
    /// one of its parameters earlier, because that use decides the parameter's type. `None` if no conjunct remains.
    pub fn condition_on(&self, values: Values<'_>, columns: &[&str]) -> Option<Filled> {
        let mut parts = Vec::new();
        let mut params = Vec::new();
        for (column, conjunct) in &self.conjuncts {
            if columns.contains(&column.as_str()) && !conjunct.repeats_parameter(values) {
                parts.push(conjunct.fill(values, &mut params)?);
            }
        }
        (!parts.is_empty()).then(|| Filled { sql: parts.join(" AND "), params })
    }
}

/// The comparisons in a block's WHERE clause whose column may belong to the table that `reference` names, each with that column's name.
pub fn own_comparisons<'b>(
    outline: &Outline<'_>,
    block: &'b Block,
    reference: usize,
) -> Vec<(String, &'b Comparison)> {
    // The lexer may drop the elements of a list after its first `LISTED`. A statement this long may thus lack some values, so no
    // comparison is returned.
    if outline.cursor().len() >= LISTED {
        return Vec::new();
    }
    let reference = outline.cursor().name(reference);
    let own = |comparison: &'b Comparison| {
        let column = outline.part(comparison.column()?);
        let may_be_own = column.len() == 1 || column.qualifier() == reference;
        if may_be_own { Some((column.last_name()?, comparison)) } else { None }
    };
    block.conjuncts.iter().filter_map(|conjunct| own(conjunct.comparison.as_ref()?)).collect()
}
