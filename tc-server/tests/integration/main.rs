//! The coordinator without databases: its state machine, stored formats, gRPC and HTTP APIs, cluster and CLI.

mod activity;
mod blocked_rollbacks;
mod cluster;
mod common;
mod enlistment;
mod failed_writes;
mod fences;
mod http_api;
mod in_doubt;
mod lineages;
mod lock_waits;
mod long_sagas;
mod phases;
mod process;
mod read_checks;
mod restarts;
mod saga_pivots;
mod seata;
mod seata_state;
mod secure_cluster;
mod security;
mod state;
mod stored_forms;
mod tenants;
mod topology;
mod undo_keys;
