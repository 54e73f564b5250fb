//! The undo of tables with generated columns, expression and partial indexes, CHECKs, domains, cascades and copying triggers.
//!
//! The server, the writer and the rows' first author each have a time zone. After each rollback all tables and indexes must give what
//! they gave before, and the server must find them intact. Supported forms must be accepted, and `atone check` must have named each
//! table that refuses a write.

mod features;
mod tables;

use super::{MAX_FAILURES, TABLES_PER_BATCH, WRITES_PER_TABLE, fixture::DEFINE_ZONE, number, profile};
use atone_tests::servers::{
    Database, Kind, Proxy, Release, atone::Section, binaries::binaries, database::SERVICE,
};
use atone_tests::session::{Rows, Session};
use atone_tests::{form, tier};
use rand::prelude::*;
use tables::{Table, choose_zone};

const REFUSALS: [&str; 2] = ["1235", "0A000"];

const SET_UP_POSTGRES: &str = "CREATE EXTENSION unaccent; CREATE EXTENSION earthdistance CASCADE; CREATE EXTENSION amcheck;
    GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO app; CREATE SCHEMA open; GRANT ALL ON SCHEMA open TO PUBLIC;
    CREATE FUNCTION open.twice(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $1 * 2'";

/// The numbers of writes by outcome.
#[derive(Debug, Default)]
struct Counts {
    all: usize,
    undone: usize,
    refused: usize,
}

async fn run_sql(session: &mut Session, sql: &str) -> Rows {
    session.query(sql).await.expect(sql)
}

/// The sessions for one table.
struct Checker<'a> {
    kind: Kind,
    table: &'a Table,
    proxy: &'a Proxy,
    /// The output of `atone check`.
    report: &'a str,
    direct: Session,
    app: Session,
}

impl Checker<'_> {
    async fn state(&mut self) -> Vec<Rows> {
        let mut state = Vec::new();
        for query in self.table.reads() {
            let mut rows = self.direct.query(&query).await.unwrap_or_else(|(_, error)| vec![vec![error]]);
            rows.sort();
            state.push(rows);
        }
        state
    }

    /// Runs the writes in one global transaction, up to the first error, and rolls it back. The error says what is wrong.
    async fn check(
        &mut self,
        writes: &[String],
        is_explicit: bool,
        counts: &mut Counts,
    ) -> Result<(), String> {
        let before = self.state().await;
        let mut expected = Vec::new();
        run_sql(&mut self.direct, "BEGIN").await;
        for write in writes {
            expected.push(self.direct.query(write).await.err().map(|(code, _)| code));
        }
        run_sql(&mut self.direct, "ROLLBACK").await;

        let xid = run_sql(&mut self.app, "SELECT atone_create()").await.concat().concat();
        if is_explicit {
            run_sql(&mut self.app, "BEGIN").await;
        }
        let mut accepted = 0;
        let mut error = None;
        for write in writes {
            counts.all += 1;
            error = self.app.query(&form::tagged(write, &xid)).await.err();
            if error.is_some() {
                break;
            }
            accepted += 1;
        }
        if is_explicit {
            let end = self.app.query(if error.is_some() { "ROLLBACK" } else { "COMMIT" }).await;
            error = error.or(end.err());
        }
        counts.undone += if is_explicit && error.is_some() { 0 } else { accepted };
        let status =
            run_sql(&mut self.app, &format!("SELECT atone_rollback('{xid}')")).await.concat().concat();
        if status != "rolled_back" {
            return Err(format!(
                "the rollback ends as {status}: {}",
                self.proxy.coordinator_api().transaction(&xid).unwrap().1["reason"]
            ));
        }

        match error {
            Some((code, message)) if REFUSALS.contains(&&*code) => {
                counts.refused += 1;
                self.check_refusal(&message)?;
            }
            error if error.as_ref().map(|(code, _)| code) != expected.iter().flatten().next() => {
                return Err(format!("the writes give {error:?}, and directly {expected:?}"));
            }
            _ => {}
        }
        if let Some((before, after)) =
            before.iter().zip(self.state().await).find(|(before, after)| *before != after)
        {
            return Err(format!("the undo is not exact: {before:?} has become {after:?}"));
        }
        self.check_indexes().await
    }

    fn check_refusal(&self, message: &str) -> Result<(), String> {
        if self.table.is_supported() {
            Err(format!("a supported write is refused: {message}"))
        } else if !self.report.contains(&format!(".{}", self.table.name)) {
            Err(format!("atone check has not named the table: {message}"))
        } else {
            Ok(())
        }
    }

    async fn check_indexes(&mut self) -> Result<(), String> {
        let name = &self.table.name;
        let query = match self.kind.is_postgres() {
            true => format!(
                "SELECT bt_index_check(c.oid, true), 'OK' FROM pg_index JOIN pg_class c ON c.oid = indexrelid \
                 JOIN pg_am a ON a.oid = relam WHERE indrelid = '{name}'::regclass AND amname = 'btree'"
            ),
            false => format!("CHECK TABLE {name}"),
        };
        // From 15.19 on, amcheck evaluates an index's expressions without the session's search_path. So the functions get that path,
        // for the time of the check.
        if self.kind.is_postgres() {
            run_sql(&mut self.direct, "BEGIN").await;
            for function in ["plain", "place", "outside"] {
                run_sql(&mut self.direct, &format!("ALTER FUNCTION {function} SET search_path FROM CURRENT"))
                    .await;
            }
        }
        let checked = self.direct.query(&query).await;
        run_sql(&mut self.direct, "ROLLBACK").await;
        match checked {
            Ok(rows) if rows.iter().all(|row| row.last().is_some_and(|verdict| verdict == "OK")) => Ok(()),
            verdict => Err(format!("an index is damaged: {verdict:?}")),
        }
    }
}

