//! `atone check --account` predicts which writes of an account a global transaction accepts.

use crate::deployment::{create_shop, port, run, section, start};
use atone_tests::api::atone;
use atone_tests::servers::{Database, Kind, temp_dir::TempDir};
use atone_tests::session::Session;
use serde_json::Value;

const TABLES: [&str; 7] = ["whole", "by_role", "some_columns", "audited", "audit", "inbox", "forced"];
const GRANTS: &str = "CREATE ROLE staff; GRANT staff TO clerk; GRANT SELECT, INSERT ON by_role TO staff; GRANT SELECT, INSERT ON whole TO clerk; \
    GRANT SELECT (id), INSERT (id) ON some_columns TO clerk; GRANT SELECT, INSERT ON audited TO clerk";
const POSTGRES: &str = "GRANT USAGE ON SCHEMA shop TO clerk; GRANT SELECT, INSERT ON inbox, forced TO clerk; \
    CREATE FUNCTION note() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql AS 'BEGIN INSERT INTO audit VALUES (NEW.id, 0);RETURN NULL;END'; \
    CREATE TRIGGER note AFTER INSERT ON audited FOR EACH ROW EXECUTE FUNCTION note(); \
    ALTER TABLE inbox ENABLE ROW LEVEL SECURITY; CREATE POLICY post ON inbox FOR INSERT WITH CHECK (true); \
    ALTER TABLE forced ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY, OWNER TO app; CREATE POLICY own ON forced USING (id > 0)";

#[tokio::test]
async fn the_report_agrees_with_the_proxy_and_its_grants_help() {
    for kind in [Kind::Maria, Kind::MySql, Kind::Pg15] {
        let database = Database::lease(kind).unwrap();
        let mut admin = create_shop(&database).await;
        let (account, rest) = match kind {
            Kind::Maria => {
                ("USE shop; CREATE USER clerk IDENTIFIED BY 'pw'", "SET DEFAULT ROLE staff FOR clerk")
            }
            Kind::MySql => {
                ("USE shop; CREATE USER clerk IDENTIFIED BY 'pw'", "SET DEFAULT ROLE staff TO clerk")
            }
            Kind::Pg15 | Kind::Pg18 => ("SET search_path = shop; CREATE USER clerk PASSWORD 'pw'", POSTGRES),
        };
        let tables =
            TABLES.map(|table| format!("CREATE TABLE {table} (id INT PRIMARY KEY, v INT)")).join("; ");
        run(&mut admin, &format!("{account}; {tables}; {GRANTS}; {rest}")).await;
        let section = section(&database.url());
        let dir = TempDir::new("check").unwrap();
        let file = dir.join("proxy.toml");
        std::fs::write(&file, &section).unwrap();
        let check = |name| {
            atone("", &["check", "--json", "--config", file.to_str().unwrap(), "--account", name]).unwrap()
        };
        let (code, _, error) = check("no' one");
        assert!(code == 1 && error.contains("no database has the account"), "{error}");

        let proxy = start(&section).unwrap();
        let mut clerk = Session::open_as(("clerk", "pw"), kind, port(&proxy), "shop").await.unwrap();
        let counts = [if kind.is_postgres() { 2 } else { 3 }, 4];
        for (id, count) in (1..).zip(counts) {
            let report: Value = serde_json::from_str(&check("clerk").1).unwrap();
            let report = &report["databases"][0];
            let writable = report["account"]["writable"].as_object().unwrap_or_else(|| panic!("{report:#}"));
            for table in TABLES {
                let xid = run(&mut clerk, "SELECT atone_create()").await;
                let written = clerk
                    .query(&format!("INSERT INTO {table} (id) VALUES ({id}) /*atone_xid='{xid}'*/"))
                    .await;
                assert_eq!(
                    written.is_ok(),
                    writable.contains_key(&format!("shop.{table}")),
                    "{kind:?}, {table}: {written:?}, {report:#}"
                );
            }
            assert_eq!(writable.len(), count, "{kind:?}: {report:#}");
            for gap in report["gaps"].as_array().unwrap() {
                if let Some(fix) = gap["fix"].as_str().unwrap().strip_prefix("Run ") {
                    run(&mut admin, fix.split(", or").next().unwrap()).await;
                }
            }
        }
    }
}

#[tokio::test]
async fn an_unknown_account_in_require_xid_is_reported() {
    for kind in [Kind::Maria, Kind::Pg15] {
        let database = Database::lease(kind).unwrap();
        create_shop(&database).await;
        let dir = TempDir::new("check").unwrap();
        let file = dir.join("proxy.toml");
        let entries = r#"require_xid = ["t", "app", "app@%", "App", { table = "t", account = "clerk" }]"#;
        std::fs::write(&file, section(&database.url()) + entries).unwrap();
        let (_, report, _) = atone("", &["check", "--config", file.to_str().unwrap()]).unwrap();
        let unknown =
            report.lines().filter_map(|line| line.split_once("no account is named ")?.1.split(',').next());
        // Only MySQL's accounts have a host.
        let expected: &[&str] =
            if kind.is_postgres() { &["t", "app@%", "App", "clerk"] } else { &["t", "App", "clerk"] };
        assert_eq!(Vec::from_iter(unknown), expected, "{report}");
    }
}
