//! Tests of undo plans, including key changes and forced undos.

use super::{Parameter, Step, Verdict, as_found, force, reverse};
use crate::record::{Change, RowEntry, Shape, UndoRecord};
use atone_sql::table::{Column, ColumnKind, Key, KeyPart, Row, Table};

fn table() -> Table {
    let column = |name: &str| Column { name: name.into(), kind: ColumnKind::Number };
    Table {
        schema: "s".into(),
        name: "t".into(),
        columns: vec![column("id"), column("v")],
        key: Key { name: "PRIMARY".into(), parts: vec![KeyPart { column: 0, prefix: None }] },
        uniques: Vec::new(),
        derived: Vec::new(),
        referenced: Vec::new(),
        parents: Vec::new(),
        auto_increment: None,
        insert_order: Vec::new(),
        defaults: Vec::new(),
        storage: Vec::new(),
        only: false,
        builtins: Default::default(),
    }
}

fn row(id: u32, v: u32) -> Row {
    Row(vec![Some(id.to_string().into()), Some(v.to_string().into())])
}

/// Entries 0, 1, 2 … have the keys 1, 2, 3 ….
fn record(after: Vec<Option<Row>>, changes: Vec<(u32, Option<Row>, Option<u32>)>) -> UndoRecord {
    let row_entry = |(at, after): (usize, Option<Row>)| {
        let key = (at + 1).to_string();
        RowEntry {
            table: 0,
            key: vec![key.clone().into()],
            canonical: Default::default(),
            shown: key.into(),
            after,
        }
    };
    UndoRecord {
        tables: vec![Shape::of(&table()).into()],
        rows: after.into_iter().enumerate().map(row_entry).collect(),
        changes: changes
            .into_iter()
            .map(|(row, before, moved_to)| Change { row, before, moved_to })
            .collect(),
        orphans: Vec::new(),
        counters: Vec::new(),
        large_objects: Vec::new(),
        time_zone: None,
    }
}

fn shown(record: &UndoRecord, step: &Step<'_>) -> String {
    format!("{:?} {}", step.rows, step.statement(record, &table()).unwrap().sql)
}

fn steps(record: &UndoRecord, current: &[Option<Row>]) -> Vec<String> {
    match reverse(record, &[table()], current) {
        Verdict::Undo(steps) => steps.iter().map(|step| shown(record, step)).collect(),
        other => vec![format!("{other:?}")],
    }
}

#[test]
fn a_shift_goes_back_from_its_free_end() {
    let record = record(
        vec![None, Some(row(2, 10)), Some(row(3, 20))],
        vec![(1, Some(row(2, 20)), Some(2)), (0, Some(row(1, 10)), Some(1))],
    );
    let first: Vec<Option<Row>> = record.first_images().into_iter().map(|r| r.cloned()).collect();
    assert_eq!(first, [Some(row(1, 10)), Some(row(2, 20)), None]);
    let left: Vec<Option<Row>> = record.rows.iter().map(|r| r.after.clone()).collect();
    assert_eq!(
        steps(&record, &left),
        [
            "[0, 1] UPDATE `s`.`t` SET `id` = 1 WHERE `id` IN (2)",
            "[1, 2] UPDATE `s`.`t` SET `id` = 2 WHERE `id` IN (3)"
        ]
    );
}

#[test]
fn onto_a_deleted_row_and_deleted_in_turn() {
    // 2 is deleted, 1 moves there and is changed, then it is deleted too.
    let record = record(
        vec![None, None],
        vec![
            (1, Some(row(2, 20)), None),
            (0, Some(row(1, 10)), Some(1)),
            (1, Some(row(2, 10)), None),
            (1, Some(row(2, 11)), None),
        ],
    );
    assert_eq!(
        steps(&record, &[None, None]),
        [
            "[1] INSERT INTO `s`.`t` (`id`, `v`) VALUES (2, 11)",
            "[1] UPDATE `s`.`t` SET `v` = 10 WHERE `id` IN (2)",
            "[0, 1] UPDATE `s`.`t` SET `id` = 1 WHERE `id` IN (2)",
            "[1] INSERT INTO `s`.`t` (`id`, `v`) VALUES (2, 20)",
        ]
    );
}

