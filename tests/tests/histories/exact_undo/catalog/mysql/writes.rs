//! Random writes, and the raw client that sends their parameters in any wire type.

use super::{
    tables::{Column, Table},
    values::{Parameter, Value},
};
use atone_tests::mysql::{Raw, command::with_number, packet::Packet, response::Response};
use rand::prelude::*;

const PREPARE: u8 = 0x16;
const EXECUTE: u8 = 0x17;
const CLOSE: u8 = 0x19;

/// The server's error number and message.
pub(super) type Failure = (u16, String);

#[derive(Debug)]
pub(super) struct Write {
    pub sql: String,
    /// `None` if it is sent as text.
    parameters: Option<Vec<Parameter>>,
}

struct Generator<'a> {
    rng: &'a mut StdRng,
    columns: Vec<&'a Column>,
    parameters: Option<Vec<Parameter>>,
}

impl<'a> Generator<'a> {
    fn column(&mut self) -> &'a Column {
        // The columns of random types come last.
        let first = if self.rng.random_bool(0.75) { 2.min(self.columns.len() - 1) } else { 0 };
        self.columns[self.rng.random_range(first..self.columns.len())]
    }

    /// A literal, or the marker of a new parameter.
    fn value(&mut self, column: &Column) -> String {
        let value = Value::random(self.rng, &column.data_type);
        match self.parameters.as_mut().zip(value.parameter(self.rng)) {
            Some((parameters, parameter)) => {
                parameters.push(parameter);
                "?".to_owned()
            }
            None => value.literal(),
        }
    }

    fn condition(&mut self) -> String {
        let column = self.column();
        let name = &column.name;
        match self.rng.random_range(0..10) {
            0..2 => format!("id = {}", self.rng.random_range(1..7)),
            2..4 => format!("{name} = {}", self.value(column)),
            4..7 => {
                let [lower, upper] = *[[">", "<="], [">=", "<"]].choose(self.rng).unwrap();
                format!("{name} {lower} {} AND {name} {upper} {}", self.value(column), self.value(column))
            }
            7 => format!("{name} IN ({}, {})", self.value(column), self.value(column)),
            8 => format!("{name} <> {}", self.value(column)),
            _ => format!("{name} >= {} ORDER BY id LIMIT 2", self.value(column)),
        }
    }

    fn assignment(&mut self) -> String {
        let column = self.column();
        if self.rng.random_bool(0.4) {
            "n = IFNULL(n, 0) + 1".to_owned()
        } else {
            format!("{} = {}", column.name, self.value(column))
        }
    }

    fn rows(&mut self) -> String {
        let gives_id = self.rng.random_bool(0.7);
        let columns =
            Vec::from_iter(self.columns.iter().copied().filter(|column| gives_id || column.name != "id"));
        let mut rows = Vec::new();
        for _ in 0..*[1, 1, 2, 3].choose(self.rng).unwrap() {
            let value = |column: &&Column| match &*column.name {
                "id" if self.rng.random_bool(0.8) => self.rng.random_range(5..30).to_string(),
                _ => self.value(column),
            };
            rows.push(format!("({})", Vec::from_iter(columns.iter().map(value)).join(", ")));
        }
        format!(
            "({}) VALUES {}",
            Vec::from_iter(columns.iter().map(|column| &*column.name)).join(", "),
            rows.join(", ")
        )
    }
}

impl Write {
    pub(super) fn generate(rng: &mut StdRng, table: &Table) -> Self {
        let parameters = rng.random_bool(0.6).then(Vec::new);
        let mut generator = Generator { rng, columns: table.written(), parameters };
        let name = &table.name;
        let sql = match generator.rng.random_range(0..20) {
            0..4 => format!("INSERT INTO {name} {}", generator.rows()),
            4 => format!("INSERT IGNORE INTO {name} {}", generator.rows()),
            5 => format!("REPLACE INTO {name} {}", generator.rows()),
            6 => format!(
                "INSERT INTO {name} {} ON DUPLICATE KEY UPDATE {}",
                generator.rows(),
                generator.assignment()
            ),
            7..15 => format!("UPDATE {name} SET {} WHERE {}", generator.assignment(), generator.condition()),
            _ => format!("DELETE FROM {name} WHERE {}", generator.condition()),
        };
        Self { sql, parameters: generator.parameters }
    }

    /// The statement and its parameters, for a report.
    pub(super) fn describe(&self) -> String {
        let each = |parameter: &Parameter| {
            format!(" {:?}:{}", parameter.kind, parameter.bytes.as_deref().unwrap_or_default().escape_ascii())
        };
        self.parameters.as_ref().map_or(self.sql.clone(), |all| {
            format!("{} -- prepared{}", self.sql, String::from_iter(all.iter().map(each)))
        })
    }

    /// Runs it with this comment at its end.
    pub(super) async fn send(&self, raw: &mut Raw, comment: &str) -> Result<(), Failure> {
        let sql = format!("{} {comment}", self.sql);
        let Some(parameters) = &self.parameters else { return run(raw, &sql).await };
        raw.command(&[&[PREPARE], sql.as_bytes()].concat()).await.unwrap();
        let prepared = raw.answer(Response::Prepared).await.unwrap();
        outcome(&prepared)?;
        let id = u32::from_le_bytes(prepared[0].body[1..5].try_into().unwrap());

        // There is no cursor, and one iteration.
        let mut execution = [with_number(EXECUTE, id), vec![0, 1, 0, 0, 0]].concat();
        if !parameters.is_empty() {
            let nulls = |eight: &[Parameter]| {
                eight.iter().rev().fold(0, |bits, one| bits << 1 | u8::from(one.bytes.is_none()))
            };
            execution.extend(parameters.chunks(8).map(nulls));
            execution.push(1);
            execution.extend(parameters.iter().flat_map(|parameter| parameter.kind));
            execution.extend(parameters.iter().flat_map(|parameter| parameter.bytes.iter().flatten()));
        }
        raw.command(&execution).await.unwrap();
        let result = outcome(&raw.answer(Response::Results).await.unwrap());
        raw.command(&with_number(CLOSE, id)).await.unwrap();
        result
    }
}

/// Runs a statement as text.
pub(super) async fn run(raw: &mut Raw, sql: &str) -> Result<(), Failure> {
    raw.command(&raw.query(sql.as_bytes())).await.unwrap();
    outcome(&raw.answer(Response::Results).await.unwrap())
}

fn outcome(reply: &[Packet]) -> Result<(), Failure> {
    match reply.first().map(|packet| &packet.body[..]) {
        None => Err((0, "the connection was closed".to_owned())),
        // The SQLSTATE precedes the message.
        Some([0xff, low, high, rest @ ..]) => {
            Err((u16::from_le_bytes([*low, *high]), String::from_utf8_lossy(&rest[6..]).into_owned()))
        }
        Some(_) => Ok(()),
    }
}
