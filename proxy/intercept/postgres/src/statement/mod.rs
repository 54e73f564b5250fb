//! What a statement is, and how it must run. Nothing here touches a socket.
//!
//! An application repeats a few hundred statements with other values and other tags. So the proxy analyses each of them once, and
//! a run only fills in its values. Take this text:
//!
//! ```sql
//! /*atone_xid='X'*/ UPDATE stock SET n = n - 1 WHERE item = 'lamp'
//! ```
//!
//! | Step | Result | Made |
//! |---|---|---|
//! | One pass of the lexer | A [`Statement`]: the tag `X`, the values `1` and `'lamp'`, and the template `UPDATE stock SET n = n - $1 WHERE item = $2` | For each text that the client sends |
//! | A lookup of the template in [`Plans`] | The [`Plan`](plan::Plan): it updates `stock`, assigns `n`, and gets its RETURNING clause at the end | Once for all sessions |
//! | [`Plans::on_tables`], once the session knows what `stock` means | A [`TablePlan`]: the second value is the primary key | Once for each definition of the table |
//! | A Bind, or the start of a simple Query | An [`Execution`]: the statement with its parameters | For each run |
//! | [`route`] | The one decision that the session acts on, given its [`Situation`] | For each run |
//!
//! The steps that run a statement, its *stages*, read the plan and the values, and never the statement's tokens. A statement that
//! has no template, such as DDL or a bulk insert, takes the same path. Its plan is built from its own text, and is dropped with
//! it.
//!
//! A [`Subject`] holds the statements that one message is about. Both loops of a session decide by it: the relay, which forwards
//! the messages that need nothing, and the intercepting loop, which takes the others.
//!
//! A *tag* is the comment that carries an xid. A *template* is a statement's text with a marker, such as `$1`, in place of each
//! literal.

mod counter_update;
mod execution;
mod first_word;
mod plan;
mod query;
mod route;
mod subject;
#[cfg(test)]
mod tests;
mod text;

pub(crate) use counter_update::is_counter_update;
pub(crate) use execution::{Execution, Param, QUERY};
pub(crate) use first_word::{moves_block, starts_with};
pub(crate) use plan::{
    BlockRole, ENCODING, Effects, FoundSearches, ISOLATION, LOCK_WAIT, Need, Plans, Prepares, STRINGS,
    Strings, TablePlan,
};
pub(crate) use query::{Query, SplitError};
pub(crate) use route::{Command, ReadCheckKind, Route, Scope, Situation, Unchanged, Watch, route};
pub(crate) use subject::{Parsed, Subject};
pub(crate) use text::{Statement, Syntax};
