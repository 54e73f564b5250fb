//! The generated test on MySQL and MariaDB: its sessions, its transactions and its oracle.

mod grammar;
mod tables;
mod values;
mod writes;

use super::{TABLES_PER_BATCH, TRANSACTIONS_PER_TABLE, Tally, difference, plain_tables, run_seeds};
use crate::exact_undo::profile;
use atone_tests::mysql::{Raw, raw::Capabilities};
use atone_tests::servers::atone::Section;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::sql;
use grammar::Grammar;
use mysql_async::{Conn, Row, prelude::Queryable};
use rand::prelude::*;
use tables::{Builder, Table, random_type};
use writes::{Write, run as run_text};

/// Atone's refusal, and its request to run the transaction again. The others are the servers' own errors for a query that captures the
/// rows, after which the write has no effect: a text parameter whose bytes are no text (1300, 3854), a row too large to sort (1038), and
/// a key that is a zero date in a strict session (1292, 1525).
const REFUSALS: [u16; 7] = [1235, 1213, 1300, 3854, 1038, 1292, 1525];

/// The smallest `max_allowed_packet` of a session, and the usual one.
const PACKET_LIMITS: [usize; 2] = [512 << 10, 64 << 20];

/// Settings that have no list in the catalog.
const SETTINGS: [&str; 10] = [
    "time_zone = '+05:45'",
    "time_zone = '-08:00'",
    "character_set_connection = latin1",
    "character_set_results = NULL",
    "collation_connection = utf8mb4_bin",
    "div_precision_increment = 1",
    "auto_increment_increment = 3",
    "lc_time_names = 'de_DE'",
    "sql_select_limit = 1",
    "sql_auto_is_null = 1",
];

struct Fixture {
    database: Database,
    proxy: Proxy,
    grammar: Grammar,
    /// It reads the tables, in UTC and without converting their strings.
    oracle: Conn,
    /// It begins and ends the global transactions.
    control: Conn,
}

pub(super) async fn run(database: Database) {
    let _programs = crate::programs(profile()).await;
    let kind = database.kind();
    let mut oracle = sql::connect(database.port(), SERVICE, None).await.unwrap();
    oracle.query_drop("CREATE DATABASE shop; USE shop").await.unwrap();
    let grammar = Grammar::read(&mut oracle).await;
    oracle.query_drop("SET time_zone = '+00:00', character_set_results = binary").await.unwrap();
    let excluded = Vec::from_iter(
        (0..TABLES_PER_BATCH).flat_map(|at| [format!("t{at}_history"), format!("t{at}_total")]),
    );
    let section = Section::new(kind.resource(), &database.url(), &format!("exclude_tables = {excluded:?}"));
    let proxy = Proxy::launch(profile(), None, &[section], "").unwrap();
    let control = sql::connect(proxy.port(kind), APP, None).await.unwrap();

    let mut fixture = Fixture { database, proxy, grammar, oracle, control };
    run_seeds(kind, async |seed, tally| fixture.run_batch(seed, tally).await).await;
}

impl Fixture {
    /// The SET statements of a random session.
    fn settings(&self, rng: &mut StdRng) -> Vec<String> {
        // The modes that imitate other databases rule out all global transactions.
        let is_usable = |mode: &&String| !mode.contains("ORACLE") && !mode.contains("EMPTY_STRING_IS_NULL");
        let usable = Vec::from_iter(self.grammar.sql_modes.iter().filter(is_usable));
        let mut modes = Vec::from_iter(usable.choose_multiple(rng, 3).map(|mode| mode.as_str()));
        modes.extend(
            usable
                .iter()
                .filter(|mode| mode.starts_with("TIME_") && rng.random_bool(0.3))
                .map(|mode| mode.as_str()),
        );
        modes.extend(rng.random_bool(0.4).then_some("STRICT_TRANS_TABLES"));
        let level = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"].choose(rng).unwrap();
        let mut settings = vec![
            format!("SET sql_mode = '{}'", modes.join(",")),
            format!("SET SESSION TRANSACTION ISOLATION LEVEL {level}"),
        ];
        let count = rng.random_range(0..3);
        settings.extend(SETTINGS.choose_multiple(rng, count).map(|setting| format!("SET {setting}")));
        settings
    }

