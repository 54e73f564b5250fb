//! [`Statement`]: a client's command, and the SQL that it runs.

use crate::{
    link::Command,
    plan::{Mentions, Plan, Sql},
};
use atone_sql::control::Control;

/// What the proxy has of a command's SQL.
#[derive(Clone)]
pub(crate) enum Body {
    /// The proxy has the SQL, from the query itself or from its prepared statement.
    Text,
    /// The command executes a prepared control statement.
    Control(Control),
    /// The command may execute a prepared statement that was too large to keep.
    Oversized,
    /// The command has no SQL, malformed attributes, or an id that the server does not know either.
    Missing,
}

/// A command and its SQL. The *stages*, which are the functions that run each kind of statement, get this value.
#[derive(Clone)]
pub(crate) struct Statement {
    pub command: Command,
    pub body: Body,
    /// The statement's text is empty if the proxy does not have it.
    pub sql: Sql,
}

impl Statement {
    /// A statement that the proxy has derived from the client's.
    pub(crate) fn derived(command: Command, sql: Sql) -> Self {
        Self { command, body: Body::Text, sql }
    }

    pub(crate) fn plan(&self) -> &Plan {
        &self.sql.plan
    }

    /// The command without a semicolon after its one statement. If a comment or one of the proxy's queries followed that
    /// semicolon, the server would send a further result. `None` if there is no such semicolon.
    pub(crate) fn unterminated(&self) -> Option<Command> {
        let text = self.sql.text();
        let (statement, rest) = text.split_at(self.sql.body().end);
        if !self.command.is_query() || !rest.contains(&b';') {
            return None;
        }
        Some(self.command.with_text(text, statement))
    }

    /// What a query wants of the proxy itself. A prepared statement was examined when it was prepared.
    pub(crate) fn mentions(&self) -> Option<&Mentions> {
        if self.command.is_query() { self.plan().mentions() } else { None }
    }

    /// Whether the proxy itself executes or refuses it, because it addresses Atone.
    pub(crate) fn is_for_proxy(&self) -> bool {
        matches!(self.body, Body::Control(_)) || self.mentions().is_some_and(Mentions::any)
    }
}
