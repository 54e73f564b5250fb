//! One ORM's copy of the tables in `tests/orms/loads.sql`, seen through a direct connection.
//!
//! Each row has a *note* that no other row has, so the notes that a load shows say which rows it has loaded.

use atone_tests::servers::Database;
use atone_tests::servers::database::SERVICE;
use atone_tests::session::{Rows, Session};
use atone_tests::{Failure, Result};

const DEFINITIONS: &str = include_str!("../../../orms/loads.sql");

/// The prefix that an undecided change gives to a note.
pub(crate) const MARKER: &str = "undone-";
/// The suffix of each note that a program stores.
pub(crate) const SAVED: char = '!';

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Table {
    pub name: &'static str,
    pub note_column: &'static str,
}

pub(crate) const TABLES: [Table; 11] = [
    Table { name: "author", note_column: "note" },
    Table { name: "book", note_column: "note" },
    Table { name: "review", note_column: "note" },
    Table { name: "label", note_column: "note" },
    Table { name: "job", note_column: "note" },
    Table { name: "payment", note_column: "note" },
    Table { name: "card_payment", note_column: "card_note" },
    Table { name: "bank_payment", note_column: "bank_note" },
    Table { name: "car", note_column: "note" },
    Table { name: "bike", note_column: "note" },
    Table { name: "receipt", note_column: "note" },
];

#[derive(Clone)]
pub(crate) struct Row {
    pub table: Table,
    pub key: String,
    pub note: String,
}

pub(crate) struct Tables {
    direct: Session,
}

impl Tables {
    /// Creates the schema, and fills its tables.
    pub(crate) async fn create(database: &Database, schema: &str) -> Result<Self> {
        let kind = database.kind();
        let home = if kind.is_postgres() { "public" } else { "mysql" };
        let owner = if kind.is_postgres() { "AUTHORIZATION app" } else { "" };
        let mut admin = Session::open_as(SERVICE, kind, database.port(), home).await?;
        query(&mut admin, &format!("CREATE SCHEMA {schema} {owner}")).await?;
        let mut direct = Session::open(kind, database.port(), schema).await?;
        for statement in DEFINITIONS.split_terminator(";\n") {
            query(&mut direct, statement).await?;
        }
        Ok(Self { direct })
    }

    /// The rows of all tables, in the order of their keys.
    pub(crate) async fn rows(&mut self) -> Result<Vec<Row>> {
        let selects =
            TABLES.map(|table| format!("SELECT '{0}', id, {1} FROM {0}", table.name, table.note_column));
        let rows = query(&mut self.direct, &format!("{} ORDER BY 2, 1", selects.join(" UNION ALL "))).await?;
        let to_row = |values: Vec<String>| Row {
            table: TABLES
                .into_iter()
                .find(|table| table.name == values[0])
                .expect("the query names the table"),
            key: values[1].clone(),
            note: values[2].clone(),
        };
        Ok(rows.into_iter().map(to_row).collect())
    }

    /// Removes what a program has stored. Programs write only receipts and books.
    pub(crate) async fn restore(&mut self) -> Result<()> {
        let books = format!("UPDATE book SET note = REPLACE(REPLACE(note, '{SAVED}', ''), '{MARKER}', '')");
        query(&mut self.direct, &format!("DELETE FROM receipt; {books}")).await.map(drop)
    }
}

/// Runs a statement that is expected to pass.
pub(crate) async fn query(session: &mut Session, sql: &str) -> Result<Rows> {
    session
        .query(sql)
        .await
        .map_err(|(code, message)| Failure::new(format!("error {code}: {message} ({sql})")))
}
