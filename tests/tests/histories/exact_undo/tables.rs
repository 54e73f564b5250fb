//! Generates a table with its rows, its triggers and the settings of the sessions that write it.

use super::fixture::TIME_ZONES;
use super::triggers::{LINKED, Support, TRIGGERS, Trigger};
use super::values::{Type, one_of};
use atone_tests::servers::Kind;
use rand::prelude::*;
use std::fmt;

/// The number of rows. With a key, their ids count from 1.
pub(crate) const ROWS: usize = 6;

pub(crate) struct Table {
    pub name: String,
    pub has_key: bool,
    /// The types of the columns `c0`, `c1` and so on. Every table also has `id`, `n`, `name`, `former`, `version` and `stamp`.
    pub types: Vec<&'static Type>,
    pub triggers: Vec<&'static Trigger>,
    /// The statements that create it.
    pub definition: Vec<String>,
    /// The SET statement of its sessions.
    pub settings: String,
    /// Its sessions use `CLIENT_FOUND_ROWS`.
    pub counts_found_rows: bool,
    /// All names are in lower case and no `n` is negative, in the first rows and in those that are written.
    pub rows_conform: bool,
    /// The statements of `atone check --sql` run after its definition.
    is_converted: bool,
}

impl Table {
    pub(crate) fn generate(rng: &mut StdRng, kind: Kind, number: usize, is_converted: bool) -> Self {
        let has_key = rng.random_bool(0.55);
        let has_triggers = rng.random_bool(if has_key { 0.85 } else { 0.15 });
        let triggers = if has_triggers { rng.random_range(1..=3) } else { 0 };
        let mut table = Self {
            name: format!("t{number}"),
            has_key,
            types: (0..rng.random_range(1..=2)).map(|_| Type::choose(rng, kind)).collect(),
            triggers: TRIGGERS.choose_multiple(rng, triggers).collect(),
            definition: Vec::new(),
            settings: settings(rng, kind),
            counts_found_rows: rng.random(),
            rows_conform: rng.random(),
            is_converted,
        };
        table.triggers.retain(|trigger| has_key || trigger.label != LINKED);
        table.define_columns(rng);
        table.define_rows(rng);
        table.define_triggers(rng);
        table
    }

    fn define_columns(&mut self, rng: &mut StdRng) {
        let keys = if self.has_key {
            "INT PRIMARY KEY | INT AUTO_INCREMENT PRIMARY KEY | INT NOT NULL UNIQUE"
        } else {
            "INT | INT NOT NULL | INT, KEY (id)"
        };
        let stamps = if self.triggers.is_empty() {
            "DATETIME | DATETIME(3) DEFAULT NOW(3) | TIMESTAMP NULL DEFAULT NOW() ON UPDATE NOW()"
        } else {
            "DATETIME | DATETIME(6) | TIMESTAMP NULL"
        };
        let typed = Vec::from_iter(
            self.types.iter().enumerate().map(|(at, of)| format!("c{at} {}", of.definition(rng))),
        );
        self.definition.push(format!(
            "CREATE TABLE {} (id {}, n INT, name VARCHAR(20), former INT, version INT NOT NULL DEFAULT 0, stamp {}, {})",
            self.name,
            one_of(rng, keys),
            one_of(rng, stamps),
            typed.join(", ")
        ));
    }

    fn define_rows(&mut self, rng: &mut StdRng) {
        let mut rows = Vec::new();
        for at in 0..ROWS {
            let id = 1 + if self.has_key { at } else { at % 2 };
            // In UTC, these times are the two instants that Berlin calls 02:30.
            let stamp = one_of(rng, "NULL | '2024-10-27 00:30:00' | '2024-10-27 01:30:00'");
            rows.push(format!("({stamp}, {id}, {})", self.values(rng).join(", ")));
        }
        let columns = self.columns().join(", ");
        self.definition.push(format!(
            "INSERT IGNORE INTO {} (stamp, id, {columns}) VALUES {}",
            self.name,
            rows.join(", ")
        ));
    }

    fn define_triggers(&mut self, rng: &mut StdRng) {
        let name = &self.name;
        let history = format!("{name}_history");
        if self.triggers.iter().any(|trigger| trigger.bodies.contains('#')) {
            let link = if self.has(LINKED) {
                format!(", FOREIGN KEY (parent) REFERENCES {name} (id)")
            } else {
                String::new()
            };
            self.definition.push(format!(
                "CREATE TABLE {history} (item INT, n INT, author INT NOT NULL DEFAULT 0, parent INT{link})"
            ));
        }
        for trigger in &self.triggers {
            let event = one_of(rng, trigger.events);
            let body = one_of(rng, trigger.bodies).replace('#', &history);
            self.definition.push(format!(
                "CREATE TRIGGER {} {event} ON {name} FOR EACH ROW {body}",
                self.name_of(trigger)
            ));
        }
    }

    /// The columns that writes assign, apart from `id`.
    pub(crate) fn columns(&self) -> Vec<&'static str> {
        ["n", "name", "c0", "c1"][..2 + self.types.len()].to_vec()
    }

    /// A value for each of [`Self::columns`].
    pub(crate) fn values(&self, rng: &mut StdRng) -> Vec<&'static str> {
        let mut values = if self.triggers.is_empty() {
            vec!["1", "'ann'"]
        } else if self.rows_conform {
            vec![one_of(rng, "0 | 1 | 2 | 5"), one_of(rng, "'ann' | 'bob' | NULL")]
        } else {
            vec![one_of(rng, "-1 | 1 | 2 | NULL"), one_of(rng, "'ann' | 'Ann' | 'bob '")]
        };
        values.extend(self.types.iter().map(|of| of.value(rng)));
        values
    }

    pub(crate) fn has(&self, label: &str) -> bool {
        self.triggers.iter().any(|trigger| trigger.label == label)
    }

    pub(crate) fn name_of(&self, trigger: &Trigger) -> String {
        format!("{}_{}", self.name, trigger.label)
    }

    /// Whether the manual promises that none of its triggers causes a refusal.
    pub(crate) fn is_supported(&self) -> bool {
        // If a trigger deletes from the history, that is a copy. These triggers do not restore it. `expressions` has those that do.
        let has_copy = self.definition.iter().any(|statement| statement.contains("DELETE FROM"));
        self.triggers.iter().all(|trigger| {
            let is_supported = match trigger.support {
                Support::Always => true,
                Support::IfRowsConform => self.rows_conform,
                Support::IfConverted => self.is_converted,
                Support::Never => false,
            };
            is_supported && !has_copy && (self.has_key || trigger.column.is_none())
        })
    }
}

fn settings(rng: &mut StdRng, kind: Kind) -> String {
    let other_rounding =
        if kind == Kind::Maria { "'TIME_ROUND_FRACTIONAL'" } else { "'TIME_TRUNCATE_FRACTIONAL'" };
    let mode = *["DEFAULT", "DEFAULT", "''", "'STRICT_ALL_TABLES,ALLOW_INVALID_DATES'", other_rounding]
        .choose(rng)
        .unwrap();
    let zone = if rng.random_bool(0.3) {
        format!(", time_zone = '{}'", TIME_ZONES.choose(rng).unwrap())
    } else {
        String::new()
    };
    format!("SET @author = 7, sql_mode = {mode}, sql_notes = {}{zone}", one_of(rng, "0 | 1 | 1"))
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{};", self.definition.join(";\n"))?;
        writeln!(
            f,
            "-- triggers converted: {}, CLIENT_FOUND_ROWS: {}",
            self.is_converted, self.counts_found_rows
        )?;
        writeln!(f, "{};", self.settings)
    }
}
