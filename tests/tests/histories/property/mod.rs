//! Property tests with random tables, rows and statements on every server. A rollback must restore every byte. A commit
//! must give the same responses and rows as the same statements without the proxy.
//!
//! `ATONE_PROPERTY_CASES` sets the number of cases per server, and `ATONE_PROPERTY_FROM` the first seed (default 1;
//! `new` picks a random one). `ATONE_PROPERTY_SEED` runs a single case.

mod case;
mod check;
mod dialect;
mod fixture;
mod generate;
mod mysql;
mod postgres;
mod runner;
mod session;
mod shrink;
mod statement;
mod stats;
mod types;

use atone_tests::servers::Kind;

#[tokio::test]
async fn mysql_9() {
    runner::run(Kind::MySql).await;
}

#[tokio::test]
async fn mariadb() {
    runner::run(Kind::Maria).await;
}

#[tokio::test]
async fn postgresql_15() {
    runner::run(Kind::Pg15).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn postgresql_18() {
    runner::run(Kind::Pg18).await;
}
