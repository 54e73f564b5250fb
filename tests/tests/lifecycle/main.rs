//! Running Atone: start, reload, shutdown, identity checks, tenants, metrics and logs, client drivers, and the demo.

mod command_line;
mod connection_limits;
mod coordinator;
mod coordinator_identity;
mod demo;
mod deployment;
mod drivers_mysql;
mod drivers_postgres;
mod embedded;
mod everyday;
mod examples;
mod gateway;
mod harness;
mod late_database;
mod managed;
mod mysql_servers;
mod observability;
mod operations;
mod panics;
mod postgres_servers;
mod releases;
mod server_identity;
mod service_pools;
mod takeover;
mod tenants;
