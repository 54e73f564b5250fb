//! Reads an INSERT or REPLACE into a `Block` of the *outline*, which is the structure of a statement: its query blocks, with
//! their tables, conditions and clauses (`crate::outline`).
//!
//! The code works on a `Cursor`, which is a run of tokens with indexes from 0:
//!
//! * `is(at, "A B")` tests whether the token at that index is one of those keywords, and `follows` tests the token before it.
//!   `is_phrase(at, "A B|C")` tests for A followed by B or C.
//! * `part`, `before` and `skip` give a shorter cursor. `span` gives its place among the tokens of the whole text, which is what
//!   the outline stores.
//! * `top_level` and `find` skip what is in parentheses. `next(at)` is the index of the following token, or of the one after the
//!   closing parenthesis if `at` opens one.
//!
//! The `BlockReader` collects the blocks of the whole text, and `reader.expression(…)` hands it the subqueries of an expression.
//! `Unknown` is the error for syntax that is not understood.

use super::{
    Block, Insert, InsertedRows, OnConflict, Unknown, Verb,
    clauses::{self, assignments, is_list_of_rows},
    queries::{BlockReader, begins_with_query},
};
use crate::token::{Cursor, Dialect};

/// Reads the statement from its verb on. The `reader` collects its subqueries.
pub(super) fn block<'a>(
    reader: &mut BlockReader<'a>,
    verb: Verb,
    tokens: Cursor<'a>,
) -> Result<Block, Unknown> {
    let is_postgres = tokens.dialect() == Dialect::Postgres;
    let mut block = Block::new(verb, tokens.span());
    let mut at = clauses::after_modifiers(tokens, verb);
    block.modifiers = tokens.part(1..at).span();

    // `[INTO] table [AS alias] [PARTITION (…)] [(columns)] [OVERRIDING … VALUE]`
    let has_into = tokens.is(at, "INTO");
    if has_into {
        at += 1;
    }
    if !tokens.is_name(at) || is_postgres && !has_into {
        return Err(Unknown::at(tokens.skip(at), "something other than a table"));
    }
    let table = tokens.dotted_name(at);
    at += table.len();
    let mut alias = None;
    if is_postgres && tokens.is(at, "AS") && tokens.is_name(at + 1) {
        alias = Some(tokens.span().start + at + 1);
        at += 2;
    }
    let has_partition = tokens.is(at, "PARTITION") && tokens.is_punct(at + 1, b'(');
    if has_partition {
        at = tokens.next(at + 1);
    }
    // A parenthesis here opens the column list, unless it opens a query. On PostgreSQL the first column may be named `values`,
    // which would look like the start of a query.
    let names_values = tokens.is(at + 1, "VALUES") && tokens.is_any_punct(at + 2, b",)");
    let mut columns = None;
    if tokens.is_punct(at, b'(') && (names_values || !begins_with_query(tokens.skip(at))) {
        let list = tokens.part(at..tokens.next(at));
        reader.expression(list)?;
        columns = Some(list.span());
        at += list.len();
    }
    let mut overriding = None;
    if tokens.is(at, "OVERRIDING") {
        overriding = Some(tokens.part(at..at + 3).span());
        at += 3;
    }

    // The rest is the rows, what happens on a conflict, and RETURNING.
    let rest = tokens.skip(at);
    let returning = rest.top_level().find(|at| rest.is(*at, "RETURNING") && !rest.follows(*at, "AS"));
    let returning = returning.unwrap_or(rest.len());
    let rest = rest.before(returning);
    let conflict = rest.top_level().find(|at| begins_conflict_clause(rest, *at)).unwrap_or(rest.len());

    // MySQL's alias for the new row follows the rows: `VALUES (…) AS new`.
    let mut rows = rest.before(conflict);
    if let Some(word) = rows.find("AS").filter(|word| !is_postgres && is_row_alias(rows, *word)) {
        alias = Some(rows.span().start + word + 1);
        rows = rows.before(word);
    }
    let rows = inserted_rows(reader, rows)?;
    let clause = rest.skip(conflict);
    let on_conflict = if clause.is_empty() { None } else { Some(on_conflict(reader, clause, &mut block)?) };
    clauses::last_clauses(reader, tokens.skip(at + returning), &mut block)?;
    let table = table.span();
    block.insert =
        Some(Box::new(Insert { table, alias, has_partition, columns, overriding, rows, on_conflict }));
    Ok(block)
}

