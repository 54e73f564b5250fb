//! A schedule: initial rows, sessions, and the steps of their transactions in order.

use atone_tests::servers::Kind;

pub(crate) const MAX_SESSIONS: usize = 4;
pub(crate) const TABLES: [&str; 8] =
    ["a", "b", "c", "parent", "deleted", "orphaned", "by_expression", "partial"];
/// `w` is the number of the transaction that last wrote the row. No statement copies it.
const COLUMNS: &str = "id int PRIMARY KEY, n int NOT NULL, w int NOT NULL, u int";

/// The statements that create a table.
pub(crate) fn definition(kind: Kind, table: &str) -> Vec<String> {
    let create = |more: &str| format!("CREATE TABLE {table} ({COLUMNS}{more})");
    let child =
        |action: &str| create(&format!(", FOREIGN KEY (u) REFERENCES parent (id) ON DELETE {action}"));
    // MariaDB indexes an expression by a generated column.
    let unique = |expression: &str| match kind {
        Kind::Maria => vec![create(&format!(", g int AS ({expression}) VIRTUAL INVISIBLE, UNIQUE (g)"))],
        _ => vec![create(""), format!("CREATE UNIQUE INDEX {table}_u ON {table} (({expression}))")],
    };
    match table {
        "a" => vec![create(" UNIQUE")],
        "c" => vec![create(""), "CREATE INDEX c_n ON c (n)".to_owned()],
        "deleted" => vec![child("CASCADE")],
        "orphaned" => vec![child("SET NULL")],
        "by_expression" => unique("u % 5"),
        "partial" if kind.is_postgres() => {
            vec![create(""), "CREATE UNIQUE INDEX partial_u ON partial (u) WHERE n = 0".to_owned()]
        }
        "partial" => unique("IF(n = 0, u, NULL)"),
        _ => vec![create("")],
    }
}

/// How the coordinators get another leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Election {
    /// The leader is killed.
    AfterCrash,
    /// It hands over, as in a rolling restart.
    ByTransfer,
}

/// An election that begins just before a step.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fault {
    /// The id of that step.
    pub step: usize,
    pub election: Election,
}

#[derive(Clone)]
pub(crate) struct Schedule {
    pub kind: Kind,
    pub seed: u64,
    pub fault: Option<Fault>,
    /// A lock error needs a cause: the same error in one database, or a true cycle.
    pub strict: bool,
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
    pub(crate) fn preamble(&self) -> String {
        let tables = self.tables.map(|table| definition(self.kind, table).join(";\n")).join(";\n");
        let (levels, rows) = (self.levels.join(", "), self.setup.join(";\n"));
        format!("-- seed {}; sessions from s0: {levels}\n{tables};\n{rows};", self.seed)
    }
}

/// A transaction. Only a global one may have several statements in autocommit, and each is then a branch.
#[derive(Clone, Copy)]
pub(crate) struct Transaction {
    /// From 1.
    pub number: usize,
    pub session: usize,
    pub autocommit: bool,
    pub scope: Scope,
    /// Other steps may start between its local commit and its decision.
    pub held: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Local,
    GlobalCommit,
    GlobalRollback,
}

#[derive(Clone)]
pub(crate) struct Step {
    /// Unique in its schedule.
    pub id: usize,
    pub transaction: Transaction,
    pub action: Action,
}

impl Step {
    pub(crate) fn statement(&self) -> Option<&Statement> {
        if let Action::Run(statement) = &self.action { Some(statement) } else { None }
    }

    /// Whether it ends with the local commit.
    pub(crate) fn commits(&self) -> bool {
        self.action == Action::Commit || self.transaction.autocommit && self.statement().is_some()
    }
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Action {
    Begin,
    Run(Statement),
    Commit,
    /// Rolls back locally. In a replay, it also stands for a step that was refused.
    Rollback,
    /// Commits or rolls back the global transaction.
    Decide,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Statement {
    /// Integers in square brackets are parameters if it is prepared, and literals otherwise.
    pub template: String,
    pub prepared: bool,
    pub reads: Reads,
}

/// How a statement reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reads {
    /// It writes or locks rows.
    Locked,
    /// It neither writes nor locks.
    Plain,
}

impl Statement {
    pub(crate) fn plain(sql: impl Into<String>) -> Self {
        Self { template: sql.into(), prepared: false, reads: Reads::Locked }
    }

    /// Whether it is a queue claim that may skip rows.
    pub(crate) fn skips(&self) -> bool {
        self.template.contains("SKIP LOCKED")
    }

    pub(crate) fn text(&self) -> String {
        self.template.replace(['[', ']'], "")
    }

    /// The text with placeholders, which are numbered from 1, and the parameters.
    pub(crate) fn bound(&self, placeholder: impl Fn(usize) -> String) -> (String, Vec<i32>) {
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
