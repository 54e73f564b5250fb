//! The test harness: real database servers, real Atone processes, and clients that observe them.
//!
//! The harness sees Atone only from outside: its binaries, ports and HTTP API. It links no product crate, so a test
//! cannot share a bug with the code that it tests.
//!
//! | module | purpose |
//! |---|---|
//! | `install` | finds or installs database servers and client drivers |
//! | `servers` | starts private servers, and keeps a pool of them |
//! | `fixture`, `postgres::fixture` | shared databases, coordinator and proxy, with one schema per test |
//! | `sql`, `postgres::sql`, `session`, `api` | clients for SQL and for the HTTP API |
//! | `mysql`, `postgres` | packet-level clients |
//! | `form` | tags or session binding |
//! | `history` | the checker for isolation anomalies |
//! | `load` | runs heavy tests alone |
//! | `tier` | selects the quick or the full test tier |
//! | `bench` | servers and tables that the benches share |

pub mod api;
pub mod bench;
pub mod failure;
pub mod fixture;
pub mod foreign_keys;
pub mod form;
pub mod history;
pub mod install;
pub mod load;
pub mod mysql;
pub mod postgres;
pub mod schema_owners;
pub mod servers;
pub mod session;
pub mod sql;
pub mod tagging;
pub mod tier;
pub mod wait;

pub use failure::{Context, Failure, Result};
