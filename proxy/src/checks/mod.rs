//! What `atone doctor`, `atone check` and `atone init` find out about a database. Nothing here changes it.

mod account_coverage;
mod accounts;
pub(crate) mod coverage;
mod database;
pub(crate) mod host_rules;

pub(crate) use accounts::examine_accounts;
pub(crate) use database::{backup_note, databases_of_server, diagnose_database, missing_grants};
