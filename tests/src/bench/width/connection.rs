//! A connection to either kind of server. It uses the raw clients, so that a case chooses each message, and little of the
//! measured time is the client's.

use super::{Decision, check};
use crate::form::Form;
use crate::mysql::packet::{Packet, PayloadReader};
use crate::mysql::raw::Capabilities;
use crate::mysql::response::Response;
use crate::mysql::{self, command};
use crate::postgres::message::{self, Message};
use crate::servers::Kind;
use crate::servers::database::APP;
use crate::servers::postgres::SHOP;
use crate::wait::Deadline;
use crate::{Context, Failure, Result, postgres};
use std::sync::atomic::{AtomicU32, Ordering};

const COM_STMT_PREPARE: u8 = 0x16;
const COM_STMT_CLOSE: u8 = 0x19;
const MYSQL_OK: u8 = 0;
const MYSQL_EOF: u8 = 0xfe;
const MYSQL_ERR: u8 = 0xff;
const INT4_OID: u32 = 23;
const VARCHAR_OID: u32 = 1043;
/// The number that stands for PostgreSQL's unnamed statement.
pub(super) const UNNAMED: u32 = 0;
const LONGEST_TIMEOUT_MS: u32 = 600_000;

/// The value of a parameter.
#[derive(Clone)]
pub(super) enum Value {
    Integer(usize),
    /// It has only letters, digits and spaces, so it needs no escapes.
    Text(String),
}

/// A statement with a `?` for each parameter, and the values of one execution.
#[derive(Clone)]
pub(super) struct Statement {
    pub sql: String,
    pub values: Vec<Value>,
}

impl Statement {
    /// The text with literals in place of the parameters.
    pub(super) fn with_literals(&self) -> String {
        self.replace_parameters(|_, value| match value {
            Value::Integer(number) => number.to_string(),
            Value::Text(text) => format!("'{text}'"),
        })
    }

    fn replace_parameters(&self, replacement: impl Fn(usize, &Value) -> String) -> String {
        let mut text = String::new();
        for (index, part) in self.sql.split('?').enumerate() {
            text += part;
            if let Some(value) = self.values.get(index) {
                text += &replacement(index, value);
            }
        }
        text
    }

    /// What a connection needs to prepare it.
    pub(super) fn definition(&self, kind: Kind) -> Definition {
        if !kind.is_postgres() {
            return Definition { sql: self.sql.clone(), types: Vec::new() };
        }
        let types = self.values.iter().map(|value| match value {
            Value::Integer(_) => INT4_OID,
            Value::Text(_) => VARCHAR_OID,
        });
        Definition {
            sql: self.replace_parameters(|index, _| format!("${}", index + 1)),
            types: types.collect(),
        }
    }

    /// The bytes that execute the prepared statement of this number: COM_STMT_EXECUTE, or Bind and Execute.
    pub(super) fn execution(&self, kind: Kind, number: u32) -> Result<Vec<u8>> {
        if kind.is_postgres() {
            let texts = self.values.iter().map(|value| match value {
                Value::Integer(number) => number.to_string(),
                Value::Text(text) => text.clone(),
            });
            let parameters = Vec::from_iter(texts.map(|text| (0, Some(text.into_bytes()))));
            let bind = message::bind("", &postgres_name(number), &parameters, &[]);
            return Ok([bind, message::name(b'D', b'P', ""), message::execute("", 0)].concat());
        }
        let tokens = self.values.iter().map(|value| match value {
            Value::Integer(number) => format!("i:{number}"),
            Value::Text(text) => format!("'{text}"),
        });
        let form = command::Form { cursor: false, types: true, attributes: false };
        command::execute(number, form, &Vec::from_iter(tokens).join("|"))
    }
}

/// A statement in a server's own syntax. On PostgreSQL it declares the types of its parameters, as JDBC does.
#[derive(Clone)]
pub(super) struct Definition {
    pub sql: String,
    types: Vec<u32>,
}

