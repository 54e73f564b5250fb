//! All that the proxy does on the service account's connections: the catalog, the schema `atone`, and the identity of the primary.
//!
//! Nothing here runs on an application's connection. [`Backend`] hides the dialect. Only sessions, which have
//! one dialect anyway, use the types behind it.
//!
//! # Floors
//!
//! 1. `hold`: short-lived row locks.
//! 2. `service`: [`Backend`], with the rules that both dialects share.
//! 3. `mysql`, `postgres`: each dialect's connections and SQL.
//! 4. `batched_rows`: the requests and results of an undo in batches.
//! 5. `catalog`, `lineage`, `primary`: what both keep of a database.
//! 6. `pool_limits`, `grant`, `table_rights`: the sizes and timeouts of their pools, and the rights of accounts.
//! 7. `finding`: the result of a check.
//! 8. `error`, `own_tables`, `reloadable`, `shared_query`, `signature`: plain types, and the signature of an undo record.
//!
//! Each floor uses only those that are listed after it.

#![allow(missing_docs, reason = "only the proxy's own crates use its items")]
// The compiler follows nested futures to prove that they are `Send`.
#![recursion_limit = "256"]

mod batched_rows;
mod catalog;
mod error;
mod finding;
mod grant;
mod hold;
mod lineage;
mod mysql;
mod own_tables;
mod pool_limits;
mod postgres;
mod primary;
mod reloadable;
mod service;
mod shared_query;
mod signature;
mod table_rights;

pub use atone_sql::outline::blind_queries;
pub use batched_rows::{Found, KeyedRows, Locked, Needed, Taken};
pub use catalog::column_limits::ColumnLimits;
pub use catalog::counters::{
    CounterColumns, DeclaredCounters, automatic_columns, quantity_columns, version_column,
};
pub use catalog::entry::{
    DialectEntry, Entry, MySqlEntry, Neighborhood, PostgresEntry, Reach, Reference, Tables,
};
pub use catalog::entry::{ForeignKeys, Parent, RowSecurity};
pub use catalog::expressions::{COPIED_SETTINGS, TIME_ZONE};
pub use catalog::id_tables::ID_TABLES;
pub use catalog::schema_version::Version;
pub(crate) use catalog::trigger_definition::Trigger;
pub use catalog::triggers::{CONVERT, Firing, TriggerContext, UsedFunctions};
pub use error::{BackendError, Cause};
pub use finding::{Finding, reason_and_fix};
pub use grant::Grant;
pub use hold::Hold;
pub use mysql::{Login, MySql, OWN_TIME_ZONE, Visibility, WrittenTable, index_value_queries};
pub use own_tables::Writability;
pub use own_tables::{Stored, UNDO_LOG};
pub use postgres::{
    Attempt, Family, Follow, HELD_LIMIT, Hba, HbaVerdict, ImageQuery, KnockOn, Places, Postgres,
    UndoStatement, may_finish, rows_per_query, rows_per_statement, unfinishable,
};
pub use primary::PrimaryInfo;
pub use service::claim::keep;
pub use service::outbox::{Due, Messaging, Setback, Settlement};
pub use service::outbox::{Lane, MAX_SIGNALLED};
pub use service::wait_locks::{WaitLock, WaitLockId};
pub use service::xa::{Blocker, XaName};
pub use service::{Backend, tx::Tx};
pub use service::{RETRY_PAUSE, UNDONE_RETENTION};
pub use signature::{Signer, SigningKey, claimed_size};
pub use table_rights::{AccountRights, WRITES};
