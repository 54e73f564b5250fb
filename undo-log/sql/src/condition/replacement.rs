//! Replaces a table in a read by a query in parentheses, and says how the read uses that table's columns.
//!
//! At `read_committed`, the proxy can answer a read from the before images of undecided rows. It does so by putting a query that
//! yields the committed rows in the table's place: `FROM t` becomes `FROM (SELECT …) AS t`.
//!
//! A `TableUse` is one place in which the statement names a table. Its `block` is the SELECT that has this place, its `source` is
//! the table's entry in that FROM clause, and its `reference()` is the alias, or else the table's name. Its `path()` is the parts
//! of the name as written, such as the schema and the table.
//!
//! `conditions` describes the whole statement. Its `outline` has the tokens, and a `Span` is a range of their indexes.
//! `conditions.column(at, table)` finds the stored column that the token at this index names. A *stored* column is one that is
//! not generated. A list of words, as in `has("A B")`, means any one of them.

use super::{TableUse, mentions::SYSTEM_COLUMNS, named_item};
use crate::{
    outline::{Block, ClauseKind, Outline, Verb},
    table::Table,
    token::{Cursor, Span},
};
use std::ops::Range;

/// Some tokens of a statement, and the text that takes their place. An empty span inserts it after the token before.
pub type Edit = (Span, String);

/// What a read does with a column. Each use depends on more of the column's type than the one before it. On MySQL the replacement
/// turns a column into an expression, whose type may differ, so the caller allows only certain uses for each type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ColumnUse {
    /// It only returns the values.
    Returned,
    /// It also has the column as an item of ORDER BY.
    Sorted,
    /// Anything else, such as a comparison or a sum.
    Computed,
}

impl<'a> TableUse<'a> {
    /// A number that tells this use from the others in its statement.
    pub fn position(&self) -> usize {
        self.name().span().start
    }

    /// The stored columns on which the result of a read may depend. `None` stands for all.
    /// `generated` has the table's generated columns, each of which may follow from any other.
    pub fn read_columns(&self, table: &Table, generated: &[&str]) -> Option<Vec<String>> {
        let all = self.conditions.outline.cursor();
        // Find a name that is no stored column, and may still depend on this table's row.
        let is_unknown_column = |at: usize| {
            let Some(name) = all.lower_name(at) else { return false };
            if self.conditions.column(at, table).is_some() {
                return false;
            }

            // On PostgreSQL, `bill.total` may call `total(bill)`. `is_qualifier` says that the name before the dot may mean this
            // table.
            let is_qualified = at > 1 && all.follows_punct(at, b'.') && self.is_qualifier(at - 2);
            let may_be_call = is_qualified && !self.name().span().contains(&at);
            may_be_call || generated.iter().chain(&SYSTEM_COLUMNS).any(|other| other.to_lowercase() == name)
        };
        let is_unreadable = |at: usize| all.is_name(at) && all.name(at).is_none();

        // `t AS x (a, b)` renames columns, so the names in the statement say nothing. With PARTITION or TABLESAMPLE
        // (`is_partial`), the rows are chosen by something that the statement does not name.
        if self.source.renames_columns
            || self.source.is_partial
            || all.indexes().any(|at| is_unreadable(at) || is_unknown_column(at))
        {
            return None;
        }

        // Otherwise they are the columns that the statement names, or all if it has a `*`.
        self.used_columns(table)
    }

    /// Whether a query with the table's columns means the same in its place.
    pub fn is_replaceable(&self, table: &Table) -> bool {
        self.can_be_query(|at| self.conditions.column(at, table).is_some())
    }

    /// Whether this is a use of a view whose defining query means the same in its place. The statement must have no WITH, because
    /// a common table expression could take the name of one of the view's tables.
    pub fn is_expandable(&self) -> bool {
        self.can_be_query(|_| false)
            && self.source.hints.is_empty()
            && !self.conditions.outline.cursor().has("WITH")
    }

