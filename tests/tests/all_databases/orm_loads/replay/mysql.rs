//! Sends recorded statements to MySQL or MariaDB. As the drivers do, it prepares each text only once.

use crate::orm_loads::reader::{Reply, SqlError};
use crate::orm_loads::recording::Statement;
use atone_tests::mysql::Raw;
use atone_tests::mysql::command::{self, Form};
use atone_tests::mysql::packet::{Packet, PayloadReader};
use atone_tests::mysql::raw::Capabilities;
use atone_tests::mysql::response::Response;
use atone_tests::servers::database::APP;
use atone_tests::{Context, Result};
use std::collections::HashMap;

const COM_STMT_PREPARE: u8 = 0x16;
const ERR: u8 = 0xff;
/// The proxy offers query attributes for both servers.
const EXECUTION: Form = Form { cursor: false, types: true, attributes: true };

pub(super) struct MySqlConnection {
    raw: Raw,
    /// The ids of the prepared statements, by their text.
    prepared: HashMap<String, u32>,
}

impl MySqlConnection {
    pub(super) async fn open(port: u16, schema: &str) -> Result<Self> {
        let raw = Raw::connect(port, APP, schema, Capabilities::New).await?;
        Ok(Self { raw, prepared: HashMap::new() })
    }

    pub(super) async fn send(&mut self, statement: &Statement) -> Result<Reply> {
        let sql = &statement.sql;
        let Some(binding) = &statement.binding else {
            let query = self.raw.query(sql.as_bytes());
            return self.run(&query).await;
        };
        if !self.prepared.contains_key(sql) {
            self.raw.command(&[&[COM_STMT_PREPARE], sql.as_bytes()].concat()).await?;
            let packets = self.raw.answer(Response::Prepared).await?;
            let first = packets.first().or_fail("the proxy has closed the connection")?;
            if first.kind() == ERR {
                return Ok(Reply::Failed(error_of(first)));
            }
            let id = PayloadReader(&first.body[1..]).number(4);
            self.prepared.insert(sql.clone(), id as u32);
        }
        let execution = command::execute(self.prepared[sql], EXECUTION, &binding.values.join("|"))?;
        self.run(&execution).await
    }

    async fn run(&mut self, command: &[u8]) -> Result<Reply> {
        self.raw.command(command).await?;
        let packets = self.raw.answer(Response::Results).await?;
        let last = packets.last().or_fail("the proxy has closed the connection")?;
        if last.kind() == ERR {
            return Ok(Reply::Failed(error_of(last)));
        }
        Ok(Reply::Passed(packets.iter().map(|packet| String::from_utf8_lossy(&packet.body)).collect()))
    }
}

fn error_of(packet: &Packet) -> SqlError {
    let mut payload = PayloadReader(&packet.body[1..]);
    let code = payload.number(2).to_string();
    let _sql_state = payload.take(6);
    SqlError { code, message: String::from_utf8_lossy(payload.0).into_owned() }
}
