//! A schedule: initial rows, sessions, and the steps of their transactions in order.

pub const MAX_SESSIONS: usize = 3;
pub const TABLES: [&str; 2] = ["a", "b"];
/// `w` is the number of the transaction that last wrote the row. No statement copies it.
pub const DEFINITIONS: [&str; 2] = [
    "CREATE TABLE a (id int PRIMARY KEY, n int NOT NULL, w int NOT NULL, u int UNIQUE)",
    "CREATE TABLE b (id int PRIMARY KEY, n int NOT NULL, w int NOT NULL, u int)",
];

#[derive(Clone)]
pub struct Schedule {
    pub seed: u64,
    /// Its transactions name their rows by key, and lock them in one order. None may get a lock error.
    pub acyclic: bool,
    /// The statements that fill the tables.
    pub setup: Vec<String>,
    /// The isolation level of each session.
    pub levels: Vec<&'static str>,
    /// A step whose session is still waiting runs as soon as the session is free.
    pub steps: Vec<Step>,
}

impl Schedule {
    /// The SQL that comes before the steps.
    pub fn preamble(&self) -> String {
        let (tables, rows) = (DEFINITIONS.join(";\n"), self.setup.join(";\n"));
        format!("-- seed {}; sessions from s0: {}\n{tables};\n{rows};", self.seed, self.levels.join(", "))
    }
}

/// A local transaction. If it is global, it is the only branch.
#[derive(Clone, Copy)]
pub struct Transaction {
    /// From 1.
    pub number: usize,
    pub session: usize,
    pub autocommit: bool,
    pub scope: Scope,
    /// Other steps may start between its local commit and its decision.
    pub held: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    Local,
    GlobalCommit,
    GlobalRollback,
}

#[derive(Clone)]
pub struct Step {
    /// Unique in its schedule.
    pub id: usize,
    pub transaction: Transaction,
    pub action: Action,
}

impl Step {
    pub fn statement(&self) -> Option<&Statement> {
        if let Action::Run(statement) = &self.action { Some(statement) } else { None }
    }

    /// Whether it ends with the local commit.
    pub fn commits(&self) -> bool {
        self.action == Action::Commit || self.transaction.autocommit && self.statement().is_some()
    }
}

#[derive(Clone, PartialEq, Eq)]
pub enum Action {
    Begin,
    Run(Statement),
    Commit,
    /// In a replay, it stands for a step that was refused.
    Rollback,
    /// Commits or rolls back the global transaction.
    Decide,
}

#[derive(Clone, PartialEq, Eq)]
pub struct Statement {
    /// Integers in square brackets are parameters if it is prepared, and literals otherwise.
    pub template: String,
    pub prepared: bool,
    /// It inserts one row unless a key is taken.
    pub inserts_if_absent: bool,
}

impl Statement {
    pub fn plain(sql: impl Into<String>) -> Self {
        Self { template: sql.into(), prepared: false, inserts_if_absent: false }
    }

    pub fn text(&self) -> String {
        self.template.replace(['[', ']'], "")
    }

    /// The text with placeholders, which are numbered from 1, and the parameters.
    pub fn bound(&self, placeholder: impl Fn(usize) -> String) -> (String, Vec<i32>) {
        let (mut text, mut parameters) = (String::new(), Vec::new());
        for (at, part) in self.template.split(['[', ']']).enumerate() {
            if at % 2 == 0 {
                text += part;
            } else {
                parameters.push(part.parse().expect("a parameter is an integer"));
                text += &placeholder(parameters.len());
            }
        }
        (text, parameters)
    }
}