    /// Whether a query in parentheses can take the table's place. `is_own_column` tells whether the token at this index names a
    /// stored column.
    ///
    /// The statement must be a plain read that locks nothing and stores nothing (INTO). It must not need what only a real table
    /// has: a full-text index (MATCH), ONLY, PARTITION, TABLESAMPLE, or a system column such as `ctid`.
    fn can_be_query(&self, is_own_column: impl Fn(usize) -> bool) -> bool {
        let all = self.conditions.outline.cursor();
        let is_system_column = |at: usize| {
            !is_own_column(at) && all.lower_name(at).is_some_and(|name| SYSTEM_COLUMNS.contains(&&*name))
        };
        // In `FROM a.t, b.t` both tables are referred to as `t`. The replacement has no schema that could tell the two apart.
        let is_namesake =
            |other: TableUse<'_>| other.reference() == self.reference() && other.path() != self.path();

        // The statement must be a plain read.
        let only_reads =
            |block: &Block| matches!(block.verb, Verb::Select | Verb::Values) && block.locking.is_empty();
        let first_word = all.indexes().find(|at| !all.is_punct(*at, b'(')).unwrap_or(0);
        if !self.conditions.blocks().iter().all(only_reads) || !all.is(first_word, "SELECT WITH") {
            return false;
        }

        // `FROM ONLY t` needs a table. `FETCH FIRST 10 ROWS ONLY` does not.
        let has_only = all.indexes().any(|at| all.is(at, "ONLY") && !all.follows(at, "ROW ROWS"));
        if has_only || all.has("INTO MATCH") || all.indexes().any(is_system_column) {
            return false;
        }
        if self.source.renames_columns || self.source.is_partial {
            return false;
        }

        // The name must mean one real table, and none that a WITH clause defines.
        !self.may_be_common_table() && !self.conditions.uses().any(is_namesake)
    }

