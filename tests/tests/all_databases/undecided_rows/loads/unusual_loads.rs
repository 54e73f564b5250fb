//! Loads by other statements than a plain `SELECT`, and of tables whose name in the read differs from that in the lock.
//!
//! In each case a reader copies a label into the cart, while a change of that label is undecided and then rolls back. The reader may
//! wait, or get a retryable error. Its next attempt must pass, and the cart must end with the old label.

use super::case::trace_of_committed_request;
use super::connection::Connection;
use super::fixture::{EVENT_TABLE, Fixture, commit_globally, is_retryable, roll_back};
use super::selection::{self, Scope, Servers};
use crate::undecided_rows::client::Client;
use crate::undecided_rows::{Checked, Failures, same};
use atone_tests::mysql::raw::Capabilities;
use atone_tests::servers::{Database, Kind};

const NEW_LABEL: &str = "undecided";
/// The reader's lock wait beside a slow writer. Only its end matters.
const LOCK_WAIT_MS: u32 = 200;

const TABLES: [&str; 6] = [
    EVENT_TABLE,
    "CREATE TABLE product (id INT PRIMARY KEY, label VARCHAR(20))",
    "INSERT INTO product VALUES (1, 'old')",
    "CREATE TABLE job (id INT PRIMARY KEY, product INT, runs INT)",
    "INSERT INTO job VALUES (5, 1, 0)",
    "CREATE TABLE cart (label VARCHAR(20) PRIMARY KEY)",
];
const MYSQL_TABLES: [&str; 3] = [
    "CREATE SCHEMA `shop.example`",
    "CREATE TABLE `shop.example`.ware (id INT PRIMARY KEY, label VARCHAR(20))",
    "INSERT INTO `shop.example`.ware VALUES (1, 'old')",
];
const POSTGRES_TABLES: [&str; 6] = [
    "CREATE SCHEMA \"shop.example\"",
    "CREATE TABLE \"shop.example\".ware (id INT PRIMARY KEY, label VARCHAR(20))",
    "INSERT INTO \"shop.example\".ware VALUES (1, 'old')",
    "CREATE TABLE article (id INT PRIMARY KEY, label VARCHAR(20))",
    "CREATE TABLE gadget (PRIMARY KEY (id)) INHERITS (article)",
    "INSERT INTO gadget VALUES (1, 'old')",
];

#[derive(Clone, Copy, Debug)]
struct Load {
    servers: Servers,
    /// The table that the writer names. It changes row 1.
    changed_table: &'static str,
    /// The statement that loads the label. `<trace>` is the comment of a committed request.
    statement: &'static str,
    /// The statement that stores it. `<label>` is the label that the client has got.
    store: &'static str,
    writer: Writer,
    scopes: &'static [Scope],
}

/// When the writer rolls back.
#[derive(Clone, Copy, Debug)]
enum Writer {
    /// As soon as the reader waits for it, or has ended.
    Prompt,
    /// Only after the reader has ended, so the reader's waits reach their timeout.
    Slow,
}

impl Load {
    const fn by(servers: Servers, statement: &'static str) -> Self {
        Self {
            servers,
            changed_table: "product",
            statement,
            store: "INSERT INTO cart VALUES ('<label>')",
            writer: Writer::Prompt,
            scopes: &[Scope::Local, Scope::Global],
        }
    }

    const fn of_table(self, changed_table: &'static str) -> Self {
        Self { changed_table, ..self }
    }

    const fn stored_by(self, store: &'static str) -> Self {
        Self { store, ..self }
    }

    const fn with_slow_writer(self) -> Self {
        Self { writer: Writer::Slow, ..self }
    }

    const fn only_local(self) -> Self {
        Self { scopes: &[Scope::Local], ..self }
    }
}

const RETURNING: Load = Load::by(
    Servers::Postgres,
    "UPDATE job SET runs = runs + 1 FROM product p WHERE p.id = job.product AND job.id = 5 RETURNING p.id, p.label",
);
/// It stores the label itself.
const MERGE: Load = Load::by(
    Servers::Postgres,
    "MERGE INTO cart c USING (SELECT label FROM product WHERE id = 1) p ON c.label = p.label \
     WHEN NOT MATCHED THEN INSERT VALUES (p.label)",
)
.stored_by("SELECT 1");

