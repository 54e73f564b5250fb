//! The parts of a composed read. In all of them, `p` has the columns of the table `product`.

use crate::undecided_rows::loads::selection::Servers;

/// How a key reaches the product's table.
#[derive(Clone, Copy)]
pub(crate) struct Path {
    /// The query. `<equal>` stands in its outermost select list.
    pub template: &'static str,
    /// The `<condition>` that names the key.
    pub by_key: &'static str,
    /// A `<condition>` that finds the same row without its key.
    pub by_value: &'static str,
    /// A column of another table that the query equates with the product's key.
    pub equal_column: Option<&'static str>,
    pub shape: Shape,
    pub servers: Servers,
}

/// Where the product's table stands.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    /// Alone, also within a derived table or a `UNION`.
    Alone,
    /// In a join with the book `b`.
    Joined,
    /// In a lateral subquery beside `b`.
    Lateral,
    /// In a subquery of the select list, which has one column, beside `b`.
    Scalar,
}

impl Path {
    const fn alone(template: &'static str) -> Self {
        Self {
            template,
            by_key: "p.id = {<loaded>}",
            by_value: "p.shelf = {1}",
            equal_column: None,
            shape: Shape::Alone,
            servers: Servers::All,
        }
    }

    const fn beside_book(shape: Shape, template: &'static str) -> Self {
        Self {
            template,
            by_key: "b.id = {<loaded>}",
            by_value: "b.pages = {100}",
            equal_column: Some("b.id"),
            shape,
            servers: if let Shape::Lateral = shape { Servers::AllButMaria } else { Servers::All },
        }
    }

    const fn with_conditions(self, by_key: &'static str, by_value: &'static str) -> Self {
        Self { by_key, by_value, ..self }
    }

    const fn with_equal_column(self, column: &'static str) -> Self {
        Self { equal_column: Some(column), ..self }
    }
}

const OWN_TABLE: Path = Path::alone("SELECT <columns> FROM @product p WHERE <condition>");
const JOIN_ON: Path = Path::beside_book(
    Shape::Joined,
    "SELECT <equal><columns> FROM @book b JOIN @product p ON p.id = b.id WHERE <condition>",
);

pub(crate) const PATHS: &[Path] = &[
    OWN_TABLE,
    OWN_TABLE.with_conditions("p.id IN ({<absent>}, {<loaded>})", "p.shelf IN ({3}, {1})"),
    // Joins.
    JOIN_ON,
    JOIN_ON.with_conditions("b.id IN ({<absent>}, {<loaded>})", "b.pages IN ({300}, {100})"),
    Path::beside_book(Shape::Joined, "SELECT <equal><columns> FROM @book b JOIN @product p USING (id) WHERE <condition>")
        .with_conditions("id = {<loaded>}", "pages = {100}")
        .with_equal_column("id"),
    Path::beside_book(Shape::Joined, "SELECT <equal><columns> FROM @book b, @product p WHERE b.id = p.id AND <condition>"),
    Path::beside_book(
        Shape::Joined,
        "SELECT <equal><columns> FROM @book b LEFT JOIN @product p ON p.id = b.id WHERE <condition>",
    ),
    Path::beside_book(
        Shape::Joined,
        "SELECT <equal><columns> FROM @job j JOIN (@book b JOIN @product p ON p.id = b.id) ON b.id = j.product_id \
         WHERE <condition>",
    )
    .with_conditions("j.product_id = {<loaded>}", "j.queue = {1}")
    .with_equal_column("j.product_id"),
    // Derived tables and WITH, with the condition outside or inside.
    Path::alone("SELECT <columns> FROM (SELECT id, shelf, label FROM @product) p WHERE <condition>"),
    Path::alone("SELECT <columns> FROM (SELECT * FROM @product p WHERE <condition> LIMIT 5) p"),
    Path::alone(
        "WITH renamed (k, s, l) AS (SELECT id, shelf, label FROM @product), \
         p AS (SELECT k AS id, s AS shelf, l AS label FROM renamed) SELECT <columns> FROM p WHERE <condition>",
    ),
    // Either arm of a UNION.
    Path::alone(
        "SELECT <columns> FROM (SELECT id, shelf, label FROM @product UNION ALL SELECT id, shelf, label FROM @gadget) p \
         WHERE <condition>",
    ),
    // Without its ORDER BY, the order of the rows would depend on whether PostgreSQL removes duplicates by hashing or by sorting.
    Path::alone("SELECT <columns> FROM (SELECT * FROM @gadget UNION SELECT * FROM @product ORDER BY 1) p WHERE <condition>"),
    Path::alone("SELECT <columns> FROM @product p WHERE p.shelf = 9 \
         UNION ALL SELECT <columns> FROM @product p WHERE <condition>"),
    // Subqueries. Drizzle writes the last one for a relation.
    Path::beside_book(
        Shape::Scalar,
        "SELECT <equal>(SELECT <columns> FROM @product p WHERE p.id = b.id) AS related FROM @book b WHERE <condition>",
    ),
    Path::beside_book(
        Shape::Lateral,
        "SELECT <equal>l.* FROM @book b, LATERAL (SELECT <columns> FROM @product p WHERE p.id = b.id) l WHERE <condition>",
    ),
    Path::beside_book(
        Shape::Lateral,
        "SELECT <equal>l.* FROM @book b LEFT JOIN LATERAL \
         (SELECT <columns> FROM (SELECT * FROM @product p WHERE p.id = b.id LIMIT 1) p) l ON TRUE WHERE <condition>",
    ),
];