/// Key 1 became 2, and then 3.
fn record_of_two_moves() -> UndoRecord {
    let moves = vec![(0, Some(row(1, 10)), Some(1)), (1, Some(row(2, 10)), Some(2))];
    record(vec![None, None, Some(row(3, 10))], moves)
}

#[test]
fn an_end_that_is_as_it_was_is_left_alone() {
    let record = record(vec![None, Some(row(2, 10))], vec![(0, Some(row(1, 10)), Some(1))]);
    assert_eq!(steps(&record, &[Some(row(1, 10)), None]), Vec::<String>::new());
    assert_eq!(
        steps(&record, &[Some(row(1, 10)), Some(row(2, 10))]),
        ["[1] DELETE FROM `s`.`t` WHERE `id` IN (2)"]
    );
    let dirty = steps(&record, &[None, None]);
    assert!(dirty[0].contains("was deleted by someone else"), "{dirty:?}");
    let twice = record_of_two_moves();
    assert!(steps(&twice, &[None, None, None])[0].contains("was deleted by someone else"));
    let dirty = steps(&record, &[None, Some(row(2, 11))]);
    assert!(dirty[0].contains("was changed by someone else"), "{dirty:?}");
}

#[test]
fn a_record_whose_moves_contradict_its_rows_is_damaged() {
    let record = record(vec![Some(row(1, 5)), Some(row(2, 10))], vec![(0, Some(row(1, 10)), Some(1))]);
    let left: Vec<Option<Row>> = record.rows.iter().map(|r| r.after.clone()).collect();
    assert!(steps(&record, &left)[0].contains("Damaged"));
}

/// A PostgreSQL table with names that need quotes.
fn postgres_table() -> Table {
    let column =
        |name: &str, kind: &str| Column { name: name.into(), kind: ColumnKind::Postgres(kind.into()) };
    Table {
        schema: "s".into(),
        name: "T\"".into(),
        columns: vec![
            column("id", "pg_catalog.int8"),
            column("V", "\"public\".\"mood\""),
            column("w", "pg_catalog.text"),
        ],
        ..table()
    }
}

#[test]
fn values_of_postgresql_are_parameters() {
    let row = |v: Option<&[u8]>| Row(vec![Some(b"\0\x01".into()), v.map(Into::into), None]);
    let (was, is) = (row(Some(b"glad")), row(None));
    let row_entry = |after: &Option<Row>| RowEntry {
        table: 0,
        key: vec![b"\0\x01".into()],
        canonical: Default::default(),
        shown: "1".into(),
        after: after.clone(),
    };
    let mut undone = Vec::new();
    for (before, after) in
        [(Some(&was), Some(&is)), (Some(&was), None), (None, Some(&is)), (Some(&is), Some(&is))]
    {
        let after = after.cloned();
        let record = UndoRecord {
            tables: vec![Shape::of(&postgres_table()).into()],
            rows: vec![row_entry(&after)],
            changes: vec![Change { row: 0, before: before.cloned(), moved_to: None }],
            orphans: Vec::new(),
            counters: Vec::new(),
            large_objects: Vec::new(),
            time_zone: None,
        };
        let Verdict::Undo(steps) = reverse(&record, &[postgres_table()], &[after]) else { panic!() };
        for step in &steps {
            let statement = step.statement(&record, &postgres_table()).unwrap();
            let values = statement.params.iter().map(|parameter| match parameter {
                Parameter::Value(value) => value.map(<[u8]>::to_vec),
                Parameter::Array(_) => panic!("one row needs no array"),
            });
            undone.push((statement.sql.clone(), Vec::from_iter(values)));
        }
    }
    let id = Some(b"\0\x01".to_vec());
    let glad = Some(b"glad".to_vec());
    assert_eq!(
        undone,
        [
            (
                "UPDATE \"s\".\"T\"\"\" SET \"V\" = $1::\"public\".\"mood\" WHERE \"id\" = $2::pg_catalog.int8".into(),
                vec![glad.clone(), id.clone()]
            ),
            (
                "INSERT INTO \"s\".\"T\"\"\" (\"id\", \"V\", \"w\") OVERRIDING SYSTEM VALUE \
                 VALUES ($1::pg_catalog.int8, $2::\"public\".\"mood\", $3::pg_catalog.text)"
                    .into(),
                vec![id.clone(), glad, None]
            ),
            ("DELETE FROM \"s\".\"T\"\"\" WHERE \"id\" = $1::pg_catalog.int8".into(), vec![id]),
        ]
    );
}

