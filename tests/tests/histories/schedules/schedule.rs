//! A schedule: initial rows, sessions, and the steps of their transactions in order.

pub const MAX_SESSIONS: usize = 4;
pub const TABLES: [&str; 3] = ["a", "b", "c"];
/// `w` is the number of the transaction that last wrote the row. No statement copies it.
pub const DEFINITIONS: [&str; 4] = [
    "CREATE TABLE a (id int PRIMARY KEY, n int NOT NULL, w int NOT NULL, u int UNIQUE)",
    "CREATE TABLE b (id int PRIMARY KEY, n int NOT NULL, w int NOT NULL, u int)",
    "CREATE TABLE c (id int PRIMARY KEY, n int NOT NULL, w int NOT NULL, u int)",
    "CREATE INDEX c_n ON c (n)",
];

#[derive(Clone)]
pub struct Schedule {
    pub seed: u64,
    /// A lock error needs a cause: the same error in one database, or a true cycle.
    pub strict: bool,
    /// Its sessions set Atone's isolation to `read_committed`, which covers what a statement only reads.
    pub read_committed: bool,
    /// Most writes change the first table, and so do all queue claims.
    pub tables: [&'static str; 2],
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
        let used = |sql: &&str| self.tables.iter().any(|table| sql.contains(&format!(" {table} (")));
        let tables = DEFINITIONS.into_iter().filter(used).collect::<Vec<_>>().join(";\n");
        let (levels, rows) = (self.levels.join(", "), self.setup.join(";\n"));
        let isolation = if self.read_committed { "; all at Atone's read_committed" } else { "" };
        format!("-- seed {}; sessions from s0: {levels}{isolation}\n{tables};\n{rows};", self.seed)
    }
}

/// A transaction. Only a global one may have several statements in autocommit, and each is then a branch.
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
    /// Rolls back locally. In a replay, it also stands for a step that was refused.
    Rollback,
    /// Commits or rolls back the global transaction.
    Decide,
}

#[derive(Clone, PartialEq, Eq)]
pub struct Statement {
    /// Integers in square brackets are parameters if it is prepared, and literals otherwise.
    pub template: String,
    pub prepared: bool,
    pub reads: Reads,
}

/// How a statement reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reads {
    /// It writes or locks all the rows that decide its result.
    Locked,
    /// It writes or locks rows, and has a subquery, join or source that it may only read.
    Source,
    /// It neither writes nor locks.
    Plain,
}

impl Statement {
    pub fn plain(sql: impl Into<String>) -> Self {
        Self { template: sql.into(), prepared: false, reads: Reads::Locked }
    }

    /// Whether it is a queue claim that may skip rows.
    pub fn skips(&self) -> bool {
        self.template.contains("SKIP LOCKED")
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