/// How the product's key is returned. The `columns` always have its label, which the writer changes.
#[derive(Clone, Copy)]
pub(crate) struct Output {
    pub servers: Servers,
    pub columns: &'static str,
    pub carrier: Carrier,
}

/// What holds the returned key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Carrier {
    /// Nothing does, so the condition must name the key.
    Nothing,
    OwnColumn,
    /// The path's column of another table.
    EqualColumn,
    Cast,
    Json,
    JsonAggregate,
    /// A row or array of PostgreSQL.
    Composite,
    CompositeAggregate,
}

const fn output(servers: Servers, carrier: Carrier, columns: &'static str) -> Output {
    Output { servers, columns, carrier }
}

pub(crate) const OUTPUTS: &[Output] = &[
    output(Servers::All, Carrier::Nothing, "p.label"),
    output(Servers::All, Carrier::OwnColumn, "p.id, p.label"),
    output(Servers::All, Carrier::OwnColumn, "*"),
    output(Servers::All, Carrier::EqualColumn, "p.label"),
    output(Servers::MySqlAndMaria, Carrier::Cast, "CAST(p.id AS CHAR) AS k, p.label"),
    output(Servers::MySqlAndMaria, Carrier::Json, "JSON_OBJECT('id', p.id, 'label', p.label) AS v"),
    output(Servers::MySqlAndMaria, Carrier::Json, "JSON_ARRAY(p.id, p.label) AS v"),
    output(Servers::MySqlAndMaria, Carrier::JsonAggregate, "JSON_ARRAYAGG(JSON_ARRAY(p.id, p.label)) AS v"),
    output(Servers::Postgres, Carrier::Cast, "p.id::text AS k, p.label"),
    output(Servers::Postgres, Carrier::Json, "jsonb_build_object('id', p.id, 'label', p.label) AS v"),
    output(Servers::Postgres, Carrier::Json, "json_build_array(p.id, p.label) AS v"),
    output(Servers::Postgres, Carrier::Json, "to_jsonb(p) AS v"),
    output(
        Servers::Postgres,
        Carrier::JsonAggregate,
        "COALESCE(json_agg(json_build_array(p.id, p.label)), '[]') AS v",
    ),
    output(Servers::Postgres, Carrier::Composite, "p AS v"),
    output(Servers::Postgres, Carrier::Composite, "ROW(p.id, p.label) AS v"),
    output(Servers::Postgres, Carrier::Composite, "ARRAY[p.id::text, p.label] AS v"),
    output(Servers::Postgres, Carrier::CompositeAggregate, "array_agg(ROW(p.id, p.label)) AS v"),
];

/// Which of a path's conditions a read has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    ByKey,
    ByValue,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lock {
    Nothing,
    /// The read claims the book, and leaves the product unlocked.
    Book,
}
