//! Running Atone: start, reload, shutdown, identity checks, tenants, metrics and logs, client drivers, and the demo.

mod coordinator;
mod coordinator_identity;
mod demo;
mod drivers_mysql;
mod drivers_postgres;
mod embedded;
mod harness;
mod observability;
mod operations;
mod server_identity;
mod takeover;
mod tenants;
