//! An application session on any kind of database, with SQL and results as text.

use crate::mysql::driver_flags;
use crate::servers::Kind;
use crate::servers::database::APP;
use crate::{Result, postgres, sql};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use tokio_postgres::{Client, SimpleQueryMessage, SimpleQueryRow};

/// The session.
pub enum Session {
    /// On MySQL or MariaDB.
    MySql(Box<Conn>),
    /// On PostgreSQL.
    Postgres(Client),
}

/// Rows of text values. NULL is the empty string.
pub type Rows = Vec<Vec<String>>;

/// An error as the client sees it: the error number or SQLSTATE (empty if the connection broke), and the message.
pub type ServerError = (String, String);

impl Session {
    /// Connects as the application.
    pub async fn open(kind: Kind, port: u16, schema: &str) -> Result<Self> {
        Self::open_as(APP, kind, port, schema).await
    }

    /// Connects as the application, on MySQL and MariaDB with the capability flags of common drivers.
    pub async fn open_like_driver(kind: Kind, port: u16, schema: &str) -> Result<Self> {
        Self::open_like_driver_as(APP, kind, port, schema).await
    }

    /// Like [`Self::open_like_driver`], as this account.
    pub async fn open_like_driver_as(
        user: (&str, &str),
        kind: Kind,
        port: u16,
        schema: &str,
    ) -> Result<Self> {
        match kind {
            Kind::Maria | Kind::MySql => {
                Ok(Self::MySql(Box::new(driver_flags::connect(port, user, schema).await?)))
            }
            Kind::Pg15 | Kind::Pg18 => Self::open_as(user, kind, port, schema).await,
        }
    }

    /// Connects as this account.
    pub async fn open_as(user: (&str, &str), kind: Kind, port: u16, schema: &str) -> Result<Self> {
        let schema = Some(schema);
        Ok(match kind {
            Kind::Maria | Kind::MySql => Self::MySql(Box::new(sql::connect(port, user, schema).await?)),
            Kind::Pg15 | Kind::Pg18 => Self::Postgres(postgres::sql::connect(port, user, schema).await?),
        })
    }

    /// Runs a statement as text.
    pub async fn query(&mut self, sql: &str) -> std::result::Result<Rows, ServerError> {
        match self {
            Self::MySql(conn) => conn.query(sql).await.map(mysql_rows).map_err(mysql_error),
            Self::Postgres(client) => {
                client.simple_query(sql).await.map(pg_rows).map_err(|error| pg_error(&error))
            }
        }
    }

    /// Has a global transaction write no row of these tables, so that local writes to them are checked from now on.
    pub async fn enlist(&mut self, tables: &[&str]) -> std::result::Result<(), ServerError> {
        self.query("SELECT atone_begin()").await?;
        for table in tables {
            self.query(&format!("DELETE FROM {table} WHERE 1 = 0")).await?;
        }
        self.query("SELECT atone_commit()").await.map(drop)
    }

    /// Prepares and executes a statement that returns no rows.
    pub async fn execute(&mut self, sql: &str) -> std::result::Result<(), ServerError> {
        match self {
            Self::MySql(conn) => conn.exec_drop(sql, ()).await.map_err(mysql_error),
            Self::Postgres(client) => {
                client.execute(sql, &[]).await.map(drop).map_err(|error| pg_error(&error))
            }
        }
    }
}

fn mysql_rows(rows: Vec<Row>) -> Rows {
    let text = |value| mysql_async::from_value::<Option<String>>(value).unwrap_or_default();
    rows.into_iter().map(|row| row.unwrap().into_iter().map(text).collect()).collect()
}

fn pg_rows(messages: Vec<SimpleQueryMessage>) -> Rows {
    let texts =
        |row: SimpleQueryRow| (0..row.len()).map(|at| row.get(at).unwrap_or_default().to_owned()).collect();
    let rows = messages.into_iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    });
    rows.map(texts).collect()
}

/// The code and message of an error on MySQL or MariaDB.
pub fn mysql_error(error: mysql_async::Error) -> ServerError {
    match error {
        mysql_async::Error::Server(error) => (error.code.to_string(), error.message),
        other => (String::new(), other.to_string()),
    }
}

/// The code and message of an error on PostgreSQL.
pub fn pg_error(error: &tokio_postgres::Error) -> ServerError {
    match error.as_db_error() {
        Some(reported) => (reported.code().code().to_owned(), reported.message().to_owned()),
        None => (String::new(), error.to_string()),
    }
}
