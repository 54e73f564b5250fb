//! What must hold for any input. The fuzz targets in `tests/fuzz` and the seeded tests beside this file call these.

#![allow(unreachable_pub, reason = "the fuzz targets are another crate")]

use atone_sql::stored_code::{Code, View};
use atone_sql::{
    counter::set_items,
    mysql::{analyze, sql},
    postgres,
    token::Token,
};
use atone_undo_log::images;
use atone_undo_log::{images::mysql as mysql_images, record::UndoRecord};
use std::ops::Range;

/// Parts must lie within the text, in order and without overlap.
fn assert_ordered(text: &[u8], parts: impl IntoIterator<Item = Range<usize>>) {
    let mut end = 0;
    for part in parts {
        assert!(
            end <= part.start && part.start <= part.end && part.end <= text.len(),
            "{part:?} after {end}"
        );
        end = part.end;
    }
}

/// The MySQL lexer and classifiers. The first byte selects the SQL mode.
pub fn mysql_sql(input: &[u8]) {
    let Some((flags, text)) = input.split_first() else { return };
    let mode = sql::SqlMode {
        ansi_quotes: flags & 1 != 0,
        no_backslash_escapes: flags & 2 != 0,
        double_byte: (flags & 4 != 0).then_some(sql::DoubleByte::Gbk),
    };
    assert_ordered(text, sql::tokens(text, mode).iter().flatten().map(Token::span));
    assert_ordered(text, analyze::split(text, mode).into_iter().flatten());
    let _ = (analyze::classify(text, mode), analyze::names_in(text, mode), analyze::may_commit(text, mode));
    let _ = analyze::taken(text, mode);
    let locking = match analyze::locks(text, mode) {
        analyze::Locks::Of(locking) => Some(locking),
        _ => analyze::nested_locks(text, mode),
    };
    if let Some(read) = locking {
        let (tables, outer) = (read.from..read.condition, read.nested.map(|nested| nested.order));
        let clauses = [Some(tables), read.filter, read.order, read.limit, Some(read.clause), outer];
        assert_ordered(text, clauses.into_iter().flatten());
    }
    let _ = (analyze::may_be_syntax_error(text, mode), sql::in_utf8(text, mode, "utf8mb4"));
    let (Ok(write), Ok(utf8)) = (analyze::analyze_write(text, mode), str::from_utf8(text)) else { return };
    for span in [Some(&write.target), write.tail.as_ref(), write.order.as_ref()].into_iter().flatten() {
        assert!(utf8.get(span.clone()).is_some(), "{span:?}");
    }
    assert_eq!(write.rows.iter(text, mode).count(), write.rows.count);
    for row in write.rows.iter(text, mode) {
        assert_ordered(text, row.iter().map(|value| value.span.clone()));
        for value in row.iter() {
            let _ = analyze::check_insert_key(utf8, mode, &write, value, "id");
        }
    }
    let _ = (analyze::assigned_on_conflict(utf8, mode, &write), analyze::evaluation(utf8, mode, &write));
    for at in 0..write.values.len() {
        let _ = analyze::assigns_itself(utf8, mode, &write, at);
        let _ = analyze::check_update_key(utf8, mode, &write, at);
    }
}

/// The PostgreSQL lexer and classifiers. The first byte selects `standard_conforming_strings`.
pub fn postgres_sql(input: &[u8]) {
    let Some((flags, text)) = input.split_first() else { return };
    let standard = flags & 1 == 0;
    assert_ordered(text, postgres::tokens(text, standard).iter().flatten().map(Token::span));
    assert_ordered(text, postgres::split(text, standard).into_iter().flatten());
    let _ =
        (postgres::classify_either_way(text), postgres::prepares_read(text), postgres::prepared_names(text));
    let (class, Ok(utf8)) = (postgres::classify(text, standard), str::from_utf8(text)) else { return };
    let _ = (postgres::locks_beside_write(utf8), postgres::skipped_tables(utf8, standard));
    let _ = images::postgres::ExpectedRows::of(utf8, standard, &class).map(|rows| rows.query(utf8, &[None]));
    if let postgres::Class::Write(write) = class {
        let rewrite = images::postgres::rewrite_write(
            &write,
            utf8,
            images::postgres::Columns { old_rows: true, stamp: true },
            None,
        );
        assert!(rewrite.apply_to_template(utf8).starts_with(&utf8[..write.end]));
    }
}

/// The outline of either dialect, and the conditions that follow from it. The first byte selects the dialect.
pub fn outline(input: &[u8]) {
    let Some((flags, Ok(text))) = input.split_first().map(|(flags, text)| (flags, str::from_utf8(text)))
    else {
        return;
    };
    let mode = sql::SqlMode::default();
    let (outline, conditions) = if flags & 1 == 0 {
        (sql::outline(text, mode), mysql_images::conditions(text, mode))
    } else {
        (postgres::outline(text, true), postgres::conditions(text, true))
    };
    let Ok(outline) = outline else { return };
    let all = outline.cursor();
    let _ =
        (Code::of_statement(&outline), Code::of_body(all, ["p"].into_iter(), &|_| None), View::of(&outline));
    assert_ordered(text.as_bytes(), outline.statements().iter().map(|statement| statement.span.clone()));
    let _ = (
        set_items(&outline),
        analyze::tables_read(&outline),
        analyze::Selection::of(text, mode).locked(true),
    );
    if let Some(conditions) = &conditions {
        let _ = (conditions.inserted_constants(), conditions.table_names());
        conditions
            .uses()
            .for_each(|one| drop((one.constants(), one.restriction(), one.is_only_read(), one.is_locked())));
    }
    let Ok(blocks) = outline.blocks() else { return };
    for block in blocks {
        let clauses = block.clauses.iter().map(|clause| clause.span.clone());
        assert_ordered(
            text.as_bytes(),
            std::iter::once(block.span.start..block.modifiers.end).chain(clauses),
        );
        assert_ordered(text.as_bytes(), block.conjuncts.iter().map(|conjunct| conjunct.span.clone()));
        assert!(
            block.span.end <= all.len()
                && block.clauses.iter().all(|clause| clause.span.end <= block.span.end)
        );
    }
}

/// The undo record. The input is also tried as a body under a valid header, since no fuzzer guesses a checksum.
pub fn undo_record(input: &[u8]) {
    let Some((version, body)) = input.split_first() else { return };
    let (length, checksum) = ((body.len() as u32).to_le_bytes(), crc32fast::hash(body).to_le_bytes());
    for bytes in [input, &[&[*version, 0][..], &length, &checksum, body].concat()] {
        if let Ok(record) = UndoRecord::decode(bytes) {
            assert_eq!(UndoRecord::decode(&record.encode()), Ok(record));
        }
    }
}
