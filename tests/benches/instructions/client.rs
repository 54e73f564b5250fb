//! The application's side: pooled connections that run statements with values, and count them.

use crate::options::Target;
use atone_tests::postgres::message::{self, Message};
use atone_tests::postgres::raw::Raw;
use atone_tests::servers::database::APP;
use atone_tests::servers::postgres::SHOP;
use atone_tests::session::{Rows, Session};
use atone_tests::{Failure, Result};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt::Write;

/// The value for one `?` of a statement.
#[derive(Clone)]
pub(crate) enum Value {
    Number(String),
    /// A string without quotes or backslashes.
    Text(String),
}

impl From<u32> for Value {
    fn from(number: u32) -> Self {
        Self::Number(number.to_string())
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

/// A connection to the proxy.
pub(crate) enum Connection {
    /// It sends the values as literals.
    Text(Session),
    /// It sends the values as parameters of PostgreSQL's unnamed statement, as psycopg does.
    Extended(Box<Raw>),
}

impl Connection {
    async fn open(target: Target, port: u16) -> Result<Self> {
        if target == Target::PostgresExtended {
            let raw = Raw::connect(port, APP, SHOP, &[("search_path", "shop")]).await?;
            return Ok(Self::Extended(Box::new(raw)));
        }
        Ok(Self::Text(Session::open(target.kind(), port, "shop").await?))
    }

    async fn query(&mut self, sql: &str, values: &[Value]) -> Result<Rows> {
        match self {
            Self::Text(session) => {
                let sql = fill(sql, |position| match &values[position] {
                    Value::Number(number) => number.clone(),
                    Value::Text(text) => format!("'{text}'"),
                });
                session.query(&sql).await.map_err(|(code, message)| Failure::new(format!("{code} {message}")))
            }
            Self::Extended(raw) if values.is_empty() => rows_of(&raw.query(sql).await?),
            Self::Extended(raw) => {
                let sql = fill(sql, |position| format!("${}", position + 1));
                let in_text_format = |value: &Value| {
                    let (Value::Number(text) | Value::Text(text)) = value;
                    (0, Some(text.clone().into_bytes()))
                };
                let parameters: Vec<message::Parameter> = values.iter().map(in_text_format).collect();
                let messages = [
                    message::parse("", &sql, &[]),
                    message::bind("", "", &parameters, &[0]),
                    message::name(b'D', b'P', ""),
                    message::execute("", 0),
                    message::message(b'S', b""),
                ];
                raw.send(&messages.concat()).await?;
                rows_of(&raw.until(b'Z').await?)
            }
        }
    }
}

/// Replaces each `?` by the text for its position.
fn fill(sql: &str, text: impl Fn(usize) -> String) -> String {
    let mut parts = sql.split('?');
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for (position, part) in parts.enumerate() {
        write!(filled, "{}{part}", text(position)).expect("a string takes any text");
    }
    filled
}

fn rows_of(response: &[Message]) -> Result<Rows> {
    if let Some(error) = response.iter().find(|message| message.kind == b'E') {
        return Err(Failure::new(format!("{} {}", error.field('C'), error.field('M'))));
    }
    Ok(response.iter().filter(|message| message.kind == b'D').map(Message::texts).collect())
}

/// The connections to one database. They are taken first in, first out, so that they pass between the terminals.
pub(crate) struct Pool {
    idle: RefCell<VecDeque<Connection>>,
    statements: Cell<u64>,
}

impl Pool {
    /// Opens one connection for each terminal.
    pub(crate) async fn open(target: Target, port: u16, terminals: usize) -> Result<Self> {
        let mut idle = VecDeque::new();
        for _ in 0..terminals {
            idle.push_back(Connection::open(target, port).await?);
        }
        Ok(Self { idle: RefCell::new(idle), statements: Cell::new(0) })
    }

    pub(crate) fn take(&self) -> Pooled<'_> {
        let connection = self.idle.borrow_mut().pop_front();
        assert!(connection.is_some(), "a terminal takes one connection of a pool at a time");
        Pooled { pool: self, connection }
    }

    /// The number of statements that its connections have sent.
    pub(crate) fn statements(&self) -> u64 {
        self.statements.get()
    }
}

/// A connection that returns to its pool when it is dropped.
pub(crate) struct Pooled<'p> {
    pool: &'p Pool,
    /// `None` only during `drop`.
    connection: Option<Connection>,
}

impl Pooled<'_> {
    /// Runs a statement that has a `?` for each value.
    pub(crate) async fn query(&mut self, sql: &str, values: &[Value]) -> Result<Rows> {
        self.pool.statements.set(self.pool.statements.get() + 1);
        self.connection.as_mut().expect("present until dropped").query(sql, values).await
    }
}

impl Drop for Pooled<'_> {
    fn drop(&mut self) {
        self.pool.idle.borrow_mut().extend(self.connection.take());
    }
}