fn forced(record: &UndoRecord, current: &[Option<Row>]) -> Vec<String> {
    let found = as_found(record, current);
    match force(&found, &[table()], current) {
        Verdict::Undo(steps) => steps.iter().map(|step| shown(record, step)).collect(),
        other => vec![format!("{other:?}")],
    }
}

#[test]
fn a_forced_undo_starts_from_the_current_rows() {
    // 1 was changed twice, 2 deleted, 3 inserted, 4 changed.
    let record = record(
        vec![Some(row(1, 12)), None, Some(row(3, 30)), Some(row(4, 41))],
        vec![
            (0, Some(row(1, 10)), None),
            (1, Some(row(2, 20)), None),
            (2, None, None),
            (0, Some(row(1, 11)), None),
            (3, Some(row(4, 40)), None),
        ],
    );
    let left: Vec<Option<Row>> = record.rows.iter().map(|r| r.after.clone()).collect();
    assert_eq!(forced(&record, &left), steps(&record, &left));
    let strange = [Some(row(1, 99)), Some(row(2, 99)), Some(row(3, 99)), None];
    assert!(steps(&record, &strange)[0].starts_with("Dirty"));
    assert_eq!(
        forced(&record, &strange),
        [
            "[3] INSERT INTO `s`.`t` (`id`, `v`) VALUES (4, 40)",
            "[0] UPDATE `s`.`t` SET `v` = 11 WHERE `id` IN (1)",
            "[2] DELETE FROM `s`.`t` WHERE `id` IN (3)",
            "[1] UPDATE `s`.`t` SET `v` = 20 WHERE `id` IN (2)",
            "[0] UPDATE `s`.`t` SET `v` = 10 WHERE `id` IN (1)",
        ]
    );
    let before: Vec<Option<Row>> = record.first_images().into_iter().map(|r| r.cloned()).collect();
    assert_eq!(forced(&record, &before), Vec::<String>::new());
}

#[test]
fn a_forced_undo_of_a_move_needs_neither_end_as_it_was_left() {
    let record = record(vec![None, Some(row(2, 10))], vec![(0, Some(row(1, 10)), Some(1))]);
    let back = "[0, 1] UPDATE `s`.`t` SET `id` = 1 WHERE `id` IN (2)";
    let insert = "[0] INSERT INTO `s`.`t` (`id`, `v`) VALUES (1, 10)";
    let delete = "[1] DELETE FROM `s`.`t` WHERE `id` IN (2)";
    let update = "[0] UPDATE `s`.`t` SET `v` = 10 WHERE `id` IN (1)";
    for (current, wanted) in [
        ([None, Some(row(2, 10))], vec![back]),
        // The branch has not changed `v`.
        ([None, Some(row(2, 99))], vec![back]),
        ([None, None], vec![insert]),
        ([Some(row(1, 99)), Some(row(2, 99))], vec![delete, update]),
        ([Some(row(1, 10)), Some(row(2, 99))], vec![delete]),
        ([Some(row(1, 99)), None], vec![update]),
        ([Some(row(1, 10)), None], vec![]),
    ] {
        assert_eq!(forced(&record, &current), wanted, "{current:?}");
    }
}
