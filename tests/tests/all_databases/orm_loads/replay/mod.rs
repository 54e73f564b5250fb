//! Sends an ORM's recorded statements in its place.
//!
//! The recording was made while nothing was undecided. If a load now returns a marked note, the later statements get
//! that instead of the recorded note, as they would from the ORM.

mod mysql;
mod postgres;

use super::reader::{Reader, Reply};
use super::recording::{Recording, Statement, Step};
use super::tables::{MARKER, Row};
use atone_tests::servers::Kind;
use atone_tests::{Failure, Result};
use mysql::MySqlConnection;
use postgres::PostgresConnection;

enum Connection {
    MySql(MySqlConnection),
    Postgres(PostgresConnection),
}

impl Connection {
    /// Runs a statement. The text of a `Reply::Passed` is the whole response.
    async fn send(&mut self, statement: &Statement) -> Result<Reply> {
        match self {
            Self::MySql(connection) => connection.send(statement).await,
            Self::Postgres(connection) => connection.send(statement).await,
        }
    }

    async fn must_pass(&mut self, statement: &Statement) -> Result<()> {
        match self.send(statement).await? {
            Reply::Passed(_) => Ok(()),
            Reply::Failed(error) => Err(Failure::new(format!("{}: {error:?}", statement.sql))),
        }
    }
}

pub(crate) struct Replay {
    connection: Connection,
    /// The initial rows of all tables.
    rows: Vec<Row>,
    /// The responses to the last load.
    loaded: String,
}

impl Replay {
    pub(crate) async fn connect(
        kind: Kind,
        port: u16,
        schema: &str,
        recording: &Recording,
        rows: Vec<Row>,
    ) -> Result<Self> {
        let mut connection = if kind.is_postgres() {
            Connection::Postgres(PostgresConnection::open(port, schema).await?)
        } else {
            Connection::MySql(MySqlConnection::open(port, schema).await?)
        };
        for statement in &recording.settings {
            connection.must_pass(statement).await?;
        }
        Ok(Self { connection, rows, loaded: String::new() })
    }

    /// The statement with the notes as the last load has returned them.
    fn with_loaded_notes(&self, recorded: &Statement) -> Statement {
        let mut statement = recorded.clone();
        for row in &self.rows {
            let marked = format!("{MARKER}{}", row.note);
            if !self.loaded.contains(&marked) {
                continue;
            }
            statement.sql = statement.sql.replace(&row.note, &marked);
            for value in statement.binding.iter_mut().flat_map(|binding| &mut binding.values) {
                *value = value.replace(&row.note, &marked);
            }
        }
        statement
    }
}

impl Reader for Replay {
    async fn run(&mut self, step: &Step) -> Result<Reply> {
        let mut responses = String::new();
        for recorded in &step.statements {
            let statement = self.with_loaded_notes(recorded);
            match self.connection.send(&statement).await? {
                Reply::Passed(response) => responses += &response,
                Reply::Failed(error) => {
                    self.connection
                        .must_pass(&Statement { sql: "ROLLBACK".to_owned(), binding: None })
                        .await?;
                    return Ok(Reply::Failed(error));
                }
            }
        }
        if step.is_load() {
            self.loaded.clone_from(&responses);
        }
        Ok(Reply::Passed(responses))
    }
}