fn postgres_name(number: u32) -> String {
    if number == UNNAMED { String::new() } else { format!("s{number}") }
}

fn sync() -> Vec<u8> {
    message::message(b'S', b"")
}

/// A connection of the application.
pub(super) enum Connection {
    MySql(mysql::Raw),
    Postgres(postgres::Raw),
}

impl Connection {
    pub(super) async fn open(kind: Kind, port: u16) -> Result<Self> {
        if kind.is_postgres() {
            let raw = postgres::Raw::connect(port, APP, SHOP, &[("search_path", "shop")]).await?;
            return Ok(Self::Postgres(raw));
        }
        Ok(Self::MySql(mysql::Raw::connect(port, APP, "shop", Capabilities::Old).await?))
    }

    /// Sends a text, and does not wait for its reply.
    pub(super) async fn send_query(&mut self, sql: &str) -> Result<()> {
        match self {
            Self::MySql(raw) => raw.command(&raw.query(sql.as_bytes())).await,
            Self::Postgres(raw) => raw.send_query(sql).await,
        }
    }

    /// Reads the reply to one command, or the messages up to one ReadyForQuery.
    pub(super) async fn receive(&mut self) -> Result<Reply> {
        match self {
            Self::MySql(raw) => raw.answer(Response::Results).await.map(Reply::MySql),
            Self::Postgres(raw) => raw.until(b'Z').await.map(Reply::Postgres),
        }
    }

    /// Runs a text, and returns its first value. That is empty if there is no row.
    pub(super) async fn run(&mut self, sql: &str) -> Result<String> {
        self.send_query(sql).await?;
        let results = Results::of(&[self.receive().await?]).or_fail(format_args!("{sql:.60}"))?;
        Ok(results.first_column.into_iter().next().unwrap_or_default())
    }

    /// Begins a global transaction, and returns its xid.
    pub(super) async fn create(&mut self) -> Result<String> {
        self.run(&Form::Tags.begin("", LONGEST_TIMEOUT_MS)).await
    }

    /// Decides a global transaction, and waits for the end of an undo.
    pub(super) async fn decide(&mut self, decision: Decision, xid: &str) -> Result<()> {
        let call = Form::Tags.decide(decision == Decision::Commit, xid);
        let deadline = Deadline::new();
        let mut status = self.run(&call).await?;
        while status == "rolling_back" && !deadline.is_over() {
            status = self.run(&call).await?;
        }
        check("the outcome", status.replace('_', " ").as_str(), decision.outcome())
    }

    /// Prepares a statement, and returns its number.
    pub(super) async fn prepare(&mut self, definition: &Definition) -> Result<u32> {
        static NEXT_NUMBER: AtomicU32 = AtomicU32::new(UNNAMED + 1);
        match self {
            Self::MySql(raw) => {
                raw.command(&[&[COM_STMT_PREPARE], definition.sql.as_bytes()].concat()).await?;
                let packets = raw.answer(Response::Prepared).await?;
                let first = packets.first().or_fail("the server has closed the connection")?;
                if first.kind() != MYSQL_OK {
                    return Err(mysql_error(first));
                }
                Ok(PayloadReader(&first.body[1..]).number(4) as u32)
            }
            Self::Postgres(raw) => {
                let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
                let parse = message::parse(&postgres_name(number), &definition.sql, &definition.types);
                raw.send(&[parse, sync()].concat()).await?;
                Results::of(&[self.receive().await?])?;
                Ok(number)
            }
        }
    }

