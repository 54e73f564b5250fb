//! Random tables, rows and statements, on every kind of server: a rollback must leave every byte as it was, and a commit
//! must leave and answer what the same statements leave and answer without the proxy.
//!
//! `ATONE_PROPERTY_CASES` sets the number of cases per server, and `ATONE_PROPERTY_FROM` the first seed (default 1; `new`
//! picks a random one). `ATONE_PROPERTY_SEED` runs a single case.

mod campaign;
mod case;
mod check;
mod dialect;
mod fixture;
mod generate;
mod mysql;
mod postgres;
mod session;
mod shrink;
mod statement;
mod tally;
mod types;

use atone_tests::servers::Kind;

#[tokio::test]
async fn mysql_9() {
    campaign::run(Kind::MySql).await;
}

#[tokio::test]
async fn mariadb() {
    campaign::run(Kind::Maria).await;
}

#[tokio::test]
async fn postgresql_15() {
    campaign::run(Kind::Pg15).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn postgresql_18() {
    campaign::run(Kind::Pg18).await;
}
