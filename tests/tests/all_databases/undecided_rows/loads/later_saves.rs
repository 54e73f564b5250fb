//! A connection loads row 1 in autocommit, from the before image of a change that then commits. Its next transaction then writes.
//!
//! That write must fail if it gives a value to a changed column of the same row, in whatever form. Any other write must pass.

use super::fixture::{Fixture, IMPATIENT_READS, commit_globally, is_stale_save};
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
        "UPDATE product SET price = CASE WHEN (product.id = {<id>}) THEN {10} ELSE NULL END WHERE product.id IN ({<id>})",
    ),
    (
        Servers::Postgres,
        "UPDATE product SET price = (CASE WHEN (product.id = {<id>}) THEN {10}::int ELSE NULL END)::integer \
         WHERE product.id IN ({<id>})",
    ),
    (
        Servers::Postgres,
        "UPDATE product SET shelf = {2}, tags = ARRAY[{10}::int]::integer[] WHERE id = {<id>}",
    ),
    // The values come from a list of rows.
    (
        Servers::Postgres,
        "UPDATE product SET price = v.price FROM (VALUES ({<id>}::int, {10}::int)) v (id, price) WHERE product.id = v.id",
    ),
    (
        Servers::MySqlAndMaria,
        "UPDATE product JOIN (SELECT {<id>} AS id, {10} AS price) v ON product.id = v.id SET product.price = v.price",
    ),
    // Upserts.
    (
        Servers::Postgres,
        "INSERT INTO product (id, price) VALUES ({<id>}, {10}) ON CONFLICT (id) DO UPDATE SET price = EXCLUDED.price",
    ),
    (
        Servers::MySqlAndMaria,
        "INSERT INTO product (id, price) VALUES ({<id>}, {10}) ON DUPLICATE KEY UPDATE price = VALUES(price)",
    ),
    (Servers::MySqlAndMaria, "REPLACE INTO product (id, price) VALUES ({<id>}, {10})"),
];

/// The writes to the loaded row that cannot overwrite the change.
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

pub(crate) async fn a_later_save_does_not_overwrite_a_hidden_commit(database: Database) {
    let (fixture, mut direct) = Fixture::on(database, &[TABLE], IMPATIENT_READS).await;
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
    // By the manual, a save whose keys come from a subquery may concern any row.
    let of_other_row =
        |save: &&str| if save.contains("JOIN (SELECT") { Expected::Fails } else { Expected::Passes };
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
        let tags = if fixture.kind.is_postgres() { ", tags = ARRAY[77]" } else { "" };
        let change =
            format!("UPDATE product SET price = 77, touched = '2020-01-02 03:04:05'{tags} WHERE id = 1");
        let mut writer = fixture.writer(&change).await;
        let mut reader = fixture.client(1).await;
        reader.prepared = self.protocol == Protocol::Prepared;
        let loaded = reader.run(LOAD).await;
        writer.decide(true).await?;
        let committed = direct.must(LOAD).await;
        same("the loaded price", loaded?.rows[0][2].as_str(), "10")?;

        if self.scope == Scope::Global {
            reader.begin_global().await;
        }
        let saved = self.save(&mut reader).await;
        reader.decide(false).await?;
        match self.expected {
            Expected::Passes => saved,
            Expected::Fails => {
                is_stale_save(saved)?;
                same("the row", direct.must(LOAD).await, committed)
            }
        }
    }

    async fn save(&self, reader: &mut Client) -> Checked {
        same("it writes a row", reader.run(&self.write).await?.count > 0, true)?;
        commit_globally(reader).await
    }
}
