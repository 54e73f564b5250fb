//! A connection loads row 1 in autocommit, and the loaded version is rolled back. Its next transaction then writes.
//!
//! That write must fail if it gives a value to a changed column of the same row, in whatever form. Any other write must pass.

use super::fixture::{Fixture, ReaderError, commit_globally, roll_back};
use super::selection::{self, Protocol, Scope, Servers};
use crate::undecided_rows::client::Client;
use crate::undecided_rows::{Checked, Failures, same};
use atone_tests::servers::{Database, Kind};

const TABLE: &str = "CREATE TABLE product (id INT PRIMARY KEY, shelf INT, price INT, touched TIMESTAMP NULL)";
const LOAD: &str = "SELECT * FROM product WHERE id = 1";

/// The writes that save the loaded values to the row `<id>`.
const SAVES: &[(Servers, &str)] = &[
    // Django's `bulk_update`.
    (
        Servers::MySqlAndMaria,
        "UPDATE product SET price = CASE WHEN (product.id = {<id>}) THEN {77} ELSE NULL END WHERE product.id IN ({<id>})",
    ),
    (
        Servers::Postgres,
        "UPDATE product SET price = (CASE WHEN (product.id = {<id>}) THEN {77}::int ELSE NULL END)::integer \
         WHERE product.id IN ({<id>})",
    ),
    (
        Servers::Postgres,
        "UPDATE product SET shelf = {2}, tags = ARRAY[{77}::int]::integer[] WHERE id = {<id>}",
    ),
    // The values come from a list of rows.
    (
        Servers::Postgres,
        "UPDATE product SET price = v.price FROM (VALUES ({<id>}::int, {77}::int)) v (id, price) WHERE product.id = v.id",
    ),
    (
        Servers::MySqlAndMaria,
        "UPDATE product JOIN (SELECT {<id>} AS id, {77} AS price) v ON product.id = v.id SET product.price = v.price",
    ),
    // Upserts.
    (
        Servers::Postgres,
        "INSERT INTO product (id, price) VALUES ({<id>}, {77}) ON CONFLICT (id) DO UPDATE SET price = EXCLUDED.price",
    ),
    (
        Servers::MySqlAndMaria,
        "INSERT INTO product (id, price) VALUES ({<id>}, {77}) ON DUPLICATE KEY UPDATE price = VALUES(price)",
    ),
    (Servers::MySqlAndMaria, "REPLACE INTO product (id, price) VALUES ({<id>}, {77})"),
];

/// The writes to the loaded row that cannot hold a value of the undone change.
const HARMLESS_WRITES: [&str; 4] = [
    "UPDATE product SET price = price + {1} WHERE id = {1}",
    "UPDATE product SET price = GREATEST(COALESCE(price, 0) - {1}, 0) WHERE id = {1}",
    "UPDATE product SET touched = NOW() WHERE id = {1}",
    "UPDATE product SET shelf = {2} WHERE id = {1}",
];

const VARIANTS: [(Scope, Protocol); 4] = [
    (Scope::Local, Protocol::Text),
    (Scope::Global, Protocol::Prepared),
    (Scope::Local, Protocol::Prepared),
    (Scope::Global, Protocol::Text),
];

#[derive(Clone, Copy, Debug)]
enum Expected {
    Fails,
    Passes,
}

#[derive(Debug)]
struct Case {
    write: String,
    expected: Expected,
    scope: Scope,
    protocol: Protocol,
}

pub(crate) async fn a_later_save_depends_on_the_load_of_its_row(database: Database) {
    let (fixture, mut direct) = Fixture::on(database, &[TABLE], "").await;
    if fixture.kind.is_postgres() {
        direct.must("ALTER TABLE product ADD tags INT[]").await;
    }
    let mut failures = Failures::default();
    for case in cases(fixture.kind) {
        failures.record(format!("{case:?}"), Box::pin(case.check(&fixture, &mut direct)).await);
    }
    failures.assert_none();
}

fn cases(kind: Kind) -> Vec<Case> {
    let saves = SAVES.iter().filter(|(servers, _)| servers.include(kind)).map(|(_, save)| save);
    let mut writes = Vec::from_iter(saves.clone().map(|save| (save.replace("<id>", "1"), Expected::Fails)));
    // By the manual, a save whose keys come from a derived table may concern any row.
    let of_other_row = |save: &&str| if save.contains("= v.id") { Expected::Fails } else { Expected::Passes };
    writes.extend(saves.map(|save| (save.replace("<id>", "2"), of_other_row(save))));
    writes.extend(HARMLESS_WRITES.map(|write| (write.to_owned(), Expected::Passes)));

    let mut cases = Vec::new();
    for (number, (write, expected)) in writes.into_iter().enumerate() {
        for (scope, protocol) in selection::variants(number, &VARIANTS) {
            cases.push(Case { write: write.clone(), expected, scope, protocol });
        }
    }
    cases.retain(|case| selection::includes(&format!("{case:?}")));
    cases
}

impl Case {
    async fn check(&self, fixture: &Fixture, direct: &mut Client) -> Checked {
        direct
            .run("DELETE FROM product | INSERT INTO product (id, shelf, price) VALUES (1, 1, 10), (2, 1, 10)")
            .await?;
        let before = direct.must(LOAD).await;
        let tags = if fixture.kind.is_postgres() { ", tags = ARRAY[77]" } else { "" };
        let change =
            format!("UPDATE product SET price = 77, touched = '2020-01-02 03:04:05'{tags} WHERE id = 1");
        let mut writer = fixture.writer(&change).await;
        let mut reader = fixture.client(1).await;
        reader.prepared = self.protocol == Protocol::Prepared;
        let loaded = reader.run(LOAD).await;
        roll_back(&mut writer).await?;
        same("the loaded price", loaded?.rows[0][2].as_str(), "77")?;

        if self.scope == Scope::Global {
            reader.begin_global().await;
        }
        let saved = self.save(&mut reader).await;
        reader.decide(false).await?;
        match self.expected {
            Expected::Passes => saved,
            Expected::Fails => {
                ReaderError::Undone.check(fixture.kind, saved)?;
                same("the row", direct.must(LOAD).await, before)
            }
        }
    }

    async fn save(&self, reader: &mut Client) -> Checked {
        same("it writes a row", reader.run(&self.write).await?.count > 0, true)?;
        commit_globally(reader).await
    }
}
