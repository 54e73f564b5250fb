//! The generated test on PostgreSQL: its databases, its transactions and its oracle.
//!
//! Each seed has its own database and proxy. An odd seed has UTF-8, and the even ones go through the server's other encodings.

mod grammar;
mod tables;
mod writes;

use super::{TABLES_PER_BATCH, TRANSACTIONS_PER_TABLE, Tally, difference, plain_tables, run_seeds};
use crate::exact_undo::profile;
use atone_tests::postgres::sql;
use atone_tests::servers::atone::Section;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Database, Proxy};
use atone_tests::session::pg_error;
use grammar::{Grammar, column};
use rand::prelude::*;
use tables::Table;
use tokio_postgres::{Client, NoTls};
use writes::Write;

const REFUSAL: &str = "0A000";

/// The encodings that a database can have, and that a client in UTF-8 can use. Those after KOI8U are only for clients.
const ENCODINGS: &str = "SELECT pg_encoding_to_char(conforencoding)::text FROM pg_conversion \
    WHERE contoencoding = pg_char_to_encoding('UTF8') AND conforencoding <= pg_char_to_encoding('KOI8U') ORDER BY conforencoding";

/// Has amcheck compare each B-tree of the table `$1` with its rows.
const CHECK_INDEXES: &str = "SELECT bt_index_check(i.indexrelid, true)::text FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid \
    JOIN pg_am m ON m.oid = c.relam WHERE m.amname = 'btree' AND c.relkind = 'i' \
    AND coalesce(pg_partition_root(i.indrelid), i.indrelid) = $1::text::regclass";

async fn connect(port: u16, user: (&str, &str), database: &str) -> Client {
    let (client, connection) = sql::config(port, user, None).dbname(database).connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

pub(super) async fn run(database: Database) {
    let _programs = crate::programs(profile()).await;
    let server = sql::connect(database.port(), SERVICE, None).await.unwrap();
    let encodings = column(&server, ENCODINGS).await;
    run_seeds(database.kind(), async |seed, tally| {
        let name = format!("shop_{seed}");
        let encoding = if seed % 2 == 1 { "UTF8" } else { &encodings[(seed / 2 - 1) % encodings.len()] };
        let create = format!(
            "CREATE DATABASE {name} OWNER {} ENCODING '{encoding}' LOCALE 'C' TEMPLATE template0",
            APP.0
        );
        server.batch_execute(&create).await.unwrap();
        run_batch(&database, &name, seed, tally).await;
        server.batch_execute(&format!("DROP DATABASE {name} WITH (FORCE)")).await.unwrap();
    })
    .await;
}

async fn run_batch(database: &Database, name: &str, seed: usize, tally: &mut Tally) {
    let rng = &mut StdRng::seed_from_u64(seed as u64);
    let admin = connect(database.port(), SERVICE, name).await;
    let grammar = Grammar::read(&admin, rng).await;

    // Each table is filled and written with one set of settings. It has its own generator, so that a failure changes no other.
    let mut tables = Vec::new();
    for at in 0..TABLES_PER_BATCH {
        let mut rng = StdRng::from_rng(rng);
        let settings = Vec::from_iter(grammar.settings.choose_multiple(&mut rng, 2).cloned());
        let owner = connect(database.port(), APP, name).await;
        let table = Table::build(format!("t{at}"), &settings, (&admin, &owner), &grammar, &mut rng).await;
        tables.push((table, settings, owner, rng));
    }

    let url = format!("{}/{name}", database.url().rsplit_once('/').unwrap().0);
    let trusted = if rng.random_bool(0.3) { "trusted_owners = ['app']" } else { "" };
    let proxy =
        Proxy::launch(profile(), None, &[Section::new(database.kind().resource(), &url, trusted)], "")
            .unwrap();
    let plain = plain_tables(profile(), &proxy);
    let control = connect(proxy.port(database.kind()), APP, name).await;
    control.batch_execute("SET atone.lock_wait = '20ms'").await.unwrap();
    for (table, settings, direct, mut rng) in tables {
        let app = connect(proxy.port(database.kind()), APP, name).await;
        let checker = connect(database.port(), SERVICE, name).await;
        for (setting, value) in &settings {
            for client in [&app, &checker] {
                client.batch_execute(&format!("SET {setting} = '{value}'")).await.unwrap();
            }
        }
        let names = format!(
            "SELECT attname::text FROM pg_attribute WHERE attrelid = '{}'::regclass AND attnum > 0 ORDER BY attnum",
            table.name
        );
        let columns = column(&admin, &names).await;
        let is_plain = plain.contains(&format!("public.{}", table.name));
        let sessions = Sessions {
            proxy: &proxy,
            grammar: &grammar,
            table: &table,
            columns,
            admin: &admin,
            control: &control,
            checker,
            direct,
            app,
            is_plain,
        };
        let mut script = table.script.clone();
        for _ in 0..TRANSACTIONS_PER_TABLE {
            let mut own = Vec::new();
            if let Err(what) = sessions.check_transaction(&mut rng, tally, &mut own).await {
                tally.fail(seed, &what, &[script, own].concat());
                break;
            }
            script.extend(
                own.into_iter().filter(|line| line.starts_with("ALTER") || line.starts_with("CREATE")),
            );
        }
    }
}

/// The sessions of one table.
struct Sessions<'a> {
    proxy: &'a Proxy,
    grammar: &'a Grammar,
    table: &'a Table,
    /// The names of all columns that the table began with.
    columns: Vec<String>,
    /// It reads the rows, with the default settings.
    admin: &'a Client,
    /// It begins and ends the global transactions, and runs DDL beside them.
    control: &'a Client,
    /// It checks the indexes, with the writers' settings.
    checker: Client,
    direct: Client,
    app: Client,
    is_plain: bool,
}