/// Creates and tests the tables of one seed. Returns a report for each table that fails.
async fn run_batch(
    database: &Database,
    proxy: &Proxy,
    admin: &mut Session,
    seed: usize,
    counts: &mut Counts,
) -> Vec<String> {
    let rng = &mut StdRng::seed_from_u64(seed as u64);
    let kind = database.kind();
    let schema = format!("shop_{seed}");
    let zone = choose_zone(rng, kind);
    let connect = async |port| Session::open(kind, port, &schema).await.unwrap();
    let in_schema = |sql: &str| sql.replace("= shop,", &format!("= {schema},"));
    if kind.is_postgres() {
        run_sql(
            admin,
            &format!("ALTER ROLE ALL SET TimeZone = {zone}; CREATE SCHEMA {schema} AUTHORIZATION app"),
        )
        .await;
        let code = format!("SET search_path = {schema}, public, open; {}", features::CODE);
        run_sql(&mut connect(database.port()).await, &code).await;
    } else {
        run_sql(admin, &format!("SET GLOBAL time_zone = {zone}; CREATE SCHEMA {schema}")).await;
    }
    let tables = Vec::from_iter((0..TABLES_PER_BATCH).map(|at| Table::generate(rng, kind, at, zone)));
    let mut author = connect(database.port()).await;
    for statement in tables.iter().flat_map(|table| &table.definition) {
        run_sql(&mut author, &in_schema(statement)).await;
    }
    let mut check = std::process::Command::new(binaries(profile()).unwrap().atone);
    let report =
        String::from_utf8(check.args(["check", "--config"]).arg(proxy.config()).output().unwrap().stdout)
            .unwrap();

    let mut failures = Vec::new();
    for table in &tables {
        let rng = &mut StdRng::from_rng(rng);
        let mut direct = connect(database.port()).await;
        let mut app = connect(proxy.port(kind)).await;
        run_sql(&mut direct, &in_schema(&table.settings)).await;
        run_sql(&mut app, &in_schema(&table.settings)).await;
        if kind.is_postgres() {
            run_sql(&mut direct, "SET enable_seqscan = off; SET jit = off").await;
        }
        let mut checker = Checker { kind, table, proxy, report: &report, direct, app };
        let wanted = counts.all + WRITES_PER_TABLE;
        while counts.all < wanted {
            let writes = Vec::from_iter((0..rng.random_range(1..=4)).map(|_| table.write(rng)));
            let is_explicit = rng.random_bool(0.7);
            if let Err(what) = checker.check(&writes, is_explicit, counts).await {
                failures.push(format!(
                    "=== ATONE_UNDO_FROM={seed} ATONE_UNDO_WRITES=1: {what}\n{};\n-- server's zone: {zone}, after BEGIN: {is_explicit}\n{}; {}",
                    table.definition.join(";\n"),
                    table.settings,
                    writes.join("; ")
                ));
                break;
            }
        }
    }
    run_sql(admin, &format!("DROP SCHEMA {schema} {}", if kind.is_postgres() { "CASCADE" } else { "" }))
        .await;
    failures
}

async fn run(database: Database) {
    let _programs = crate::programs(profile()).await;
    let kind = database.kind();
    let home = if kind.is_postgres() { "public" } else { "mysql" };
    let mut admin = Session::open_as(SERVICE, kind, database.port(), home).await.unwrap();
    let mut keys = String::new();
    if kind.is_postgres() {
        run_sql(&mut admin, SET_UP_POSTGRES).await;
    } else {
        run_sql(&mut admin, &DEFINE_ZONE.join("; ")).await;
        let kept = (0..TABLES_PER_BATCH)
            .flat_map(|at| ["copy", "sum", "history"].map(|role| format!("t{at}_{role}")));
        keys = format!("exclude_tables = {:?}", Vec::from_iter(kept));
    }
    let proxy =
        Proxy::launch(profile(), None, &[Section::new(kind.resource(), &database.url(), &keys)], "").unwrap();

    let writes = number("ATONE_UNDO_WRITES").unwrap_or(tier::pick(400, 10_000));
    let mut counts = Counts::default();
    let mut failures = Vec::new();
    for seed in number("ATONE_UNDO_FROM").unwrap_or(1).. {
        failures.extend(run_batch(&database, &proxy, &mut admin, seed, &mut counts).await);
        if counts.all >= writes || failures.len() >= MAX_FAILURES {
            break;
        }
    }
    println!("{kind:?}: {counts:?}");
    assert!(failures.is_empty(), "{} tables fail on {kind:?}:\n{}", failures.len(), failures.join("\n"));
    assert!(counts.undone > counts.all / 3, "too few writes were undone for a meaningful check");
}

#[tokio::test]
async fn mariadb() {
    run(Database::start(Kind::Maria).unwrap()).await;
}

#[tokio::test]
async fn mysql_9() {
    run(Database::start(Kind::MySql).unwrap()).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn mysql_8_0() {
    run(Database::start_release(Release::MySql80, &[]).unwrap()).await;
}

#[tokio::test]
async fn postgresql_15() {
    run(Database::start(Kind::Pg15).unwrap()).await;
}

#[tokio::test]
async fn postgresql_18() {
    run(Database::start(Kind::Pg18).unwrap()).await;
}