    async fn run_batch(&mut self, seed: usize, tally: &mut Tally) {
        let rng = &mut StdRng::seed_from_u64(seed as u64);
        let schema = format!("shop_{seed}");
        self.oracle.query_drop(format!("CREATE DATABASE {schema}; USE {schema}")).await.unwrap();

        // Each table is filled and written with one set of settings. It has its own generator, so that a failure changes no other.
        let mut tables = Vec::new();
        for at in 0..TABLES_PER_BATCH {
            let mut rng = StdRng::from_rng(rng);
            let settings = self.settings(&mut rng);
            let mut conn = sql::connect(self.database.port(), APP, Some(&schema)).await.unwrap();
            for setting in &settings {
                conn.query_drop(setting).await.expect(setting);
            }
            // MariaDB's purge threads have the server's settings.
            let may_index_virtual = self.database.kind() != Kind::Maria;
            let table = Table {
                name: format!("t{at}"),
                script: settings.clone(),
                columns: Vec::new(),
                has_total: false,
            };
            let builder = Builder { conn: &mut conn, rng: &mut rng, grammar: &self.grammar, table };
            tables.push((builder.build(may_index_virtual).await, settings, conn, rng));
        }

        let plain = plain_tables(profile(), &self.proxy);
        for (table, settings, checker, mut rng) in tables {
            let is_plain = plain.contains(&format!("{schema}.{}", table.name));
            let limit = PACKET_LIMITS[usize::from(rng.random_bool(0.7))];
            let direct = self.connect(self.database.port(), &schema, &settings, limit).await;
            let app = self.connect(self.proxy.port(self.database.kind()), &schema, &settings, limit).await;
            let mut script =
                [table.script.clone(), vec![format!("-- max_allowed_packet is {limit}")]].concat();
            let mut sessions =
                Sessions { fixture: self, schema: &schema, table: &table, checker, direct, app, is_plain };
            // The server itself may damage an index, if its expression depends on a setting.
            if sessions.check_indexes().await.is_err() {
                continue;
            }
            for _ in 0..TRANSACTIONS_PER_TABLE {
                let built = script.len();
                if let Err(what) = sessions.check_transaction(&mut rng, tally, &mut script).await {
                    tally.fail(seed, &what, &script);
                    break;
                }
                script = script
                    .drain(..)
                    .enumerate()
                    .filter(|(at, line)| *at < built || line.starts_with("ALTER"))
                    .map(|(_, line)| line)
                    .collect();
            }
        }
        self.oracle.query_drop(format!("DROP DATABASE {schema}")).await.unwrap();
    }

    /// A writer's session. It gets its `max_allowed_packet` from the server when it begins.
    async fn connect(&mut self, port: u16, schema: &str, settings: &[String], packet_limit: usize) -> Raw {
        self.oracle.query_drop(format!("SET GLOBAL max_allowed_packet = {packet_limit}")).await.unwrap();
        let mut raw = Raw::connect(port, APP, schema, Capabilities::Old).await.unwrap();
        self.oracle
            .query_drop(format!("SET GLOBAL max_allowed_packet = {}", PACKET_LIMITS[1]))
            .await
            .unwrap();
        for setting in settings {
            run_text(&mut raw, setting).await.expect(setting);
        }
        raw
    }
}

/// The sessions of one table.
struct Sessions<'a> {
    fixture: &'a mut Fixture,
    schema: &'a str,
    table: &'a Table,
    /// It checks the indexes, with the writers' settings.
    checker: Conn,
    direct: Raw,
    app: Raw,
    is_plain: bool,
}