    /// MySQL's index hints, as written.
    pub fn hints(&self) -> &'a str {
        self.conditions.outline.part(&self.source.hints).text()
    }

    /// The edits that put `query` in the table's place. They remove its index hints, and the schema from the names of its columns.
    pub fn replace(&self, query: &str) -> Vec<Edit> {
        let all = self.conditions.outline.cursor();
        let name = self.name();
        let mut edits = Vec::new();
        if !self.source.hints.is_empty() {
            edits.push((self.source.hints.clone(), String::new()));
        }
        if self.source.alias.is_some() {
            edits.push((name.span(), format!("({query})")));
            return edits;
        }

        edits.push((name.span(), format!("({query}) AS {}", name.skip(name.len() - 1).text())));
        // A derived table has no schema, so `db.t.c` must become `t.c`.
        let has_schema = |at: &usize| {
            all.is_name(*at)
                && all.is_punct(at + 1, b'.')
                && all.name(at + 2) == self.reference()
                && all.is_punct(at + 3, b'.')
        };
        edits.extend(all.indexes().filter(has_schema).map(|at| (at..at + 2, String::new())));
        edits
    }

    /// Returns an edit if the block groups by the table's whole primary key. PostgreSQL lets such a query select the table's
    /// other columns. The replacement has no key, so this edit adds these quoted `columns` to such a GROUP BY. That leaves the
    /// groups as they are.
    pub fn group_by_also(&self, table: &Table, columns: &[String]) -> Option<Edit> {
        let outline = &self.conditions.outline;
        let body = outline.part(&self.block.clause(ClauseKind::GroupBy)?.body);

        // Whether an item of GROUP BY names this column. `may_own` excludes a name that is qualified with another table.
        let is_grouped = |column: usize| {
            body.items().into_iter().map(|item| self.result_at(item).unwrap_or(item)).any(|item| {
                let span = item.span();
                item.is_dotted_name()
                    && self.may_own(&span)
                    && self.conditions.column(span.end - 1, table) == Some(column)
            })
        };
        let reference = outline.cursor().one(self.source.reference()?).text();
        let added = columns.iter().map(|column| format!(", {reference}.{column}")).collect();
        let end = body.span().end;
        table.key.parts.iter().all(|part| is_grouped(part.column)).then_some((end..end, added))
    }

    /// The expression in the select list that a position such as the one in `GROUP BY 1` stands for.
    fn result_at(&self, position: Cursor<'_>) -> Option<Cursor<'a>> {
        let number: usize = position.text().parse().ok()?;
        let item = self.block.results.get(number.checked_sub(1)?)?;
        let (expression, _) = named_item(self.conditions.outline.part(item));
        Some(expression)
    }

    /// What the statement does with this column. A column of another table with the same name counts too.
    pub fn use_of(&self, column: &str) -> ColumnUse {
        let outline = &self.conditions.outline;
        let all = outline.cursor();
        let block = self.block;
        let is_main = matches!(outline.main_block(), Ok(Some(main)) if std::ptr::eq(main, block));
        let items_of =
            |kind| block.clause(kind).map(|clause| outline.part(&clause.body).items()).unwrap_or_default();
        let without_direction = |item: Cursor<'a>| item.before(item.find("ASC DESC").unwrap_or(item.len()));
        let sorted = Vec::from_iter(items_of(ClauseKind::OrderBy).into_iter().map(without_direction));
        let grouped = items_of(ClauseKind::GroupBy);

        // A number in ORDER BY or GROUP BY stands for an item of the select list. A parameter may be such a number.
        let has_position = sorted.iter().chain(&grouped).any(|item| item.unwrapped().is_value(0));
        // In these cases the statement may compare the column's values where it does not name the column: in an enclosing query,
        // a set operation such as UNION (`is_operand`), `ORDER BY 1`, a natural join or DISTINCT.
        if !is_main || block.is_operand || has_position || all.has("NATURAL DISTINCT DISTINCTROW") {
            return ColumnUse::Computed;
        }

        // Other clauses may refer to the column by its name in the result. Collect those names, and the items of the select list
        // that are just this column. `named_item` splits an item into its expression and its name.
        let is_column = |name: Cursor<'_>| {
            name.is_dotted_name() && name.last_name().is_some_and(|name| name.eq_ignore_ascii_case(column))
        };
        let mut names = vec![column.to_lowercase()];
        let mut returned = Vec::new();
        for item in &block.results {
            let (value, name) = named_item(outline.part(item));
            if is_column(value) {
                names.extend(name.map(|name| name.to_lowercase()));
                returned.push(item);
            }
        }

        // Classify each mention of the column or of its alias by where it stands. The most demanding use counts.
        let use_at = |at: usize| {
            if returned.iter().any(|item| item.contains(&at)) {
                ColumnUse::Returned
            } else if sorted.iter().any(|item| item.is_dotted_name() && item.span().contains(&at)) {
                ColumnUse::Sorted
            } else {
                ColumnUse::Computed
            }
        };
        let mentions =
            all.indexes().filter(|at| all.lower_name(*at).is_some_and(|name| names.contains(&name)));
        mentions.map(use_at).max().unwrap_or(ColumnUse::Returned)
    }
}

/// Applies edits to the client's `text`. They must not overlap, unless they are equal.
///
/// The spans refer to the `outline`, which was built from the statement's template: its text with markers in place of the values.
/// `source_of` maps a byte range of the template to the matching range of `text`.
pub fn edited(
    text: &[u8],
    outline: &Outline<'_>,
    source_of: impl Fn(Range<usize>) -> Range<usize>,
    mut edits: Vec<Edit>,
) -> Vec<u8> {
    edits.sort_by_key(|(range, _)| (range.start, range.end));
    edits.dedup();
    let mut result = Vec::new();
    let mut copied = 0;
    for (span, replacement) in edits {
        let range = if span.is_empty() {
            let end = source_of(outline.bytes(&(span.end - 1..span.end))).end;
            end..end
        } else {
            source_of(outline.bytes(&span))
        };
        result.extend(&text[copied..range.start]);
        result.extend(replacement.as_bytes());
        copied = range.end;
    }
    result.extend(&text[copied..]);
    result
}
