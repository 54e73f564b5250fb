//! Checks that run the same way on MySQL, MariaDB and PostgreSQL, and need whole servers to themselves.

mod background_costs;
mod branch_costs;
mod counters;
mod distributed_deadlocks;
mod enlisted_tables;
mod fences;
mod hidden_side_effects;
mod indirect_writes;
mod large_statements;
mod late_tags;
mod lock_waits;
mod migrations;
mod ordinary_schemas;
mod orms;
mod requests;
mod rights;
mod rollback_traces;
mod schema_changes;
mod shop;
mod statement_counts;
mod supported_sql;
mod table_check;
mod tags;
mod undecided_rows;
mod undo_scans;
mod unusual_keys;