impl Sessions<'_> {
    /// The rows in the binary protocol, which has their bytes as they are stored. Atone reads them through expressions, as text.
    async fn rows(&mut self) -> Vec<String> {
        let mut list = Vec::new();

        // A virtual column is not stored, and `check_indexes` covers its index. A read computes it, and may fail in another
        // `sql_mode` than the writers', as `c0 - 1` does for an unsigned 0.
        for column in self.table.columns.iter().filter(|column| !column.is_virtual) {
            let name = &column.name;
            list.push(name.clone());
            match &*column.data_type {
                "enum" | "set" if !column.is_generated => list.push(format!("{name} + 0")),
                "json" => list.extend(
                    ["$", "$.a", "$[0]", "$[1]"]
                        .map(|path| format!("JSON_TYPE(JSON_EXTRACT({name}, '{path}'))")),
                ),
                _ => {}
            }
        }
        let mut queries =
            vec![format!("SELECT {} FROM {}.{}", list.join(", "), self.schema, self.table.name)];
        queries.extend(
            self.table
                .has_total
                .then(|| format!("SELECT 'total', v FROM {}.{}_total", self.schema, self.table.name)),
        );
        let shown = |value| match value {
            mysql_async::Value::Bytes(bytes) => format!("'{}'", bytes.escape_ascii()),
            other => format!("{other:?}"),
        };
        let mut rows = Vec::new();
        for query in queries {
            let found: Vec<Row> = self
                .fixture
                .oracle
                .exec(&query, ())
                .await
                .unwrap_or_else(|error| panic!("{error} after {:#?}", self.table.script));
            rows.extend(
                found.into_iter().map(|row| Vec::from_iter(row.unwrap().into_iter().map(shown)).join(" ")),
            );
        }
        rows.sort();
        rows
    }

    async fn check_indexes(&mut self) -> Result<(), String> {
        let report: Vec<(String, String, String, String)> =
            self.checker.query(format!("CHECK TABLE {}", self.table.name)).await.unwrap();
        match report.last() {
            Some((.., text)) if text == "OK" => Ok(()),
            _ => Err(format!("CHECK TABLE says {report:?}")),
        }
    }

    /// Runs one global transaction, and rolls it back. Its statements are added to `script`.
    async fn check_transaction(
        &mut self,
        rng: &mut StdRng,
        tally: &mut Tally,
        script: &mut Vec<String>,
    ) -> Result<(), String> {
        let is_explicit = rng.random_bool(0.4);
        let count = if is_explicit { rng.random_range(1..4) } else { 1 };
        let writes = Vec::from_iter((0..count).map(|_| Write::generate(rng, self.table)));
        script.extend(is_explicit.then(|| "BEGIN".to_owned()));
        script.extend(writes.iter().map(Write::describe));

        // A direct run shows which of the writes the server takes.
        let before = self.rows().await;
        let mut passes = self.run_directly(&writes).await;

        // That run may have raised the AUTO_INCREMENT counter to its limit, which no rollback takes back. Only a second run then
        // meets the table as the proxy's will.
        if self.table.script.iter().any(|line| line.contains("AUTO_INCREMENT")) {
            passes = self.run_directly(&writes).await;
        }

        let xid = sql::create(&mut self.fixture.control).await.unwrap();
        let refusals = self.run_tagged(&writes, &passes, is_explicit, &xid).await;
        tally.count_writes(
            self.is_plain,
            passes.iter().filter(|passes| **passes).count(),
            refusals.as_deref().unwrap_or_default(),
        );
        tally.transactions += 1;
        tally.undone += usize::from(self.rows().await != before);
        if rng.random_bool(0.04) {
            script.extend(self.alter_meanwhile(rng).await);
        }

        let status =
            sql::roll_back_xid(&mut self.fixture.control, &xid).await.map_err(|error| error.to_string())?;
        refusals?;
        if status != "rolled_back" {
            let shown = self.fixture.proxy.coordinator_api().get(&format!("/v1/transactions/{xid}"));
            return Err(format!(
                "the rollback ends as {status}: {:?}",
                shown.map(|(_, body)| body["branches"][0]["reason"].to_string())
            ));
        }
        let after = self.rows().await;
        if after != before {
            return Err(difference(&before, &after));
        }
        self.check_indexes().await
    }

    /// Runs the writes without the proxy, and rolls them back. Returns for each whether it has passed.
    async fn run_directly(&mut self, writes: &[Write]) -> Vec<bool> {
        let mut passes = Vec::new();
        run_text(&mut self.direct, "BEGIN").await.unwrap();
        for write in writes {
            passes.push(write.send(&mut self.direct, "").await.is_ok());
        }
        run_text(&mut self.direct, "ROLLBACK").await.unwrap();
        passes
    }

    /// Runs the writes through the proxy, and returns its refusals of those that pass directly.
    async fn run_tagged(
        &mut self,
        writes: &[Write],
        passes: &[bool],
        is_explicit: bool,
        xid: &str,
    ) -> Result<Vec<String>, String> {
        let mut refusals = Vec::new();
        let mut other_error = None;
        if is_explicit {
            run_text(&mut self.app, "BEGIN").await.unwrap();
        }
        for (write, passes) in writes.iter().zip(passes) {
            match write.send(&mut self.app, &format!("/*atone_xid='{xid}'*/")).await {
                // The later writes would meet other rows than they did directly.
                Ok(()) if !passes => break,
                Ok(()) => {}
                Err((code, message)) if REFUSALS.contains(&code) || self.cannot_look_up(code, &message) => {
                    refusals.extend(passes.then_some(message));
                    break;
                }
                // The direct run has used the last AUTO_INCREMENT number.
                Err((167 | 1467, _)) => break,
                Err(error) if *passes => {
                    other_error = Some(format!("{} passes directly, but gives {error:?}", write.sql));
                    break;
                }
                Err(_) => {}
            }
        }
        if is_explicit && let Err((code, message)) = run_text(&mut self.app, "COMMIT").await {
            run_text(&mut self.app, "ROLLBACK").await.unwrap();
            if !REFUSALS.contains(&code) {
                return Err(format!("COMMIT gives {code}: {message}"));
            } else if refusals.is_empty() {
                refusals.push(message);
            }
        }
        other_error.map_or(Ok(refusals), Err)
    }

    /// Whether the server has rejected an upsert's search by a generated column, whose expression gives no value of its type.
    fn cannot_look_up(&self, code: u16, message: &str) -> bool {
        let is_bad_value = ["ERROR 1525", "ERROR 4078"].iter().any(|error| message.contains(error));
        code == 1105 && is_bad_value && self.table.columns.iter().any(|column| column.is_generated)
    }

    /// Tries DDL through the proxy while the transaction is undecided. Returns the statement if that has let it pass.
    async fn alter_meanwhile(&mut self, rng: &mut StdRng) -> Option<String> {
        let kind = random_type(rng, &self.fixture.grammar);
        let changes = [format!("ADD added{} {kind}", rng.random::<u16>()), "ADD KEY (c1)".to_owned()];
        let sql =
            format!("ALTER TABLE {}.{} {}", self.schema, self.table.name, changes[..].choose(rng).unwrap());
        // A rebuild computes the generated columns again, so it needs the writers' settings.
        run_text(&mut self.app, "SET @atone_lock_wait_ms = 20").await.unwrap();
        let passes = run_text(&mut self.app, &sql).await.is_ok();
        run_text(&mut self.app, "SET @atone_lock_wait_ms = NULL").await.unwrap();
        passes.then_some(sql)
    }
}
