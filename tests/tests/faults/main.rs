//! Crashes, database failovers and loss of the coordinator quorum.

mod crash_across_families;
mod crash_mysql;
mod crash_postgres;
mod failover_mysql;
mod failover_postgres;
mod fleet;
mod lost_commits;
mod quorum_loss;
mod replication;
mod self_healing;
mod sick_proxies;
mod tellers;