impl Sessions<'_> {
    /// The text of each value, in the bytes of the database's own encoding. Atone reads the binary form, in UTF-8.
    async fn rows(&self) -> Vec<String> {
        let values = Vec::from_iter(self.columns.iter().map(|name| format!("{name}::text"))).join(", ");
        let row = format!("encode(convert_to(ROW({values})::text, getdatabaseencoding()), 'escape')");
        column(self.admin, &format!("SELECT {row} FROM {} ORDER BY 1", self.table.name)).await
    }

    /// Runs one global transaction, and rolls it back. Its statements are added to `script`.
    async fn check_transaction(
        &self,
        rng: &mut StdRng,
        tally: &mut Tally,
        script: &mut Vec<String>,
    ) -> Result<(), String> {
        let is_explicit = rng.random_bool(0.4);
        let mut writes = Vec::new();
        for _ in 0..if is_explicit { rng.random_range(1..4) } else { 1 } {
            writes.push(Write::generate(rng, self.admin, self.table).await);
        }
        script.extend(is_explicit.then(|| "BEGIN".to_owned()));
        script.extend(writes.iter().map(Write::describe));

        // A direct run shows whether the server takes the transaction.
        let before = self.rows().await;
        let passes = run_writes(&self.direct, &writes, "", Some("SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK"))
            .await
            .is_ok();
        let xid = sql::create(self.control).await.unwrap();
        let written = run_writes(
            &self.app,
            &writes,
            &format!("/*atone_xid='{xid}'*/"),
            is_explicit.then_some("COMMIT"),
        )
        .await;
        let error = written.err().filter(|_| passes).map(|error| pg_error(&error));
        let refusal = Vec::from_iter(error.iter().map(|(_, message)| message.clone()));
        tally.count_writes(self.is_plain, if passes { writes.len() } else { 0 }, &refusal);
        tally.transactions += 1;
        tally.undone += usize::from(self.rows().await != before);
        if rng.random_bool(0.08) {
            script.extend(self.alter_meanwhile(rng).await);
        }

        let status = sql::roll_back_xid(self.control, &xid).await.map_err(|error| error.to_string())?;
        if let Some(error) = error.filter(|(state, _)| state != REFUSAL) {
            return Err(format!("the transaction passes directly, but gives {error:?}"));
        } else if status != "rolled_back" {
            let shown = self.proxy.coordinator_api().get(&format!("/v1/transactions/{xid}"));
            return Err(format!(
                "the rollback ends as {status}: {:?}",
                shown.map(|(_, body)| body["branches"][0]["reason"].to_string())
            ));
        }
        let after = self.rows().await;
        if after != before {
            return Err(difference(&before, &after));
        }
        let checked = self.checker.query(CHECK_INDEXES, &[&self.table.name]).await;
        checked.map(drop).map_err(|error| format!("amcheck says {:?}", pg_error(&error)))
    }

    /// Tries DDL through the proxy while the transaction is undecided. Returns the statement if that has let it pass.
    async fn alter_meanwhile(&self, rng: &mut StdRng) -> Option<String> {
        let name = &self.table.name;
        let added = rng.random::<u16>();
        let statements = [
            format!("ALTER TABLE {name} ADD added{added} {}", self.grammar.type_name(rng)),
            format!("CREATE INDEX ON {name} (c0)"),
            format!("CREATE INDEX ON {name} USING {} (c1)", self.grammar.index_methods.choose(rng).unwrap()),
            format!("CREATE TABLE {name}_{added} PARTITION OF {name} FOR VALUES FROM (6) TO (7)"),
        ];
        let sql = statements.choose(rng).unwrap().clone();
        self.control.batch_execute(&sql).await.is_ok().then_some(sql)
    }
}

/// Runs writes with this comment, in a transaction that has this `end`, or else in autocommit.
async fn run_writes(
    client: &Client,
    writes: &[Write],
    comment: &str,
    end: Option<&str>,
) -> Result<(), tokio_postgres::Error> {
    let result = async {
        client.batch_execute(end.map_or("", |_| "BEGIN")).await?;
        for write in writes {
            write.send(client, comment).await?;
        }
        client.batch_execute(end.unwrap_or_default()).await
    };
    let result = result.await;
    if result.is_err() {
        client.batch_execute("ROLLBACK").await.unwrap();
    }
    result
}
