//! Which tables a statement loads, and what identifies their rows.

use super::*;
use crate::{
    postgres::conditions,
    table::{Column, ColumnKind, KeyPart},
};

/// `product` and `book` have the key `id`, `tag` has `(product, name)`, and `legacy` has a text for its `id`.
fn table(name: &str) -> Option<Table> {
    let (columns, key): (&[(&str, &str)], usize) = match name {
        "product" => (&[("id", "int4"), ("price", "int4")], 1),
        "book" => (&[("id", "int4"), ("pages", "int4")], 1),
        "tag" => (&[("product", "int4"), ("name", "text")], 2),
        "legacy" => (&[("id", "text"), ("size", "int8")], 1),
        _ => return None,
    };
    let column = |(name, kind): &(&str, &str)| Column {
        name: (*name).into(),
        kind: ColumnKind::Postgres(format!("pg_catalog.{kind}")),
    };
    Some(Table {
        schema: "s".into(),
        name: name.into(),
        columns: columns.iter().map(column).collect(),
        key: Key {
            name: "PRIMARY".into(),
            parts: (0..key).map(|column| KeyPart { column, prefix: None }).collect(),
        },
        uniques: Vec::new(),
        derived: Vec::new(),
        referenced: Vec::new(),
        parents: Vec::new(),
        auto_increment: None,
        insert_order: columns.iter().map(|(name, _)| (*name).into()).collect(),
        defaults: Vec::new(),
        storage: Vec::new(),
        only: true,
        builtins: Default::default(),
    })
}

/// Each load of `product`: its naming, its filter, and the best place of its key.
fn loads_of_product(sql: &str) -> String {
    let conditions = conditions(sql, true).expect(sql);
    let tables = Vec::from_iter(conditions.uses().map(|place| table(&place.path().pop()?)));
    let collations = BTreeMap::new();
    let definitions = Vec::from_iter(
        tables.iter().map(|table| Some(TableDefinition { table: table.as_ref()?, collations: &collations })),
    );
    let loads =
        conditions.uses().zip(conditions.loads(&definitions)).filter(|(place, _)| place.text() == "product");
    let shown = loads.flat_map(|(_, loads)| loads).map(|load| {
        let place = load.returned.first().map(|returned| match returned.places[0] {
            (form, Place::Described { .. }) => format!("{form:?}"),
            (form, Place::At { position, .. }) => format!("{form:?}@{position}"),
        });
        Vec::from_iter([format!("{:?}", load.naming)].into_iter().chain(load.restriction.filter).chain(place))
            .join(" ")
    });
    Vec::from_iter(shown).join(", ")
}

