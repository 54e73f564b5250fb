//! A private server and its proxy, and the calls of `atone check` for a batch of tables.

use super::{TABLES_PER_BATCH, tables::Table};
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::sql;
use mysql_async::{Conn, prelude::Queryable};
use std::process::Command;

pub(crate) const TIME_ZONES: [&str; 5] = ["+00:00", "+08:00", "-05:00", "+05:45", "Test/Berlin"];

/// Defines a zone with the summer time of 2024, because the tests' servers have no time zone data.
pub(crate) const DEFINE_ZONE: [&str; 4] = [
    "INSERT INTO mysql.time_zone VALUES (1, 'N')",
    "INSERT INTO mysql.time_zone_name VALUES ('Test/Berlin', 1)",
    "INSERT INTO mysql.time_zone_transition_type VALUES (1, 0, 3600, 0, 'CET'), (1, 1, 7200, 1, 'CEST')",
    "INSERT INTO mysql.time_zone_transition VALUES (1, 1711846800, 1), (1, 1729990800, 0)",
];

pub(crate) struct Fixture {
    pub proxy: Proxy,
    pub database: Database,
    profile: Profile,
    admin: Conn,
}

impl Fixture {
    pub(crate) async fn start(database: Database, profile: Profile) -> Self {
        let mut admin = sql::connect(database.port(), SERVICE, None).await.unwrap();
        for statement in DEFINE_ZONE {
            admin.query_drop(statement).await.unwrap();
        }
        admin.query_drop("SET time_zone = '+00:00'").await.unwrap();
        let histories = Vec::from_iter((0..TABLES_PER_BATCH).map(|at| format!("t{at}_history")));
        let section = Section::new(
            database.kind().resource(),
            &database.url(),
            &format!("exclude_tables = {histories:?}"),
        );
        let proxy = Proxy::launch(profile, None, &[section], "").unwrap();
        Self { proxy, database, profile, admin }
    }

    pub(crate) fn kind(&self) -> Kind {
        self.database.kind()
    }

    /// Creates a schema with these tables, and sets the server's time zone.
    pub(crate) async fn create(&mut self, schema: &str, zone: &str, tables: &[Table]) {
        let first = [
            format!("SET GLOBAL time_zone = '{zone}'"),
            format!("CREATE DATABASE {schema}"),
            format!("USE {schema}"),
        ];
        for statement in first.iter().chain(tables.iter().flat_map(|table| &table.definition)) {
            self.admin.query_drop(statement).await.expect(statement);
        }
    }

    pub(crate) async fn drop_schema(&mut self, schema: &str) {
        self.admin.query_drop(format!("DROP DATABASE {schema}")).await.unwrap();
    }

    /// Runs the script of `atone check --sql` in the vendor's client.
    pub(crate) fn convert_triggers(&self) {
        let script = self.check("--sql");
        let path = self.database.dir().join("convert.sql");
        std::fs::write(&path, &script).unwrap();
        let (user, password) = SERVICE;
        let mut client = self.database.client();
        client.args(["--no-defaults", "--host=127.0.0.1"]).arg(format!("--port={}", self.database.port()));
        client.args([format!("--user={user}"), format!("--password={password}")]);
        let output = client.stdin(std::fs::File::open(path).unwrap()).output().unwrap();
        assert!(output.status.success(), "{}\n{script}", String::from_utf8_lossy(&output.stderr));
    }

    /// The parts of the report of `atone check` that name triggers.
    pub(crate) fn warnings(&self) -> String {
        let report: serde_json::Value = serde_json::from_str(&self.check("--json")).unwrap();
        let database = &report["databases"][0];
        assert!(database["gaps"].is_array(), "{report}");
        format!("{} {}", database["gaps"], database["conditional_triggers"])
    }

    fn check(&self, format: &str) -> String {
        let mut atone = Command::new(binaries(self.profile).unwrap().atone);
        let output = atone.args(["check", format, "--config"]).arg(self.proxy.config()).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!errors.contains("panicked"), "{errors}");
        String::from_utf8(output.stdout).unwrap()
    }
}
