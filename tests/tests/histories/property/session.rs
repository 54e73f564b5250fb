//! An application's connection, and the responses that it gets.

use crate::property::fixture::Fixture;
use crate::property::mysql::session as mysql;
use crate::property::postgres::session as postgres;
use crate::property::statement::Statement;
use atone_tests::postgres::Raw;
use atone_tests::servers::Kind;
use atone_tests::{Context, Result, wait};

/// The response to a statement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Response {
    /// Success: the number of changed rows and the whole response. Rows are sorted, because an unspecified order may
    /// differ.
    Done(u64, String),
    /// The database's error code and message.
    Failed(String, String),
    /// An error from Atone.
    Refused(String),
}

impl Response {
    /// An error.
    pub(crate) fn error(code: String, sentence: String) -> Self {
        if sentence.starts_with("atone: ") { Self::Refused(sentence) } else { Self::Failed(code, sentence) }
    }

    /// Whether Atone's error ended the local transaction.
    pub(crate) fn ended(&self) -> bool {
        matches!(self, Self::Refused(why) if why.contains("rolled back"))
    }
}

/// A response with the transaction status, if the server reports it: open (`T`), failed (`E`) or idle (`I`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Reply {
    /// The response.
    pub answer: Response,
    /// The state.
    pub state: char,
}

impl Reply {
    /// The same with the schema name removed from errors.
    pub(crate) fn without(self, schema: &str) -> Self {
        let answer = match self.answer {
            Response::Failed(code, sentence) => Response::Failed(code, sentence.replace(schema, "…")),
            other => other,
        };
        Self { answer, state: self.state }
    }
}

/// A connection.
pub(crate) enum Session {
    /// To MySQL or MariaDB.
    MySql(Box<mysql_async::Conn>),
    /// To PostgreSQL.
    Postgres(Raw),
}

impl Session {
    /// An application connection to this schema, with these settings.
    pub(crate) async fn open(
        kind: Kind,
        schema: &str,
        settings: &[String],
        through_the_proxy: bool,
    ) -> Result<Self> {
        let port = Fixture::shared().port(kind, through_the_proxy);
        let mut session = match kind {
            Kind::MySql | Kind::Maria => {
                Self::MySql(Box::new(atone_tests::sql::connect_app(port, schema).await?))
            }
            Kind::Pg15 | Kind::Pg18 => Self::Postgres(postgres::open(port, schema).await?),
        };
        for setting in settings {
            session.run(&Statement::plain("control", setting)).await?;
        }
        Ok(session)
    }

    /// Runs a statement.
    pub(crate) async fn run(&mut self, statement: &Statement) -> Result<Reply> {
        let reported = async {
            match self {
                Self::MySql(conn) => mysql::run(conn, statement).await,
                Self::Postgres(raw) => postgres::run(raw, statement).await,
            }
        };
        tokio::time::timeout(wait::TIMEOUT, reported)
            .await
            .or_fail(format!("no answer to {}", statement.text()))?
    }

    /// The single value that one of Atone's functions returns.
    pub(crate) async fn one(&mut self, sql: &str) -> Result<String> {
        match self {
            Self::MySql(conn) => atone_tests::sql::one(conn, sql).await?.or_fail("NULL"),
            Self::Postgres(raw) => raw.one(sql).await,
        }
    }
}
