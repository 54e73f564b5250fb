//! Tests of row decoding and key values.

use super::*;
use crate::images::postgres::{before_images, hold_rows};
use atone_sql::table::{Column, KeyPart};
use proptest::prelude::*;

const INT: u32 = 23;
const CITEXT: u32 = 16_500;

/// A table with an integer and two citext columns. The first two are its key, and the third is unique.
fn table() -> (Table, Layout) {
    let citext = "\"Ext\".\"citext\"";
    let column =
        |name: &str, kind: &str| Column { name: name.into(), kind: ColumnKind::Postgres(kind.into()) };
    let key = |name: &str, columns: &[usize]| Key {
        name: name.into(),
        parts: columns.iter().map(|column| KeyPart { column: *column, prefix: None }).collect(),
    };
    let table = Table {
        schema: "s".into(),
        name: "t".into(),
        columns: vec![column("id", "pg_catalog.int4"), column("a", citext), column("b", citext)],
        key: key("t_pkey", &[0, 1]),
        uniques: vec![key("t_b", &[2])],
        derived: Vec::new(),
        referenced: Vec::new(),
        parents: Vec::new(),
        auto_increment: None,
        insert_order: Vec::new(),
        defaults: Vec::new(),
        storage: Vec::new(),
        only: true,
        builtins: Default::default(),
    };
    let field = |(column, kind)| Field {
        number: 0,
        kind,
        column: Some(column),
        generated: None,
        nesting: Default::default(),
    };
    let layout = Layout {
        oid: 17_000,
        fields: [INT, CITEXT, CITEXT].into_iter().enumerate().map(field).collect(),
        forms: vec![Form::Plain, Form::Folded, Form::Folded],
        nullable: vec![false, false, true],
        nulls_equal: Vec::new(),
        deferrable: Vec::new(),
        unvalidated: false,
        partitioned: false,
        locked_as: "s.t".into(),
    };
    (table, layout)
}

fn sent(id: i32, a: &str, b: Option<&str>) -> Vec<u8> {
    let mut bytes = 3_i32.to_be_bytes().to_vec();
    let number = id.to_be_bytes();
    for (kind, value) in
        [(INT, Some(&number[..])), (CITEXT, Some(a.as_bytes())), (CITEXT, b.map(str::as_bytes))]
    {
        bytes.extend(kind.to_be_bytes());
        bytes.extend(value.map_or(-1, |v| v.len() as i32).to_be_bytes());
        bytes.extend(value.unwrap_or_default());
    }
    bytes
}

/// Decodes a row, with this function in place of the server's folding.
fn decoded(row: &[u8], server: impl Fn(&str) -> String) -> Captured {
    let (table, layout) = table();
    let mut folds = Folds::default();
    for value in layout.to_fold(&table, row) {
        folds.insert(value.to_vec(), server(std::str::from_utf8(value).unwrap()).into_bytes());
    }
    layout.decode(&table, row, &folds).unwrap()
}

proptest! {
    #[test]
    fn keys_are_equal_exactly_when_the_server_folds_them_to_one(
        ids in (0..2_i32, 0..2_i32), a in "[aAbBÄäß]{0,3}", b in "[aAbBÄäß]{0,3}", null: bool,
    ) {
        let other = (!null).then_some(b.as_str());
        let (one, two) = (sent(ids.0, &a, Some(&a)), sent(ids.1, &b, other));
        let (one, two) = (decoded(&one, str::to_lowercase), decoded(&two, str::to_lowercase));
        let same = a.to_lowercase() == b.to_lowercase();
        prop_assert_eq!(one.key.bytes == two.key.bytes, same && ids.0 == ids.1);
        prop_assert_eq!(two.uniques.len(), usize::from(!null));
        prop_assert!(null || (one.uniques[0].bytes == two.uniques[0].bytes) == same);
        prop_assert_eq!(one.row == two.row, ids.0 == ids.1 && !null && a == b);
    }
}

#[test]
fn nulls_are_equal_where_the_index_says_so() {
    let (table, mut layout) = table();
    let row = sent(1, "a", None);
    let mut folds = Folds::default();
    folds.insert(b"a".to_vec(), b"a".to_vec());
    assert_eq!(layout.decode(&table, &row, &folds).unwrap().uniques, []);
    layout.nulls_equal = vec!["t_b".into()];
    let uniques = layout.decode(&table, &row, &folds).unwrap().uniques;
    assert_eq!((uniques.len(), uniques[0].shown.as_str()), (1, "NULL"));
}

#[test]
fn missing_folded_values_are_not_guessed() {
    let (table, layout) = table();
    let row = sent(1, "A", None);
    assert_eq!(layout.to_fold(&table, &row), [b"A"]);
    assert_eq!(layout.decode(&table, &row, &Folds::default()), None);
    let (mut folds, two) = (Folds::default(), sent(1, "A", Some("B")));
    folds.insert(b"A".to_vec(), b"a".to_vec());
    assert!(layout.decode(&table, &row, &folds).is_some());
    assert_eq!(layout.decode(&table, &two, &folds), None);
}

#[test]
fn types_of_extensions_bring_their_equality_along() {
    assert_eq!(equals("pg_catalog.int4"), "=");
    assert_eq!(equals("\"public\".\"mood\""), "=");
    assert_eq!(equals("\"public\".\"mycitext\""), "=");
    assert_eq!(equals("\"public\".\"citext\""), "OPERATOR(\"public\".=)");
    assert_eq!(equals("\"a\"\".\"\"b\".\"hstore\""), "OPERATOR(\"a\"\".\"\"b\".=)");
    let (table, _) = table();
    let query = before_images(&table, 1);
    assert!(query.contains("t.\"id\" = $1::pg_catalog.int4"), "{query}");
    assert!(query.contains("t.\"a\" OPERATOR(\"Ext\".=) $2::\"Ext\".\"citext\""), "{query}");
    let hold = hold_rows(&table, 2, "NO KEY UPDATE");
    assert!(hold.contains("$4::") && hold.ends_with(" FOR NO KEY UPDATE SKIP LOCKED"), "{hold}");
    assert!(hold_rows(&table, 1, "UPDATE").ends_with(" FOR UPDATE SKIP LOCKED"));
}