fn begins_conflict_clause(tokens: Cursor<'_>, at: usize) -> bool {
    match tokens.dialect() {
        Dialect::MySql => tokens.is_phrase(at, "ON DUPLICATE KEY UPDATE"),
        // A join's condition may begin with a column named `conflict`.
        Dialect::Postgres => {
            tokens.is_phrase(at, "ON CONFLICT") && (tokens.is_call(at + 1) || tokens.is(at + 2, "ON DO"))
        }
    }
}

/// Whether MySQL's `AS alias [(columns)]` begins at this token, and ends the rows.
fn is_row_alias(rows: Cursor<'_>, word: usize) -> bool {
    let after = rows.skip(word + 2);
    rows.is(0, "VALUES VALUE SET")
        && rows.is_name(word + 1)
        && (after.is_empty() || after.enclosed().is_some())
}

/// Reads where the new rows come from: VALUES, SET, DEFAULT VALUES or a query.
fn inserted_rows<'a>(reader: &mut BlockReader<'a>, rows: Cursor<'a>) -> Result<InsertedRows, Unknown> {
    let list = rows.skip(1);
    if rows.is(0, "VALUES VALUE") && is_list_of_rows(list) {
        for row in list.top_level().filter_map(|open| list.inside(open)) {
            reader.expression(row)?;
        }
        Ok(InsertedRows::Values(list.span()))
    } else if rows.is(0, "SET") && rows.dialect() == Dialect::MySql {
        Ok(InsertedRows::Assigned(assignments(reader, list)?))
    } else if rows.is(0, "DEFAULT") && list.is(0, "VALUES") && list.len() == 1 {
        Ok(InsertedRows::Defaults)
    } else if begins_with_query(rows) {
        reader.add_query(rows);
        Ok(InsertedRows::Query(rows.span()))
    } else {
        Err(Unknown::at(rows, "an INSERT without VALUES or a query"))
    }
}

/// Reads `ON DUPLICATE KEY UPDATE …`, or `ON CONFLICT [target] DO NOTHING | DO UPDATE SET … [WHERE …]`.
fn on_conflict<'a>(
    reader: &mut BlockReader<'a>,
    clause: Cursor<'a>,
    block: &mut Block,
) -> Result<OnConflict, Unknown> {
    if clause.dialect() == Dialect::MySql {
        // Skip the four words `ON DUPLICATE KEY UPDATE`. MySQL has no conflict target, so that span is empty.
        block.assignments = assignments(reader, clause.skip(4))?;
        return Ok(OnConflict { target: clause.before(0).span(), updates: true, is_conditional: false });
    }

    // The target is what stands between `ON CONFLICT` and `DO`, such as `(id)`.
    let word = clause.find("DO").unwrap_or(clause.len());
    let target = clause.part(2..word);
    reader.expression(target)?;
    let action = clause.skip(word + 1);
    if action.is(0, "NOTHING") && action.len() == 1 {
        return Ok(OnConflict { target: target.span(), updates: false, is_conditional: false });
    }
    if !action.is_phrase(0, "UPDATE SET") {
        return Err(Unknown::at(action, "an unknown action of ON CONFLICT"));
    }
    let condition = action.find("WHERE").unwrap_or(action.len());
    block.assignments = assignments(reader, action.part(2..condition))?;
    reader.expression(action.skip(condition))?;
    Ok(OnConflict { target: target.span(), updates: true, is_conditional: condition < action.len() })
}
