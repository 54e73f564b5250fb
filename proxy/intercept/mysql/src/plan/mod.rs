//! Plans: everything that the proxy works out about a statement once, for all of its runs.
//!
//! An application has a few hundred statements, and sends each of them millions of times with other values. So the proxy
//! splits what it knows of a statement into three parts, by how long each stays true:
//!
//! | Part | Follows from | Type | Lasts |
//! |---|---|---|---|
//! | The plan | The template and the session's settings | [`Plan`] | Until the cache evicts it |
//! | Its table plans | The plan and the definitions of its tables | [`Reservation`], `WritePlan`, [`ReadPlan`], `ReadTables` | Until a definition is read again |
//! | The values | This statement's literals and parameters | [`Values`] | For this statement |
//!
//! The *template* is the statement without comments, and with a `?` in place of each value (`atone_sql::template`). The four
//! table plans serve, in that order, the wait for global locks, the capture of a write, a locking read, and a read that is
//! checked for undecided changes.
//!
//! # One UPDATE
//!
//! ```sql
//! /*atone_xid='XID'*/ UPDATE stock SET n = n - 2 WHERE id = 7
//! ```
//!
//! 1. [`Plans::read`] runs the lexer, once. That gives the tag, the values `2` and `7`, and the template
//!    `UPDATE stock SET n = n - ? WHERE id = ?`, by which the cache finds the [`Plan`]. The result is a [`Sql`].
//! 2. The route and the other decisions of the session read the plan. It says that this is a write, to `stock`, that calls no
//!    function.
//! 3. [`Planner::reservation`] returns the table plan for the wait: the second value is the key, and no other row can match.
//! 4. [`Planner::write`] returns the table plan for the capture, with the image query
//!    `SELECT … FROM stock WHERE id = ?1 FOR UPDATE`. It fills in the values, which gives a [`RunPlan`].
//!
//! Only the first such statement analyses anything. For the others each step is a lookup.
//!
//! # Why a cached plan is right
//!
//! * **Settings** that change what a text means are part of the cache's key: see `Settings::plan_context`.
//! * **A table plan** records the catalog entries that it was built from, and is used only while the catalog returns the same
//!   ones (`table_plans`).
//! * **Values** are never seen while a plan is built, so it cannot depend on them. Where a value decides something, the plan has
//!   a *guard*: a test that each run makes. For example, `WHERE id = ?` names one row only if the value suits the column: the
//!   number 0 matches many rows in a column of strings. Another guard notices an INSERT whose key the column would convert. Such
//!   an INSERT is captured *by comparison*: a wider set of rows is read before and after it.
//!
//! A statement without a template, such as a multi-statement or a bulk insert, takes the same steps. Its plan is built from its
//! whole text, and is dropped afterwards. Planning takes no row lock, and sends nothing on the client's connection.

pub(crate) mod auto_increment;
mod classify;
mod counter_update;
mod given;
mod keys;
mod locking_read;
mod method;
mod options;
mod planner;
mod read_tables;
mod reads;
mod reservation;
mod row_effect;
mod sql;
mod statement_plan;
mod table_plans;
#[cfg(test)]
mod tests;
mod values;
mod write;

pub(crate) use auto_increment::Key;
pub(crate) use classify::{Commits, Facts, Inspection, Kind, Mentions, Parts, ReadKind, Role, Savepoint};
pub(crate) use counter_update::is_counter_update;
pub(crate) use given::{GivenValues, RowLiterals};
pub(crate) use locking_read::{NoReadPlan, ReadPlan};
pub(crate) use method::{Method, PreparedQuery, RunPlan, Target};
pub(crate) use planner::{Calls, Keyed, NoPlan, Planner, Scope, no_plan_error};
pub(crate) use read_tables::{query_of_compared_columns, query_of_list};
pub(crate) use reads::Prediction;
pub(crate) use reservation::{QueryNames, Reservation, is_join_target};
pub(crate) use row_effect::RowEffect;
pub(crate) use sql::{Plans, Sql};
pub(crate) use statement_plan::{LASTING, Plan};
pub(crate) use values::{Literals, Values};
pub(crate) use write::MAX_LOCAL_KEYS;
