//! An application's connection. It tags its statements, and sends them as text or prepared.

use super::{Checked, same};
use atone_tests::form::Form;
use atone_tests::servers::Kind;
use atone_tests::session::{self, Rows, ServerError, Session};
use atone_tests::{tier, wait};
use futures_util::TryStreamExt;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Params, Row, Value};
use tokio_postgres::SimpleQueryMessage;
use tokio_postgres::types::{IsNull, ToSql, Type, private::BytesMut, to_sql_checked};

/// How a statement is sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Variant {
    pub global: bool,
    pub prepared: bool,
    /// Inside `BEGIN … COMMIT`.
    pub block: bool,
    pub second_proxy: bool,
}

impl Variant {
    /// All of them in the full tier. Otherwise one, which changes with the number of the case.
    pub(crate) fn of_case(number: usize) -> impl Iterator<Item = Self> {
        (0..16).filter(move |bits| tier::is_full() || *bits == number * 7 % 16).map(|bits| {
            let [global, prepared, block, second_proxy] = [1, 2, 4, 8].map(|bit| bits & bit != 0);
            Self { global, prepared, block, second_proxy }
        })
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Answer {
    /// The number of rows that were written or returned.
    pub count: u64,
    pub rows: Rows,
}

pub(crate) struct Client {
    session: Session,
    pub prepared: bool,
    /// The tag of its statements.
    pub xid: Option<String>,
}

impl Client {
    pub(crate) async fn open(kind: Kind, port: u16) -> Self {
        Self::over(Session::open_like_driver(kind, port, "shop").await.unwrap())
    }

    pub(crate) fn over(session: Session) -> Self {
        Self { session, prepared: false, xid: None }
    }

    /// Sends a statement as text and without a tag. It may not fail.
    pub(crate) async fn must(&mut self, sql: &str) -> Rows {
        self.session.query(sql).await.expect(sql)
    }

    /// Removes a statement from the MySQL driver's cache. The server would run it in the schema in which it was prepared.
    pub(crate) async fn close_statement(&mut self, text: &str) {
        if let (Session::MySql(conn), true) = (&mut self.session, self.prepared) {
            let cached = conn.prep(text).await.expect(text);
            conn.close(cached).await.expect(text);
        }
    }

    pub(crate) async fn set_level(&mut self, level: &str) {
        let scope = if let Session::Postgres(_) = self.session { "CHARACTERISTICS AS" } else { "" };
        self.must(&format!("SET SESSION {scope} TRANSACTION ISOLATION LEVEL {level}")).await;
    }

    pub(crate) async fn set_lock_wait(&mut self, milliseconds: u32) {
        let setting =
            if let Session::Postgres(_) = self.session { "atone.lock_wait" } else { "@atone_lock_wait_ms" };
        self.must(&format!("SET {setting} = {milliseconds}")).await;
    }

    pub(crate) async fn begin_global(&mut self) {
        self.xid = Some(self.must(&Form::Tags.begin("undecided", 600_000)).await.concat().concat());
    }

    /// Decides its global transaction, if it has one. The first reply must be final, so nothing may hold up an undo.
    pub(crate) async fn decide(&mut self, commits: bool) -> Checked {
        let Some(xid) = self.xid.take() else { return Ok(()) };
        let call = Form::Tags.decide(commits, &xid);
        let status = self.must(&call).await.concat().concat();
        if status == "rolling_back" {
            // The next case needs its rows.
            wait::until("the undo ends", async || {
                same("status", self.must(&call).await.concat().concat(), "rolled_back".into())
            })
            .await;
        }
        same("the decision", status.as_str(), if commits { "committed" } else { "rolled_back" })
    }

    /// Runs statements that are separated by ` | ` as one local transaction, and returns the answer to the last.
    pub(crate) async fn transaction(&mut self, script: &str) -> Checked<Answer> {
        self.must("BEGIN").await;
        let answer = self.run(script).await?;
        self.run("COMMIT").await.map(|_| answer)
    }

    /// Runs statements that are separated by ` | `, and returns the answer to the last. After an error it rolls back.
    pub(crate) async fn run(&mut self, script: &str) -> Checked<Answer> {
        let mut answer = Answer::default();
        for sql in script.split(" | ") {
            match self.send(sql).await {
                Ok(next) => answer = next,
                Err((code, message)) => {
                    self.must("ROLLBACK").await;
                    return Err(format!("error {code}: {message} ({sql:.120})"));
                }
            }
        }
        Ok(answer)
    }

    /// An integer or a quoted string in braces is a parameter if the client prepares, and a literal otherwise.
    pub(crate) async fn send(&mut self, sql: &str) -> Result<Answer, ServerError> {
        let prepared = self.prepared && !["BEGIN", "COMMIT"].contains(&sql);
        let (mut text, mut values) = (String::new(), Vec::new());
        for (at, part) in sql.split(['{', '}']).enumerate() {
            if at % 2 == 0 || !prepared {
                text += part;
                continue;
            }
            values.push(part);
            match self.session {
                Session::MySql(_) => text += "?",
                Session::Postgres(_) => text += &format!("${}", values.len()),
            }
        }
        if let Some(xid) = &self.xid {
            text = Form::Tags.statement(&text, xid);
        }
        let values = prepared.then_some(&values[..]);
        match &mut self.session {
            Session::MySql(conn) => mysql(conn, &text, values).await.map_err(session::mysql_error),
            Session::Postgres(client) => {
                postgres(client, &text, values).await.map_err(|error| session::pg_error(&error))
            }
        }
    }
}

async fn mysql(conn: &mut Conn, text: &str, values: Option<&[&str]>) -> mysql_async::Result<Answer> {
    let value = |text: &&str| text.parse().map_or_else(|_| text.trim_matches('\'').into(), Value::Int);
    let rows: Vec<Row> = match values {
        None => rows_of_all_results(conn, text).await?,
        Some([]) => conn.exec(text, Params::Empty).await?,
        Some(values) => conn.exec(text, values.iter().map(value).collect::<Vec<Value>>()).await?,
    };
    let text = |value: &Value| value.as_sql(true).replace('\'', "");
    let rows: Rows = rows.into_iter().map(|row| row.unwrap().iter().map(text).collect()).collect();
    Ok(Answer { count: conn.affected_rows().max(rows.len() as u64), rows })
}

async fn rows_of_all_results(conn: &mut Conn, text: &str) -> mysql_async::Result<Vec<Row>> {
    let mut results = conn.query_iter(text).await?;
    let mut rows = results.collect::<Row>().await?;
    while !results.is_empty() {
        rows.extend(results.collect::<Row>().await?);
    }
    // This reports an error of the last statement.
    results.drop_result().await?;
    Ok(rows)
}

/// A parameter that is text or a UUID, whichever the server expects.
#[derive(Debug)]
struct Quoted<'a>(&'a str);

impl ToSql for Quoted<'_> {
    fn to_sql(
        &self,
        expected: &Type,
        out: &mut BytesMut,
    ) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        if *expected != Type::UUID {
            return self.0.to_sql(expected, out);
        }
        out.extend_from_slice(&u128::from_str_radix(&self.0.replace('-', ""), 16)?.to_be_bytes());
        Ok(IsNull::No)
    }

    fn accepts(expected: &Type) -> bool {
        *expected == Type::UUID || <&str>::accepts(expected)
    }

    to_sql_checked!();
}

