//! Random writes, with their values as literals, or as parameters in text or binary form.

use super::tables::{Column, Table};
use bytes::BytesMut;
use rand::prelude::*;
use std::error::Error;
use tokio_postgres::{
    Client,
    types::{FromSql, IsNull, ToSql, Type, to_sql_checked},
};

/// A value of any type, in binary form.
#[derive(Debug)]
struct Binary(Vec<u8>);

impl FromSql<'_> for Binary {
    fn from_sql(_: &Type, bytes: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(Self(bytes.to_vec()))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

impl ToSql for Binary {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        out.extend_from_slice(&self.0);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

#[derive(Debug)]
pub(super) struct Write {
    sql: String,
    /// `None` if it is sent as a simple query.
    parameters: Option<Vec<Binary>>,
}

struct Generator<'a> {
    rng: &'a mut StdRng,
    /// It turns a value into a parameter.
    admin: &'a Client,
    parameters: Option<Vec<Binary>>,
}

impl Generator<'_> {
    async fn value(&mut self, column: &Column) -> String {
        let literal = column.value(self.rng);
        let Some(parameters) = &mut self.parameters else { return literal };
        let sent_as = if self.rng.random() { "text" } else { &column.kind.name };
        let row = self.admin.query_one(&format!("SELECT ({literal})::{sent_as}"), &[]).await;
        // NULL, and a type without a binary form, stay literals.
        let Ok(value) = row.and_then(|row| row.try_get(0)) else { return literal };
        parameters.push(value);
        format!("${}::{sent_as}::{}", parameters.len(), column.kind.name)
    }

    fn condition(&mut self) -> String {
        let id = self.rng.random_range(1..7);
        [format!("id = {id}"), format!("id >= {id}"), format!("n = {}", id % 3)]
            .choose(self.rng)
            .unwrap()
            .clone()
    }

    async fn assignment(&mut self, table: &Table) -> String {
        let column = table.columns.choose(self.rng).unwrap();
        match (&column.element, self.rng.random_range(0..10)) {
            (_, 0..3) => "n = n + 1".to_owned(),
            (_, 3) => "id = id + 10".to_owned(),
            (Some((element, kind)), 4..7) => format!("{element} = {}", kind.values.choose(self.rng).unwrap()),
            _ => format!("{} = {}", column.name, self.value(column).await),
        }
    }

    /// Two rows reference each other.
    async fn rows(&mut self, table: &Table) -> String {
        let first = self.rng.random_range(5..30);
        let count = self.rng.random_range(1..3);
        let mut rows = Vec::new();
        for at in 0..count {
            let values = [self.value(&table.columns[0]).await, self.value(&table.columns[1]).await];
            rows.push(format!("({}, {}, {})", first + at, first + count - 1 - at, values.join(", ")));
        }
        format!("(id, parent, c0, c1) VALUES {}", rows.join(", "))
    }
}

impl Write {
    pub(super) async fn generate(rng: &mut StdRng, admin: &Client, table: &Table) -> Self {
        let parameters = rng.random_bool(0.5).then(Vec::new);
        let mut generator = Generator { rng, admin, parameters };
        let name = &table.name;
        let sql = match generator.rng.random_range(0..10) {
            0..2 => format!("INSERT INTO {name} {}", generator.rows(table).await),
            2 => format!(
                "INSERT INTO {name} {} ON CONFLICT (id) DO UPDATE SET c1 = excluded.c1",
                generator.rows(table).await
            ),
            3..7 => format!(
                "UPDATE {name} SET {} WHERE {}",
                generator.assignment(table).await,
                generator.condition()
            ),
            _ => format!("DELETE FROM {name} WHERE {}", generator.condition()),
        };
        Self { sql, parameters: generator.parameters }
    }

    /// The statement and its parameters, for a report.
    pub(super) fn describe(&self) -> String {
        let shown = self.parameters.iter().flatten().map(|value| format!(" '{}'", value.0.escape_ascii()));
        format!("{} --{}", self.sql, String::from_iter(shown))
    }

    /// Runs it with this comment at its end.
    pub(super) async fn send(&self, client: &Client, comment: &str) -> Result<(), tokio_postgres::Error> {
        let sql = format!("{} {comment}", self.sql);
        match &self.parameters {
            None => client.batch_execute(&sql).await,
            Some(parameters) => client.execute_raw(&sql, parameters).await.map(drop),
        }
    }
}