fn check(cases: &[(&str, &str)]) {
    let wrong = cases.iter().map(|(sql, expected)| (sql, expected, loads_of_product(sql)));
    let wrong = Vec::from_iter(wrong.filter(|(_, expected, found)| *expected != found));
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn equal_columns_share_their_constants_and_their_results() {
    check(&[
        (
            "SELECT b.id, p.price FROM book b JOIN product p ON b.id = p.id WHERE b.id = 1",
            r#"OneRow ("id" = 1) Same"#,
        ),
        (
            "SELECT price FROM book JOIN product USING (id) WHERE book.id IN (1, 2)",
            r#"Rows ("id" IN (1, 2))"#,
        ),
        ("SELECT price FROM book NATURAL JOIN product WHERE book.id = 1 OR book.id = 2", "Rows"),
        ("SELECT b.id, price FROM book b, product p WHERE p.id = b.id", "Search Same"),
        (
            "SELECT l.id, b.id, price FROM legacy l LEFT JOIN (product p JOIN book b ON b.id = p.id) ON l.size = b.pages",
            "Search Same",
        ),
        ("SELECT l.size, price FROM legacy l JOIN product p ON p.id = l.size", "Search Equal"),
        ("SELECT price FROM legacy l JOIN product p ON p.id = l.id WHERE l.id = '1'", "Rows"),
        (
            "SELECT (SELECT price FROM product WHERE id = b.id) FROM book b WHERE b.id = $1",
            r#"OneRow ("id" = $1)"#,
        ),
    ]);
}

#[test]
fn an_outer_join_says_nothing_of_its_preserved_side() {
    check(&[
        ("SELECT p.id FROM product p LEFT JOIN book b ON b.id = p.id AND b.id = 1", "Search Same"),
        ("SELECT price FROM product p LEFT JOIN book b ON b.id = p.id AND p.id = 1", ""),
        ("SELECT price FROM book b RIGHT JOIN product p ON b.id = p.id AND b.id = 1", ""),
        (
            "SELECT price FROM book b LEFT JOIN product p ON b.id = p.id WHERE b.id = 1",
            r#"OneRow ("id" = 1)"#,
        ),
    ]);
}

#[test]
fn keys_pass_through_derived_tables_and_each_arm_of_a_union() {
    check(&[
        (
            "SELECT p.price FROM (SELECT id, price FROM product UNION ALL SELECT id + 100, pages FROM book) p WHERE p.id = 1",
            r#"OneRow ("id" = 1)"#,
        ),
        ("SELECT * FROM book WHERE id = 1 UNION SELECT * FROM product", "Search Same@0"),
        ("SELECT n, k FROM (SELECT * FROM product LIMIT 5) d (k, n)", "Search Same@1"),
        (
            "WITH c AS (SELECT id k, price FROM product) SELECT a.price, b.k FROM c a, c b WHERE a.k = 1",
            r#"OneRow ("id" = 1), Search Same@1"#,
        ),
        ("WITH product AS (SELECT id FROM product) SELECT 1, id FROM product", "Search Same@1"),
        ("SELECT id FROM (SELECT id::text FROM product) d", "Search"),
        ("SELECT * FROM v UNION SELECT * FROM product", "Search"),
        ("TABLE product", "Search Same"),
        ("COPY product (id, price) TO STDOUT", "Search Same"),
    ]);
}

#[test]
fn a_key_is_returned_within_a_larger_value() {
    check(&[
        (
            "SELECT b.id, d.data FROM book b LEFT JOIN LATERAL (SELECT coalesce(json_agg(json_build_array(p.id, p.price) ORDER BY p.price), '[]'::json) \
             AS data FROM (SELECT * FROM product p WHERE p.price = b.pages LIMIT 1) p) d ON true",
            "Search Within@1",
        ),
        ("SELECT to_jsonb(p) FROM product p", "Search Within@0"),
        ("SELECT 1, ARRAY(SELECT ROW(p.*) FROM product p)", "Search Within@1"),
        ("SELECT (id, price) FROM product", "Search Within@0"),
        ("SELECT CAST(id AS text) AS k FROM product", "Search Within@0"),
        ("SELECT string_agg(id || ':' || price, '') FROM product", "Search"),
    ]);
}

#[test]
fn counts_sums_and_columns_without_their_key_are_searches() {
    check(&[
        (
            "SELECT count(*), count(id), coalesce(max(id), 0) + 1, sum(price * id) FROM product WHERE price = 1",
            "",
        ),
        ("SELECT price, rank() OVER (ORDER BY id) FROM product", ""),
        ("SELECT json_agg(price ORDER BY id) FILTER (WHERE id > 1) FROM product", ""),
        ("SELECT count(*) FROM (SELECT * FROM product) d", ""),
        ("SELECT b.id, price FROM book b JOIN product p ON p.id = b.pages", ""),
        (
            "SELECT b.id, EXISTS (SELECT * FROM product) FROM book b WHERE pages IN (SELECT id FROM product)",
            "",
        ),
    ]);
}

#[test]
fn a_write_loads_the_rows_that_it_copies_or_returns() {
    check(&[
        ("INSERT INTO book SELECT * FROM product", "Search"),
        ("INSERT INTO book (pages) SELECT price FROM product", ""),
        ("INSERT INTO book VALUES (1, (SELECT price FROM product WHERE id = 2))", "OneRow (id = 2)"),
        ("UPDATE book SET pages = 1 FROM product p WHERE p.price = pages RETURNING p.id", "Search Same"),
        (
            "MERGE INTO book b USING product p ON b.id = p.id AND p.id = 1 WHEN NOT MATCHED THEN INSERT VALUES (p.id, 1)",
            "Search",
        ),
    ]);
}

#[test]
fn a_condition_on_the_time_is_no_evidence() {
    check(&[("SELECT 1 FROM product WHERE id = 1 AND price > extract(epoch FROM now())", "OneRow (id = 1)")]);
}

#[test]
fn only_a_value_that_may_come_from_the_client_is_saved() {
    for (sql, expected) in [
        ("UPDATE product SET price = CASE WHEN id = 1 THEN 5 END WHERE id IN (1)", "price: (id IN (1))"),
        ("UPDATE product SET price = coalesce($1, price)", "price: "),
        ("UPDATE product p SET price = v.n FROM (VALUES (1, 5)) v (id, n) WHERE p.id = v.id", "price: "),
        ("UPDATE product SET (id, price) = (1, 2)", "id price: "),
        ("UPDATE product SET price = greatest(coalesce(price, 0) - $1, 0), id = 1 + id", ": "),
        ("UPDATE product SET price = id, id = now()", ": "),
        (
            "INSERT INTO product VALUES (1, 5), (2, 6) ON CONFLICT (id) DO UPDATE SET price = excluded.price",
            r#"price: ("id" = 1 OR "id" = 2)"#,
        ),
        (
            "INSERT INTO product AS p SELECT 1, 5 ON CONFLICT (id) DO UPDATE SET price = p.price + excluded.price",
            ": ",
        ),
    ] {
        let conditions = conditions(sql, true).expect(sql);
        let target = conditions.uses_with_upserts().find(TableUse::is_target).expect(sql);
        let product = table("product").unwrap();
        let filter = target.lasting_restriction(&product).filter.unwrap_or_default();
        assert_eq!(format!("{}: {filter}", target.saved_columns(&product).join(" ")), expected, "{sql}");
    }
}
