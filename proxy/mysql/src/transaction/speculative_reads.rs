//! What a session remembers of its plain reads, so that no write rests on a row that is then undone.

use crate::{
    plan::{Plan, Sql, Values},
    settings::Settings,
};
use atone_protocol::activity::truncate;
use atone_proxy_io::{
    config::Isolation,
    net::Recording,
    wire::mysql::{params::Param, result_rows::RowFormat},
};
use atone_proxy_txn::{
    HasShape,
    isolation::table_uses::any_table,
    read_dependencies::{ReadLog, ReadStatement, StartedRead},
};
use std::sync::{Arc, OnceLock};

/// A session's state for speculative reads.
#[derive(Default)]
pub(crate) struct SpeculativeReads {
    pub log: ReadLog<LoggedStatement>,
    /// The session's `@atone_isolation` at its last statement.
    pub isolation: Isolation,
    /// The open local transaction has run a statement that may have written.
    pub may_have_written: bool,
    /// The transaction's first plain read, which has probably taken its snapshot.
    pub first_read: Option<Arc<Plan>>,
    /// The running write reads other rows. It is logged once it has run.
    pub running_write: Option<(StartedRead, LoggedStatement)>,
    pub variables: Option<SessionVariables>,
    /// The buffer for the reply to the next read.
    pub recording: Recording,
}

/// The variables that an examination needs. A query for them after a statement would replace its warnings, so they are read before.
pub(crate) struct SessionVariables {
    /// The variables are valid as long as these settings are.
    pub settings: Arc<Settings>,
    /// The session's default isolation level, as the server spells it.
    pub level: String,
    pub time_zone: Option<String>,
}

/// A statement that has run, with all that its conditions depend on.
pub(crate) struct LoggedStatement {
    pub sql: Sql,
    /// `None` if they cannot be decoded.
    pub params: Option<Vec<Param>>,
    pub format: RowFormat,
    /// For a CALL, or an EXECUTE of an unknown text: the tables in the description of its results.
    pub described: Option<Described>,
    /// The session's settings at that time, if they were known.
    pub settings: Option<Arc<Settings>>,
    /// The first examination sets this.
    pub prepared: OnceLock<PreparedStatement>,
}

/// The origins of a reply's columns, in lower case.
#[derive(Clone, Default)]
pub(crate) struct Described {
    pub schemas: Vec<String>,
    pub tables: Vec<String>,
}

impl Described {
    pub(crate) fn any_table() -> Self {
        Self { schemas: Vec::new(), tables: any_table().to_vec() }
    }
}

/// A logged statement as the session's settings read it.
pub(crate) struct PreparedStatement {
    pub settings: Arc<Settings>,
    pub values: Values,
}

impl ReadStatement for LoggedStatement {
    fn table_names(&self) -> &[String] {
        self.described.as_ref().map_or_else(|| self.sql.plan.table_names(), |described| &described.tables)
    }

    fn may_say(&self, word: &str) -> bool {
        match &self.described {
            Some(described) => described.schemas.contains(&word.to_lowercase()),
            None => self.sql.plan.says(word.as_bytes()),
        }
    }

    fn is_known_by_results(&self) -> bool {
        self.described.is_some()
    }

    fn shown(&self) -> String {
        truncate(self.sql.plan.shape().text.clone())
    }
}

impl SpeculativeReads {
    pub(crate) fn new(isolation: Isolation) -> Self {
        Self { isolation, ..Self::default() }
    }

    /// The local transaction has committed or rolled back.
    pub(crate) fn transaction_ended(&mut self) {
        self.log.transaction_ended();
        self.may_have_written = false;
        self.first_read = None;
    }
}
