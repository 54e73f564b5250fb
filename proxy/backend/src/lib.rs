//! All that the proxy does on the service account's connections: catalog, undo table, primary, phase two and outbox.
//!
//! Nothing here runs on an application's connection. [`Backend`] hides the dialect. Only sessions, which have
//! one dialect anyway, use the types behind it.
//!
//! # Floors
//!
//! 1. `outbox`: delivery of the messages in an outbox.
//! 2. `phase_two`: undo, clean-up and inspection of branches.
//! 3. `accounts`, `coverage`, `doctor`, `hold`: reports for operators, and short-lived row locks.
//! 4. `service`, `account_coverage`: [`Backend`], with the rules that both dialects share; what an application's account can write.
//! 5. `mysql`, `postgres`: each dialect's connections and SQL.
//! 6. `catalog`, `lineage`, `primary`: what both keep of a database.
//! 7. `pool_limits`, `grant`, `table_rights`: the sizes and timeouts of their pools, and the rights of accounts.
//! 8. `finding`: the result of a check.
//! 9. `error`, `own_tables`, `reloadable`, `shared_query`: plain types.

#![allow(missing_docs, reason = "only the proxy's own crates use its items")]
// The compiler follows nested futures to prove that they are `Send`.
#![recursion_limit = "256"]

mod account_coverage;
mod accounts;
mod catalog;
pub mod coverage;
mod doctor;
mod error;
mod finding;
mod grant;
mod hold;
mod lineage;
mod mysql;
pub mod outbox;
mod own_tables;
pub mod phase_two;
mod pool_limits;
mod postgres;
mod primary;
mod reloadable;
mod service;
mod shared_query;
mod table_rights;

pub use accounts::examine_accounts;
pub use atone_undo_log::outline::blind_queries;
pub use catalog::column_limits::ColumnLimits;
pub use catalog::counters::DeclaredCounters;
pub use catalog::entry::{
    DialectEntry, Entry, MySqlEntry, Neighborhood, PostgresEntry, Reach, Reference, Tables,
};
pub(crate) use catalog::entry::{ForeignKeys, KeyedRows, Parent, RowSecurity};
pub use catalog::expressions::{COPIED_SETTINGS, TIME_ZONE};
pub use catalog::schema_version::Version;
pub(crate) use catalog::triggers::Trigger;
pub use catalog::triggers::{CONVERT, Firing};
pub use doctor::{databases_of_server, diagnose_database, missing_grants};
pub use error::{BackendError, Cause};
pub use finding::Finding;
pub use grant::Grant;
pub use hold::Hold;
pub use mysql::{Login, MySql, OWN_TIME_ZONE, Visibility, WrittenTable};
pub(crate) use own_tables::Writability;
pub use own_tables::{Stored, UNDO_LOG};
#[cfg(test)]
pub(crate) use postgres::tests as scratch;
pub use postgres::{
    Attempt, Family, Follow, HELD_LIMIT, HbaVerdict, KnockOn, Places, Postgres, may_finish, rows_per_query,
    unfinishable,
};
pub(crate) use primary::PrimaryInfo;
pub use service::RETRY_PAUSE;
pub use service::claim::keep;
pub(crate) use service::outbox::{Due, Messaging, Setback, Settlement};
pub use service::outbox::{Lane, MAX_SIGNALLED};
pub use service::wait_locks::{WaitLock, WaitLockId};
pub use service::xa::{Blocker, XaName};
pub use service::{Backend, tx::Tx};
