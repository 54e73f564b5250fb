//! Generates the writes of one global transaction.

use super::tables::{ROWS, Table};
use super::triggers::FILL_KEY;
use super::values::{one_of, parameter};
use mysql_async::Value;
use rand::prelude::*;
use std::fmt;

pub(crate) struct Transaction {
    /// Its writes are between BEGIN and COMMIT. Otherwise each commits by itself.
    pub is_explicit: bool,
    pub writes: Vec<Write>,
}

pub(crate) struct Write {
    pub sql: String,
    /// The parameters, if it is prepared.
    pub params: Option<Vec<Value>>,
    /// It is a plain INSERT whose key the server rounds, which may be refused.
    pub has_rounded_key: bool,
}

impl Transaction {
    pub(crate) fn generate(rng: &mut StdRng, table: &Table) -> Self {
        let writes = (0..rng.random_range(1..=3)).map(|_| Write::generate(rng, table)).collect();
        Self { is_explicit: rng.random(), writes }
    }
}

impl Write {
    fn generate(rng: &mut StdRng, table: &Table) -> Self {
        let params = rng.random_bool(0.4).then(Vec::new);
        let mut write = Self { sql: String::new(), params, has_rounded_key: false };
        let name = &table.name;
        let columns = table.columns().join(", ");
        let into = format!("INTO {name} (id, {columns})");
        let condition = one_of(rng, "id = 1 | id = 2 | id <= 3 | id > 1");
        // A trigger that fills the key allows only a plain INSERT that gives one.
        let allows_any_insert = !table.has(FILL_KEY);
        let any_id = one_of(rng, "1 | 2 | 7 | 2.5e0 | 6.5e0 | 1.5 | '2'");
        write.sql = match rng.random_range(0..if table.has_key { 14 } else { 24 }) {
            0..=4 => format!("UPDATE {name} SET {} WHERE {condition}", write.assignments(rng, table)),
            5 | 6 => format!("DELETE FROM {name} WHERE {condition}"),
            7 => format!("UPDATE {name} SET id = id + 100 WHERE {condition}"),
            8 if allows_any_insert => {
                let verb = one_of(rng, "REPLACE | INSERT IGNORE");
                format!("{verb} {into} VALUES {}", write.row(rng, table, any_id))
            }
            9 if allows_any_insert => {
                let row = write.row(rng, table, any_id);
                format!(
                    "INSERT {into} VALUES {row} ON DUPLICATE KEY UPDATE {}",
                    write.assignments(rng, table)
                )
            }
            10 if allows_any_insert && rng.random() => {
                format!("INSERT {into} SELECT id * 2 + 40.5e0, {columns} FROM {name} WHERE {condition}")
            }
            10 if allows_any_insert => {
                write.has_rounded_key = table.has_key;
                format!("INSERT {into} VALUES {}", write.row(rng, table, "8.5e0"))
            }
            _ => {
                let first = if table.has_key { rng.random_range(ROWS + 1..30) } else { 1 };
                let count = *[1, 1, 1, 3].choose(rng).unwrap();
                let rows =
                    Vec::from_iter((first..first + count).map(|id| write.row(rng, table, &id.to_string())));
                format!("INSERT {into} VALUES {}", rows.join(", "))
            }
        };
        // MySQL may convert a parameter to its type in an earlier run, so no two prepared statements have the same text.
        if write.params.is_some() {
            write.sql = write.sql.replacen(' ', &format!(" /* {} */ ", rng.random::<u32>()), 1);
        }
        write
    }

    fn row(&mut self, rng: &mut StdRng, table: &Table, id: &str) -> String {
        let mut values = vec![self.bind(rng, id)];
        for value in table.values(rng) {
            values.push(self.bind(rng, value));
        }
        format!("({})", values.join(", "))
    }

    fn assignments(&mut self, rng: &mut StdRng, table: &Table) -> String {
        let chosen = table.columns().into_iter().zip(table.values(rng)).choose_multiple(rng, 2);
        Vec::from_iter(
            chosen.into_iter().map(|(column, value)| format!("{column} = {}", self.bind(rng, value))),
        )
        .join(", ")
    }

    /// Returns the value's SQL, or adds it as a parameter and returns its marker.
    fn bind<'v>(&mut self, rng: &mut StdRng, value: &'v str) -> &'v str {
        let (Some(params), Some(param)) = (&mut self.params, parameter(rng, value)) else { return value };
        params.push(param);
        "?"
    }
}

impl fmt::Display for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "-- tagged, {}",
            if self.is_explicit { "between BEGIN and COMMIT" } else { "in autocommit" }
        )?;
        for Write { sql, params, .. } in &self.writes {
            match params {
                Some(params) => {
                    let values = params.iter().map(|value| match value {
                        Value::Bytes(_) => value.as_sql(false),
                        _ => format!("{value:?}"),
                    });
                    writeln!(f, "{sql}; -- prepared: {}", Vec::from_iter(values).join(", "))?;
                }
                None => writeln!(f, "{sql};")?,
            }
        }
        Ok(())
    }
}
