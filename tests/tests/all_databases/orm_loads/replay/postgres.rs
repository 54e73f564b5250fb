//! Sends recorded statements to PostgreSQL. A prepared one runs as the unnamed statement.

use crate::orm_loads::reader::{Reply, SqlError};
use crate::orm_loads::recording::{Binding, Statement};
use atone_tests::mysql::command;
use atone_tests::postgres::message::{self, Message, Parameter};
use atone_tests::postgres::raw::Raw;
use atone_tests::servers::database::APP;
use atone_tests::servers::postgres::SHOP;
use atone_tests::{Context, Result};

const TEXT_FORMAT: i16 = 0;
const BINARY_FORMAT: i16 = 1;

pub(super) struct PostgresConnection {
    raw: Raw,
}

impl PostgresConnection {
    pub(super) async fn open(port: u16, schema: &str) -> Result<Self> {
        let raw = Raw::connect(port, APP, SHOP, &[("search_path", schema)]).await?;
        Ok(Self { raw })
    }

    pub(super) async fn send(&mut self, statement: &Statement) -> Result<Reply> {
        let messages = match &statement.binding {
            Some(binding) => self.execute(&statement.sql, binding).await?,
            None => self.raw.query(&statement.sql).await?,
        };
        if let Some(error) = messages.iter().find(|message| message.kind == b'E') {
            return Ok(Reply::Failed(SqlError { code: error.field('C'), message: error.field('M') }));
        }
        Ok(Reply::Passed(messages.iter().map(|message| String::from_utf8_lossy(&message.body)).collect()))
    }

    async fn execute(&mut self, sql: &str, binding: &Binding) -> Result<Vec<Message>> {
        let parameters = binding.values.iter().map(|value| parameter(value)).collect::<Result<Vec<_>>>()?;
        let messages = [
            message::parse("", sql, &binding.types),
            message::bind("", "", &parameters, &binding.result_formats),
            message::name(b'D', b'P', ""),
            message::execute("", 0),
            message::message(b'S', b""),
        ];
        self.raw.send(&messages.concat()).await?;
        self.raw.until(b'Z').await
    }
}

/// Reads a parameter in the notation of the recordings.
fn parameter(value: &str) -> Result<Parameter> {
    if value == "NULL" {
        return Ok((TEXT_FORMAT, None));
    }
    if let Some(text) = value.strip_prefix('\'') {
        return Ok((TEXT_FORMAT, Some(text.as_bytes().to_vec())));
    }
    let bytes = match value.split_once(':') {
        Some(("s", number)) => number.parse::<i16>().or_fail(value)?.to_be_bytes().to_vec(),
        Some(("i", number)) => number.parse::<i32>().or_fail(value)?.to_be_bytes().to_vec(),
        Some(("x", hex)) => command::bytes(hex)?,
        _ => value.parse::<i64>().or_fail(value)?.to_be_bytes().to_vec(),
    };
    Ok((BINARY_FORMAT, Some(bytes)))
}
