//! The generator: `tables` of `columns` with their rows, `statements` of `parts`, and the `script` that groups
//! statements into local transactions. The seed determines everything.

mod columns;
mod parts;
mod script;
mod statements;
mod tables;

pub(crate) use script::script;
pub(crate) use tables::{Table, rows, tables};

use crate::property::dialect::Dialect;
use crate::property::statement::{Statement, Value};
use crate::property::types::{Family, Type};
use rand::Rng;
use rand::rngs::SmallRng;

/// The generator's state.
pub(crate) struct Gen<'a> {
    /// The random generator.
    pub rng: SmallRng,
    /// The dialect.
    pub dialect: &'a dyn Dialect,
    /// The existing tables.
    pub tables: &'a [Table],
    values: Vec<Value>,
    names: u32,
}

impl<'a> Gen<'a> {
    /// A generator without tables.
    pub(crate) fn new(rng: SmallRng, dialect: &'a dyn Dialect, tables: &'a [Table]) -> Self {
        Self { rng, dialect, tables, values: Vec::new(), names: 0 }
    }

    /// True with this probability in percent.
    pub(crate) fn percent(&mut self, percent: u32) -> bool {
        self.rng.random_range(0..100) < percent
    }

    /// One of these.
    pub(crate) fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.rng.random_range(0..of.len())].clone()
    }

    /// One of these, chosen by weight.
    pub(crate) fn weighted<T: Clone>(&mut self, of: &[(u32, T)]) -> T {
        let mut at = self.rng.random_range(0..of.iter().map(|(weight, _)| weight).sum());
        for (weight, thing) in of {
            if at < *weight {
                return thing.clone();
            }
            at -= weight;
        }
        unreachable!("the weights are the range")
    }

    /// A unique number.
    pub(crate) fn number(&mut self) -> u32 {
        self.names += 1;
        self.names
    }

    /// The text of a value. Integers are mostly small, so that keys collide.
    pub(crate) fn text_of(&mut self, of: &Type) -> String {
        if of.family == Family::Int && self.percent(60) {
            return self.rng.random_range(1..12).to_string();
        }
        // Prefer the ordinary value, because edge values often cause errors.
        if self.percent(25) { of.values[0].to_owned() } else { self.pick(of.values).to_owned() }
    }

    /// A template placeholder for this value.
    pub(crate) fn place(&mut self, of: &Type, text: Option<&str>, assigned: bool) -> String {
        self.values.push(self.dialect.value(of, text, assigned));
        format!("\u{1}{}\u{2}", self.values.len() - 1)
    }

    /// A template placeholder for a random value.
    pub(crate) fn any(&mut self, of: &Type, assigned: bool) -> String {
        let text = self.text_of(of);
        self.place(of, Some(&text), assigned)
    }

    /// A statement from this template, with the values that were placed since the last statement.
    pub(crate) fn finish(&mut self, kind: &'static str, template: String) -> Statement {
        let prepared = self.percent(40);
        let mut statement = Statement::plain(kind, template);
        statement.values = std::mem::take(&mut self.values);
        statement.prepared = prepared;
        statement
    }
}