/// Prepared, it reads only columns of type `int`.
async fn postgres(
    client: &tokio_postgres::Client,
    text: &str,
    values: Option<&[&str]>,
) -> Result<Answer, tokio_postgres::Error> {
    let mut answer = Answer::default();
    if let Some(values) = values {
        let values = values.iter().map(|text| -> Box<dyn ToSql + Sync> {
            match text.parse::<i32>() {
                Ok(number) => Box::new(number),
                Err(_) => Box::new(Quoted(text.trim_matches('\''))),
            }
        });
        let mut stream = std::pin::pin!(client.query_raw(text, values).await?);
        while let Some(row) = stream.try_next().await? {
            let numbers = (0..row.len()).filter_map(|at| row.try_get::<_, i32>(at).ok());
            answer.rows.push(numbers.map(|number| number.to_string()).collect());
        }
        return Ok(Answer { count: stream.rows_affected().unwrap_or(0), ..answer });
    }
    for message in client.simple_query(text).await? {
        match message {
            SimpleQueryMessage::Row(row) => {
                answer.rows.push((0..row.len()).filter_map(|at| row.get(at)).map(str::to_owned).collect());
            }
            SimpleQueryMessage::CommandComplete(count) => answer.count = count,
            _ => {}
        }
    }
    Ok(answer)
}