    /// Prepares a statement and runs it once, in as few round trips as a driver needs. The execution is of [`UNNAMED`].
    pub(super) async fn execute_once(&mut self, definition: &Definition, execution: &[u8]) -> Result<Reply> {
        if let Self::Postgres(raw) = self {
            let parse = message::parse("", &definition.sql, &definition.types);
            raw.send(&[&parse, execution, &sync()].concat()).await?;
            return self.receive().await;
        }
        let number = self.prepare(definition).await?;
        // The statement's number follows the command's byte.
        let mut execution = execution.to_vec();
        execution[1..5].copy_from_slice(&number.to_le_bytes());
        self.send_executions(&[execution]).await?;
        let reply = self.receive().await?;
        if let Self::MySql(raw) = self {
            raw.command(&command::with_number(COM_STMT_CLOSE, number)).await?;
        }
        Ok(reply)
    }

    /// Sends executions without waiting. Each has its own reply: on PostgreSQL, a Sync follows it.
    pub(super) async fn send_executions(&mut self, executions: &[Vec<u8>]) -> Result<()> {
        match self {
            Self::MySql(raw) => {
                for execution in executions {
                    raw.command(execution).await?;
                }
                Ok(())
            }
            Self::Postgres(raw) => {
                let sync = sync();
                let mut bytes = Vec::new();
                for execution in executions {
                    bytes.extend_from_slice(execution);
                    bytes.extend_from_slice(&sync);
                }
                raw.send(&bytes).await
            }
        }
    }
}

/// A reply as it has arrived. It is decoded after the measured time.
pub(super) enum Reply {
    MySql(Vec<Packet>),
    Postgres(Vec<Message>),
}

/// What some replies report.
#[derive(Default)]
pub(super) struct Results {
    /// The first value of each row. On MySQL it must be a text or a decimal, which both protocols encode alike.
    pub first_column: Vec<String>,
    /// The rows that writes have affected. MySQL counts a row twice if an upsert updates it.
    pub affected: usize,
}

impl Results {
    /// Fails if a reply has an error.
    pub(super) fn of(replies: &[Reply]) -> Result<Self> {
        let mut results = Self::default();
        for reply in replies {
            match reply {
                Reply::MySql(packets) => results.add_packets(packets)?,
                Reply::Postgres(messages) => results.add_messages(messages)?,
            }
        }
        Ok(results)
    }

    fn add_packets(&mut self, packets: &[Packet]) -> Result<()> {
        if packets.is_empty() {
            return Err(Failure::new("the server has closed the connection"));
        }
        // An EOF packet stands before and after the rows of a result.
        let mut is_in_rows = false;
        for packet in packets {
            match packet.kind() {
                MYSQL_ERR => return Err(mysql_error(packet)),
                MYSQL_EOF => is_in_rows = !is_in_rows,
                first if is_in_rows => {
                    // A binary row of up to six columns starts with a zero and one byte of NULL flags.
                    let start = if first == 0 { 2 } else { 0 };
                    let mut reader = PayloadReader(&packet.body[start..]);
                    let length = reader.lenenc() as usize;
                    self.first_column.push(String::from_utf8_lossy(reader.take(length)).into_owned());
                }
                MYSQL_OK => self.affected += PayloadReader(&packet.body[1..]).lenenc() as usize,
                _ => {}
            }
        }
        Ok(())
    }

    fn add_messages(&mut self, messages: &[Message]) -> Result<()> {
        for message in messages {
            match message.kind {
                b'E' => return Err(Failure::new(format!("{} {}", message.field('C'), message.field('M')))),
                b'D' => self.first_column.extend(message.texts().into_iter().next()),
                b'C' => {
                    let tag = String::from_utf8_lossy(&message.body);
                    if ["INSERT", "UPDATE", "DELETE"].iter().any(|verb| tag.starts_with(verb)) {
                        let count = tag.trim_end_matches('\0').rsplit(' ').next().unwrap_or_default();
                        self.affected += count.parse::<usize>().or_fail(&tag)?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn mysql_error(packet: &Packet) -> Failure {
    let mut reader = PayloadReader(&packet.body[1..]);
    let code = reader.number(2);
    Failure::new(format!("{code} {}", String::from_utf8_lossy(reader.0)))
}
