//! The tables of the composed reads, once for each type of key.
//!
//! Every read returns the product [`Row::Loaded`], and never [`Row::Other`]. The proxy looks for a key among the tokens of a JSON
//! value, so no part of a key occurs in any other value.

use atone_tests::servers::Kind;

/// The label that the writer sets.
pub(crate) const NEW_LABEL: &str = "undecided";

/// A `book` has the key of its `product`, as a subclass does. A `job` refers to a product. `gadget` is the other arm of a `UNION`.
const DEFINITIONS: [&str; 8] = [
    "CREATE TABLE @product (id <type> PRIMARY KEY, shelf INT, label VARCHAR(20))",
    "CREATE TABLE @gadget (id <type> PRIMARY KEY, shelf INT, label VARCHAR(20))",
    "CREATE TABLE @book (id <type> PRIMARY KEY, pages INT)",
    "CREATE TABLE @job (nr INT PRIMARY KEY, product_id <type>, queue INT)",
    "INSERT INTO @product VALUES (<loaded>, 1, 'old'), (<other>, 2, 'old')",
    "INSERT INTO @gadget VALUES (<absent>, 1, 'old')",
    "INSERT INTO @book VALUES (<loaded>, 100), (<other>, 200)",
    "INSERT INTO @job VALUES (51, <loaded>, 1), (52, <other>, 2)",
];

/// A product.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Row {
    Loaded,
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyType {
    Integer,
    /// Text that is equal only if its bytes are.
    BinaryText,
    /// Text under the default collation of MySQL or MariaDB, which ignores case.
    CollatedText,
    Uuid,
}

impl KeyType {
    pub(crate) fn all(kind: Kind) -> Vec<Self> {
        let mut all = vec![Self::Integer, Self::BinaryText, Self::Uuid];
        if !kind.is_postgres() {
            all.push(Self::CollatedText);
        }
        all
    }

    /// The statements that create and fill its tables.
    pub(crate) fn definitions(self, kind: Kind) -> [String; 8] {
        DEFINITIONS.map(|template| self.fill(template).replace("<type>", self.column_type(kind)))
    }

    /// The writer's statement.
    pub(crate) fn change(self, row: Row) -> String {
        let key = match row {
            Row::Loaded => "<loaded>",
            Row::Other => "<other>",
        };
        self.fill(&format!("UPDATE @product SET label = '{NEW_LABEL}' WHERE id = {key}"))
    }

    /// Puts in the names of its tables, which start with `@`, and the keys. No product has the key `<absent>`.
    pub(crate) fn fill(self, template: &str) -> String {
        let [loaded, other, absent] = match self {
            Self::Integer => ["7001", "8002", "9003"],
            Self::BinaryText | Self::CollatedText => ["'Alpha'", "'Bravo'", "'Charlie'"],
            Self::Uuid => [
                "'6ccd780c-baba-4026-9564-5b8c656024db'",
                "'1f0e3dad-99c8-43f7-a39f-8ffabdffc4e1'",
                "'e4da3b7f-bbce-42d5-b772-b0674a318d5c'",
            ],
        };
        template
            .replace('@', &format!("{self:?}_").to_lowercase())
            .replace("<loaded>", loaded)
            .replace("<other>", other)
            .replace("<absent>", absent)
    }

    fn column_type(self, kind: Kind) -> &'static str {
        match self {
            Self::Integer => "INT",
            Self::BinaryText if !kind.is_postgres() => {
                "VARCHAR(20) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin"
            }
            Self::BinaryText | Self::CollatedText => "VARCHAR(20)",
            Self::Uuid if kind == Kind::MySql => "CHAR(36) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin",
            Self::Uuid => "UUID",
        }
    }
}
