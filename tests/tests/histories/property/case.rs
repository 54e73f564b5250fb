//! A test case, generated from a seed: tables, rows and a script.

use crate::property::dialect::dialect;
use crate::property::generate::{Gen, rows, script, tables};
use crate::property::statement::Statement;
use atone_tests::form::Form;
use atone_tests::servers::Kind;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::fmt::{self, Write};

/// A case.
#[derive(Clone)]
pub(crate) struct Case {
    /// The server.
    pub kind: Kind,
    /// The seed that generates it.
    pub seed: u64,
    /// The statements that create the tables.
    pub tables: Vec<String>,
    /// The statements that insert the initial rows.
    pub rows: Vec<Statement>,
    /// The session's settings.
    pub settings: Vec<String>,
    /// The statements under test.
    pub script: Vec<Statement>,
}

impl Case {
    /// How its statements get their xid.
    pub(crate) fn form(&self) -> Form {
        Form::nth(self.seed)
    }

    /// The statement that begins its global transaction.
    pub(crate) fn begin(&self) -> String {
        self.form().begin("property", 60_000)
    }

    /// A statement as it is sent in that transaction.
    pub(crate) fn in_global(&self, statement: &Statement, xid: &str) -> Statement {
        Statement { template: self.form().statement(&statement.template, xid), ..statement.clone() }
    }

    /// The case of this seed.
    pub(crate) fn new(kind: Kind, seed: u64) -> Self {
        let dialect = dialect(kind);
        let mut rng = SmallRng::seed_from_u64(seed);
        let settings = dialect.settings(&mut rng);
        let mut r#gen = Gen::new(rng, &*dialect, &[]);
        let tables = tables(&mut r#gen);
        let rows = tables.iter().flat_map(|table| rows(&mut r#gen, table)).collect();
        let mut r#gen = Gen::new(r#gen.rng, &*dialect, &tables);
        let script = script(&mut r#gen);
        let tables = tables.iter().flat_map(|table| table.create.clone()).collect();
        Self { kind, seed, tables, rows, settings, script }
    }

    /// The case without its nondeterministic statements.
    pub(crate) fn deterministic(&self) -> Vec<Statement> {
        self.script.iter().filter(|statement| !statement.nondeterministic).cloned().collect()
    }
}

/// The case as SQL.
impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        self.tables.iter().for_each(|table| text += &format!("{table};\n"));
        self.rows.iter().for_each(|row| text += &format!("{};\n", row.text()));
        self.settings.iter().for_each(|setting| text += &format!("{setting};\n"));
        text += &format!("{};\n", self.begin());
        for statement in &self.script {
            let _ = write!(text, "{};", self.in_global(statement, "XID").text());
            text += if statement.prepared { " -- prepared, values bound\n" } else { "\n" };
            text += statement.data.as_deref().unwrap_or_default();
        }
        f.write_str(&text)
    }
}

/// A failure of a case.
#[derive(Debug)]
pub(crate) struct Finding {
    /// Its category. A shrunk case must fail with the same one.
    pub sort: &'static str,
    /// The details.
    pub text: String,
}

impl Finding {
    /// A finding.
    pub(crate) fn new(sort: &'static str, text: impl Into<String>) -> Self {
        Self { sort, text: text.into() }
    }
}

impl From<atone_tests::Failure> for Finding {
    fn from(failure: atone_tests::Failure) -> Self {
        Self::new("the harness or a lost connection", failure.to_string())
    }
}
