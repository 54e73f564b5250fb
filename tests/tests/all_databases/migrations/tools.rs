//! Flyway, Alembic and Django apply ten changes each (`tests/migrations`) to tables of 100,000 rows, beside eight global writers.

use super::traffic::{Traffic, WRITERS};
use crate::shop::{Shop, kinds, run};
use atone_tests::Result;
use atone_tests::install::examples;
use atone_tests::servers::database::APP;
use atone_tests::servers::{Kind, binaries::workspace};
use std::process::Command;

const ROWS: usize = 100_000;
const TABLES: &str = "CREATE TABLE customer (id BIGINT PRIMARY KEY, name VARCHAR(40), email VARCHAR(40), fax VARCHAR(20), spent INT NOT NULL); \
    CREATE TABLE purchase (id BIGINT PRIMARY KEY, customer_id BIGINT NOT NULL, amount INT NOT NULL, state VARCHAR(10), legacy VARCHAR(10))";

/// Each order adds 1 to both sums. Its rows are spread over the tables, and no other order has them.
fn order(writer: usize, round: usize) -> String {
    let number = round * WRITERS + writer;
    let (old, new) = (number * 7_919 % ROWS, ROWS + number);
    let buy = |customer| {
        format!("INSERT INTO purchase (id, customer_id, amount, state) VALUES ({new}, {customer}, 1, 'new')")
    };
    let pay = format!("UPDATE customer SET spent = spent + 1 WHERE id = {old}");
    match writer % 4 {
        0 => format!("{}; {pay}", buy(old)),
        1 => format!(
            "BEGIN; SELECT spent FROM customer WHERE id = {old} FOR UPDATE; {pay}; COMMIT; {}",
            buy(old)
        ),
        2 => format!(
            "BEGIN; INSERT INTO customer (id, email, spent) VALUES ({new}, '{new}', 1); {}; COMMIT",
            buy(new)
        ),
        _ => format!(
            "SELECT name FROM customer WHERE id = {old}; BEGIN; DELETE FROM purchase WHERE id = {old}; {}; COMMIT; {pay}",
            buy(old)
        ),
    }
}

async fn migrate(tool: &str, program: fn(&str) -> Result<Command>) {
    // The writers wait only 5 s for a backfill and 10 s for a rebuild. Beside other tests, those can take longer.
    let _alone = atone_tests::load::run_alone();
    for kind in kinds() {
        let mut command = tokio::process::Command::from(
            program(workspace().join("tests/migrations").join(tool).to_str().unwrap()).unwrap(),
        );
        let shop = Shop::start(kind).await;
        let mut direct = shop.direct().await;
        run(&mut direct, TABLES).await;
        for first in (0..ROWS).step_by(10_000) {
            let values =
                |row: fn(usize) -> String| Vec::from_iter((first..first + 10_000).map(row)).join(",");
            run(
                &mut direct,
                &format!("INSERT INTO customer VALUES {}", values(|id| format!("({id},'n','{id}','f',0)"))),
            )
            .await;
            run(
                &mut direct,
                &format!("INSERT INTO purchase VALUES {}", values(|id| format!("({id},{id},0,'old','l')"))),
            )
            .await;
        }
        let family = match kind {
            Kind::MySql => "mysql",
            Kind::Maria => "mariadb",
            Kind::Pg15 | Kind::Pg18 => "postgres",
        };
        command.args([family, &shop.proxy.port(kind).to_string(), APP.0, APP.1]);
        let traffic = Traffic::new(&shop, 5, order);
        let committed = traffic
            .beside(async {
                let output = command.output().await.unwrap();
                assert!(
                    output.status.success(),
                    "{tool} on {kind:?}: {}",
                    String::from_utf8_lossy(&output.stderr)
                );
            })
            .await;
        println!(
            "{tool} on {kind:?}: {committed} orders committed, and the slowest took {:.1?}",
            traffic.slowest()
        );
        for (what, query, expected) in [
            ("spent", "SELECT sum(spent) FROM customer", committed),
            ("amounts", "SELECT sum(amount) FROM purchase", committed),
            (
                "old rows without a total",
                &format!("SELECT count(*) FROM purchase WHERE id < {ROWS} AND total IS NULL"),
                0,
            ),
            ("profiles", &format!("SELECT count(*) FROM profile WHERE customer_id < {ROWS}"), ROWS),
            (
                "the last changes",
                "SELECT count(*) FROM information_schema.columns WHERE table_schema = 'shop' AND column_name IN ('fax', 'legacy')",
                0,
            ),
        ] {
            assert_eq!(run(&mut direct, query).await, expected.to_string(), "{tool} on {kind:?}: {what}");
        }
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn flyway() {
    migrate("flyway", |folder| examples::java(folder, "target/app.jar", false)).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn alembic() {
    migrate("alembic", examples::python).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn django() {
    migrate("django", examples::python).await;
}
