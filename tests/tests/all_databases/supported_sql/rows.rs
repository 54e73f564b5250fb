//! The rows of the page, in sections. A row has a schema and statements, but no expected outcome.

mod mysql_objects;
mod mysql_types;
mod mysql_writes;
mod postgres_objects;
mod postgres_types;
mod postgres_writes;
mod types;

/// Rows that belong together.
pub(crate) struct Section {
    pub title: &'static str,
    pub form: Form,
    pub rows: Vec<Row>,
}

/// How a section looks on the page.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// One line per row.
    Statements,
    /// One line per pair of rows: a type as a column and as the key.
    Types,
}

/// One statement or sequence to try.
#[derive(Clone, Default)]
pub(crate) struct Row {
    /// Its description on the page.
    pub title: String,
    /// The application's initial tables. `{schema}` is the schema name, here and in the statements.
    pub tables: String,
    /// Runs before the transaction begins.
    pub outside: Vec<String>,
    /// Runs inside it, up to the first error. COPY data follows `FROM STDIN` and a line break.
    pub inside: Vec<String>,
    /// Runs afterwards, directly, as the service account.
    pub cleanup: Vec<String>,
    /// Each statement has its own outcome, and an error does not stop the row.
    pub each: bool,
    /// It needs more privileges than the application has.
    pub by_admin: bool,
    /// If it is refused, it also runs directly.
    pub checked: bool,
    /// A known limit: it succeeds, and a rollback does not undo it.
    pub limit: bool,
}

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

/// A row of one statement.
fn row(title: &str, statement: &str) -> Row {
    rows(title, &[statement])
}

/// A row of several statements.
fn rows(title: &str, inside: &[&str]) -> Row {
    Row { title: title.to_owned(), inside: strings(inside), checked: true, ..Row::default() }
}

impl Row {
    /// Statements to run before the transaction.
    fn after(self, outside: &[&str]) -> Self {
        Self { outside: strings(outside), ..self }
    }

    /// Adds tables to those of the section.
    fn on(self, tables: &str) -> Self {
        Self { tables: tables.to_owned(), ..self }
    }

    /// Statements that remove what the row leaves behind.
    fn cleaned_by(self, cleanup: &[&str]) -> Self {
        Self { cleanup: strings(cleanup), ..self }
    }

    fn by_admin(self) -> Self {
        Self { by_admin: true, ..self }
    }

    /// Marks a known limit.
    fn limit(self) -> Self {
        Self { limit: true, ..self }
    }

    /// Marks a row that cannot run directly, for example because it ends the session or needs a file.
    fn unchecked(self) -> Self {
        Self { checked: false, ..self }
    }
}

/// A section of statements on the same tables.
fn section(title: &'static str, tables: &str, rows: Vec<Row>) -> Section {
    let furnished = |row: Row| Row { tables: format!("{tables};\n{}", row.tables), ..row };
    Section { title, form: Form::Statements, rows: rows.into_iter().map(furnished).collect() }
}

/// The sections for MySQL and MariaDB.
pub(crate) fn mysql() -> Vec<Section> {
    [mysql_writes::sections(), mysql_objects::sections(), mysql_types::sections()]
        .into_iter()
        .flatten()
        .collect()
}

/// The sections for PostgreSQL.
pub(crate) fn postgres() -> Vec<Section> {
    let all = [postgres_writes::sections(), postgres_objects::sections(), postgres_types::sections()];
    all.into_iter().flatten().collect()
}