const LOADS: &[Load] = &[
    // Statements that do more than read.
    RETURNING,
    RETURNING.with_slow_writer(),
    MERGE,
    MERGE.with_slow_writer(),
    Load::by(
        Servers::All,
        "CREATE TEMPORARY TABLE kept AS SELECT id, label FROM product \n Q SELECT label FROM kept",
    ),
    Load::by(
        Servers::AllButMaria,
        "SELECT job.id, product.id, product.label FROM job JOIN product ON job.product = product.id \
         ORDER BY job.id LIMIT 1 FOR UPDATE OF job SKIP LOCKED",
    ),
    Load::by(
        Servers::Postgres,
        "WITH next AS (SELECT * FROM job LIMIT 1 FOR UPDATE SKIP LOCKED) \
         SELECT next.id, p.id, p.label FROM next JOIN product p ON p.id = next.product",
    )
    .only_local(),
    Load::by(
        Servers::All,
        "SELECT id, (SELECT label FROM product WHERE id = job.product) FROM job LIMIT 1 FOR UPDATE SKIP LOCKED",
    )
    .only_local(),
    // Rows that do not arrive as a result.
    Load::by(Servers::Postgres, "COPY product TO STDOUT"),
    Load::by(Servers::Postgres, "COPY product (id, label) TO STDOUT"),
    Load::by(Servers::Postgres, "COPY (SELECT id, label FROM product) TO STDOUT"),
    Load::by(Servers::MySqlAndMaria, "SET @label = (SELECT label FROM product WHERE id = 1)")
        .stored_by("INSERT INTO cart VALUES (@label)"),
    Load::by(Servers::MySqlAndMaria, "SELECT label INTO @label FROM product WHERE id = 1")
        .stored_by("INSERT INTO cart VALUES (@label)"),
    // Text around the read.
    Load::by(
        Servers::All,
        "UPDATE job SET runs = runs + 1 WHERE id = 5; SELECT id, label FROM product WHERE id = 1",
    ),
    Load::by(
        Servers::Maria,
        "SET STATEMENT max_statement_time=60 FOR SELECT id, label FROM product WHERE id = 1",
    ),
    Load::by(Servers::All, "SELECT id, label FROM product WHERE id = 1 <trace>")
        .stored_by("INSERT INTO cart VALUES ('<label>') <trace>")
        .only_local(),
    // The row is in an inheriting table. The writer and the reader name that or its parent.
    Load::by(Servers::Postgres, "SELECT id, label FROM article WHERE id = 1").of_table("article"),
    Load::by(Servers::Postgres, "SELECT id, label FROM article").of_table("gadget"),
    Load::by(Servers::Postgres, "SELECT label FROM gadget WHERE id = 1").of_table("article"),
    // A schema with a dot in its name.
    Load::by(Servers::Postgres, "SELECT id, label FROM \"shop.example\".ware WHERE id = 1")
        .of_table("\"shop.example\".ware"),
    Load::by(Servers::MySqlAndMaria, "SELECT id, label FROM `shop.example`.ware WHERE id = 1")
        .of_table("`shop.example`.ware"),
];

pub(crate) async fn an_unusual_load_stores_no_undone_value(database: Database) {
    let tables: &[&str] = if database.kind().is_postgres() { &POSTGRES_TABLES } else { &MYSQL_TABLES };
    let (fixture, mut direct) = Fixture::on(database, &[&TABLES, tables].concat(), "").await;
    let trace = trace_of_committed_request(&mut fixture.client(0).await).await;
    let mut failures = Failures::default();
    for (number, &load) in LOADS.iter().filter(|load| load.servers.include(fixture.kind)).enumerate() {
        for scope in selection::variants(number, load.scopes) {
            let description =
                format!("{scope:?}, {:?} writer of {}: {}", load.writer, load.changed_table, load.statement);
            if selection::includes(&description) {
                let case = Case { load, scope, trace: &trace };
                failures.record(description, Box::pin(case.check(&fixture, &mut direct)).await);
            }
        }
    }
    failures.assert_none();
}

struct Case<'a> {
    load: Load,
    scope: Scope,
    trace: &'a str,
}

impl Case<'_> {
    async fn check(&self, fixture: &Fixture, direct: &mut Client) -> Checked {
        direct.must("DELETE FROM cart").await;
        let mut reader = Connection::open(fixture, Capabilities::New).await;
        // This connection begins and decides the reader's global transactions.
        let mut initiator = fixture.client(1).await;
        let change = format!("UPDATE {} SET label = '{NEW_LABEL}' WHERE id = 1", self.load.changed_table);
        let mut writer = fixture.writer(&change).await;

        let first_attempt = match self.load.writer {
            Writer::Prompt => {
                fixture.beside(&mut writer, self.copy(&mut reader, &mut initiator), roll_back).await?
            }
            Writer::Slow => {
                reader.play(&set_lock_wait(fixture.kind), None).await?;
                initiator.set_lock_wait(LOCK_WAIT_MS).await;
                let result = self.copy(&mut reader, &mut initiator).await;
                roll_back(&mut writer).await?;
                result
            }
        };
        match first_attempt {
            Ok(()) => {}
            Err(error) if is_retryable(&error) => {
                fixture.await_views().await;
                self.copy(&mut reader, &mut initiator)
                    .await
                    .map_err(|why| format!("the retry failed: {why}"))?;
            }
            Err(error) => return Err(error),
        }
        same("the cart", direct.must("SELECT label FROM cart").await.concat().join(", ").as_str(), "old")
    }

    /// Loads and stores the label in one transaction, which has ended afterwards.
    async fn copy(&self, reader: &mut Connection, initiator: &mut Client) -> Checked {
        if self.scope == Scope::Global {
            initiator.begin_global().await;
        }
        let result = match self.copy_locally(reader, initiator.xid.as_deref()).await {
            Ok(()) => commit_globally(initiator).await,
            Err(error) => Err(error),
        };
        reader.play("Q ROLLBACK", None).await?;
        // On MySQL, a temporary table outlives the rollback.
        if self.load.statement.starts_with("CREATE TEMPORARY TABLE kept") {
            reader.play("Q DROP TABLE IF EXISTS kept", None).await?;
        }
        initiator.decide(false).await?;
        result
    }

    async fn copy_locally(&self, reader: &mut Connection, xid: Option<&str>) -> Checked {
        let statement = self.load.statement.replace("<trace>", self.trace);
        let received = reader.play(&format!("Q BEGIN \n Q {statement}"), xid).await?;
        let label = if received.contains(NEW_LABEL) { NEW_LABEL } else { "old" };
        let store = self.load.store.replace("<trace>", self.trace).replace("<label>", label);
        reader.play(&format!("Q {store} \n Q COMMIT"), xid).await.map(drop)
    }
}

fn set_lock_wait(kind: Kind) -> String {
    let setting = if kind.is_postgres() { "atone.lock_wait" } else { "@atone_lock_wait_ms" };
    format!("Q SET {setting} = {LOCK_WAIT_MS}")
}
