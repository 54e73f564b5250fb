//! A connection that runs statements as text or prepared, and returns answers that can be compared.

use super::schedule::Statement;
use super::trace::Answer;
use atone_tests::servers::Kind;
use atone_tests::session::{self, Rows, Session};
use atone_tests::{Result, wait};
use futures_util::TryStreamExt;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Params, Row, Value};
use tokio_postgres::SimpleQueryMessage;

/// The executor ends every wait. No timeout should do so on a busy machine.
pub(crate) const LONG_LOCK_WAIT_MS: u32 = 30_000;

pub(crate) struct Client {
    session: Session,
    /// The server's id of the connection.
    pub id: u64,
    level: &'static str,
    lock_wait_ms: u32,
}

impl Client {
    /// The sessions differ in their capability flags, by their `number`.
    pub(crate) async fn open(kind: Kind, port: u16, schema: &str, number: usize) -> Result<Self> {
        let session = match number {
            2 => Session::open(kind, port, schema).await?,
            _ => Session::open_like_driver(kind, port, schema).await?,
        };
        let mut client = Self { session, id: 0, level: "", lock_wait_ms: 0 };
        let id = if kind.is_postgres() { "SELECT pg_backend_pid()" } else { "SELECT CONNECTION_ID()" };
        client.id = client.must(id).await[0][0].parse().expect("an id is a number");
        client.set_lock_wait(LONG_LOCK_WAIT_MS).await;
        Ok(client)
    }

    pub(crate) async fn set_lock_wait(&mut self, milliseconds: u32) {
        if std::mem::replace(&mut self.lock_wait_ms, milliseconds) != milliseconds {
            let setting = match self.session {
                Session::MySql(_) => "@atone_lock_wait_ms",
                Session::Postgres(_) => "atone.lock_wait",
            };
            self.must(&format!("SET {setting} = {milliseconds}")).await;
        }
    }

    pub(crate) async fn set_level(&mut self, level: &'static str) {
        if std::mem::replace(&mut self.level, level) != level {
            let scope = match self.session {
                Session::MySql(_) => "SESSION",
                Session::Postgres(_) => "SESSION CHARACTERISTICS AS",
            };
            self.must(&format!("SET {scope} TRANSACTION ISOLATION LEVEL {level}")).await;
        }
    }

    /// Runs a statement that may not fail.
    pub(crate) async fn must(&mut self, sql: &str) -> Rows {
        self.session.query(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"))
    }

    /// Returns once all is undone.
    pub(crate) async fn roll_back_globally(&mut self, xid: &str) {
        wait::until("the undo ends", async || {
            let status = self.must(&format!("SELECT atone_rollback('{xid}')")).await;
            if status == [["rolled_back"]] { Ok(()) } else { Err(status) }
        })
        .await;
    }

    pub(crate) async fn run(&mut self, statement: &Statement) -> Answer {
        let result = match &mut self.session {
            Session::MySql(conn) => mysql(conn, statement).await.map_err(session::mysql_error),
            Session::Postgres(client) => {
                postgres(client, statement).await.map_err(|error| session::pg_error(&error))
            }
        };
        match result {
            Ok((count, mut rows)) => {
                rows.sort();
                Answer::Done { count, rows }
            }
            Err((code, message)) => {
                assert!(!code.is_empty(), "{}: {message}", statement.text());
                Answer::Error { code, message }
            }
        }
    }
}

async fn mysql(conn: &mut Conn, statement: &Statement) -> mysql_async::Result<(u64, Rows)> {
    let rows: Vec<Row> = if statement.prepared {
        let (text, values) = statement.bound(|_| "?".to_owned());
        conn.exec(text, if values.is_empty() { Params::Empty } else { values.into() }).await?
    } else {
        conn.query(statement.text()).await?
    };
    let text = |value: &Value| value.as_sql(true).replace('\'', "");
    let rows = rows.into_iter().map(|row| row.unwrap().iter().map(text).collect());
    Ok((conn.affected_rows(), rows.collect()))
}

async fn postgres(
    client: &tokio_postgres::Client,
    statement: &Statement,
) -> std::result::Result<(u64, Rows), tokio_postgres::Error> {
    let (mut count, mut rows) = (0, Rows::new());
    if statement.prepared {
        let (text, values) = statement.bound(|number| format!("${number}::int"));
        let mut stream = std::pin::pin!(client.query_raw(&text, values).await?);
        while let Some(row) = stream.try_next().await? {
            let text = |at| row.get::<_, Option<i32>>(at).map_or("NULL".to_owned(), |n| n.to_string());
            rows.push((0..row.len()).map(text).collect());
        }
        return Ok((stream.rows_affected().unwrap_or(0), rows));
    }
    for message in client.simple_query(&statement.text()).await? {
        match message {
            SimpleQueryMessage::Row(row) => {
                rows.push((0..row.len()).map(|at| row.get(at).unwrap_or("NULL").to_owned()).collect());
            }
            SimpleQueryMessage::CommandComplete(affected) => count = affected,
            _ => {}
        }
    }
    Ok((count, rows))
}
