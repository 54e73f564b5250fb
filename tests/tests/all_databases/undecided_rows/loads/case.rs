//! The tables and connections for one scenario in one form. Each case has a new schema, so no cache knows its tables.

use super::fixture::{Fixture, commit_globally};
use super::forms::{Form, Key, Spelling, Trace, WriteTarget};
use super::wrapping::{SqlPrepared, Wrapping};
use crate::undecided_rows::Checked;
use crate::undecided_rows::client::{Answer, Client};
use atone_tests::servers::Kind;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::session::Session;

/// The writer's account, and another. Neither owns a table.
const ACCOUNTS: [(&str, &str); 2] = [("seller", "password"), ("buyer", "password")];
const TABLES: [&str; 5] = ["product", "item", "report", "product_view", "report_view"];
const ROWS: &str = "INSERT INTO product VALUES (#1, 'a', 1, 1, 10, 0), (#2, 'b', 1, 1, 10, 0), (#3, 'c', 1, 2, 10, 0) \
    | INSERT INTO item VALUES (1, #1, 0), (2, #2, 0), (3, NULL, 0)";
const VIEWS: &str =
    "CREATE VIEW product_view AS SELECT * FROM product | CREATE VIEW report_view AS SELECT * FROM report";
const POLICY: &str = "ALTER TABLE product ENABLE ROW LEVEL SECURITY \
    | CREATE POLICY own ON product USING (tenant = current_setting('app.tenant')::int)";
/// The highest number that follows `#` in a statement.
const MAX_ROW: usize = 4;

/// Creates the accounts, and the namesakes in the schema `shop`.
pub(crate) async fn prepare_server(fixture: &Fixture, direct: &mut Client) {
    let kind = fixture.kind;
    let mut admin =
        Client::over(Session::open_as(SERVICE, kind, fixture.database.port(), "shop").await.unwrap());
    for (name, password) in ACCOUNTS {
        let script = if kind.is_postgres() {
            format!("CREATE ROLE {name} LOGIN PASSWORD '{password}' | ALTER ROLE {name} SET app.tenant = 1")
        } else {
            format!(
                "CREATE USER {name} IDENTIFIED BY '{password}' | GRANT SELECT, INSERT, UPDATE, DELETE ON `shop%`.* TO {name}"
            )
        };
        admin.run(&script).await.unwrap();
    }
    create_tables(direct, kind, "shop", Key::Integer).await;
}

async fn create_tables(owner: &mut Client, kind: Kind, schema: &str, key: Key) {
    let key = key.column_type(kind);
    let tables = format!(
        "CREATE TABLE product (id {key} PRIMARY KEY, sku VARCHAR(20) NOT NULL UNIQUE, tenant INT, shelf INT, price INT, note INT) \
         | CREATE TABLE item (nr INT PRIMARY KEY, product_id {key}, visits INT) \
         | CREATE TABLE report (nr INT PRIMARY KEY, total INT)"
    );
    owner.run(&tables).await.unwrap();
    if kind.is_postgres() {
        owner.must(&format!("GRANT USAGE ON SCHEMA {schema} TO PUBLIC")).await;
        owner.must("GRANT SELECT, INSERT, UPDATE, DELETE ON product, item, report TO PUBLIC").await;
    }
}

async fn create_views(owner: &mut Client, kind: Kind) {
    owner.run(VIEWS).await.unwrap();
    if kind.is_postgres() {
        owner.must("GRANT SELECT, INSERT, UPDATE ON product_view, report_view TO PUBLIC").await;
    }
}

/// Commits a global transaction, and returns the comment with which a job continues its trace.
pub(crate) async fn trace_of_committed_request(client: &mut Client) -> String {
    client.begin_global().await;
    let comment = format!("/*tracestate='atone%3D{}'*/", client.xid.as_ref().expect("it has begun"));
    client.decide(true).await.unwrap();
    comment
}

/// Turns a scenario's statements into those of its case.
#[derive(Clone)]
pub(crate) struct Names {
    kind: Kind,
    form: Form,
    schema: String,
}

impl Names {
    /// Replaces `#1` by the key of the first product, and so on.
    pub(crate) fn with_keys(&self, sql: &str) -> String {
        (1..=MAX_ROW).fold(sql.to_owned(), |sql, row| {
            sql.replace(&format!("#{row}"), &self.form.key.value(self.kind, row))
        })
    }

    /// Also names and spells the tables as the reader does.
    fn for_reader(&self, sql: &str) -> String {
        let sql = match self.form.write_target {
            WriteTarget::Table => sql.to_owned(),
            WriteTarget::View => sql
                .replace("UPDATE product", "UPDATE product_view")
                .replace("INTO report", "INTO report_view"),
        };
        let spell = |word: &str| match self.form.spelling {
            _ if !TABLES.contains(&word) => word.to_owned(),
            Spelling::Plain => word.to_owned(),
            Spelling::Quoted if self.kind.is_postgres() => format!("\"{word}\""),
            Spelling::Quoted => format!("`{word}`"),
            Spelling::Qualified if self.kind.is_postgres() => {
                format!("{}.{word}", self.schema).to_uppercase()
            }
            Spelling::Qualified => format!("{}.{word}", self.schema),
        };
        Vec::from_iter(self.with_keys(&sql).split(' ').map(spell)).join(" ")
    }
}

pub(crate) struct Case {
    pub names: Names,
    /// The tables' owner, without a proxy.
    pub owner: Client,
    pub writer: Client,
    pub reader: ReadingClient,
}

impl Case {
    pub(crate) async fn create(fixture: &Fixture, number: usize, form: Form) -> Self {
        let kind = fixture.kind;
        let schema = format!("shop_{number}");
        let names = Names { kind, form, schema: schema.clone() };
        let open = async |account, port, schema: &str| {
            Client::over(Session::open_like_driver_as(account, kind, port, schema).await.unwrap())
        };

        let mut owner = open(APP, fixture.database.port(), "shop").await;
        let enter = if kind.is_postgres() { "SET search_path =" } else { "USE" };
        owner.run(&format!("CREATE SCHEMA {schema} | {enter} {schema}")).await.unwrap();
        create_tables(&mut owner, kind, &schema, form.key).await;
        owner.run(&names.with_keys(ROWS)).await.unwrap();
        if form.row_security {
            owner.run(POLICY).await.unwrap();
        }
        if form.write_target == WriteTarget::View {
            create_views(&mut owner, kind).await;
        }

        let mut writer = open(ACCOUNTS[0], fixture.port(0), &schema).await;
        let comment = match form.trace {
            Trace::Absent => None,
            Trace::OfCommittedRequest => Some(trace_of_committed_request(&mut writer).await),
        };
        let account = ACCOUNTS[usize::from(form.other_account)];
        let home = if form.switches_schema { "shop" } else { &schema };
        let mut client = open(account, fixture.port(usize::from(form.second_proxy)), home).await;
        client.prepared = form.prepared;
        if form.switches_schema {
            // The connection has served the other schema, as one of a pool has.
            let earlier = ["SELECT * FROM product WHERE id = {1}", "DELETE FROM product WHERE id = {1}"];
            client.transaction(&earlier.join(" | ")).await.unwrap();
            for sql in earlier {
                client.close_statement(&sql.replace("{1}", "?")).await;
            }
        }
        let reader = ReadingClient {
            client,
            names: names.clone(),
            comment,
            prepared_texts: Vec::new(),
            is_in_block: false,
        };
        Self { names, owner, writer, reader }
    }

    /// Ends all transactions, whatever the scenario has left open.
    pub(crate) async fn roll_back(&mut self) -> Checked {
        self.reader.client.must("ROLLBACK").await;
        self.reader.client.decide(false).await.and(self.writer.decide(false).await)
    }
}

/// The connection that meets the writer's change.
pub(crate) struct ReadingClient {
    pub client: Client,
    names: Names,
    /// The comment after each statement.
    comment: Option<String>,
    /// The texts that it has given to SQL's `PREPARE`. Each one's position is its number.
    prepared_texts: Vec<String>,
    is_in_block: bool,
}

impl ReadingClient {
    pub(crate) fn names(&self) -> &Names {
        &self.names
    }

    /// Starts a unit of work, after `BEGIN` or in autocommit.
    pub(crate) async fn start(&mut self, in_block: bool) -> Checked {
        let Names { kind, form, schema } = &self.names;
        self.is_in_block = in_block;
        if form.switches_schema && !kind.is_postgres() {
            self.client.must(&format!("USE {schema}")).await;
        }
        if in_block {
            self.client.must("BEGIN").await;
        }
        if form.switches_schema && kind.is_postgres() {
            self.client.prepared = true;
            self.client.run(&format!("SELECT set_config('search_path', {{'{schema}'}}, {in_block})")).await?;
            self.client.prepared = form.prepared;
        }
        Ok(())
    }

    /// Runs one statement in the form of the case.
    pub(crate) async fn run(&mut self, sql: &str) -> Checked<Answer> {
        let wrapping = self.names.form.wrapping;
        let sql = wrapping.apply(&self.names.for_reader(sql));
        self.client.prepared = self.names.form.prepared && wrapping.fits_binary_protocol();
        if wrapping == Wrapping::Executed { self.execute(&sql).await } else { self.send(&sql).await }
    }

    /// Runs the statement by SQL's `EXECUTE`, and prepares it the first time.
    async fn execute(&mut self, sql: &str) -> Checked<Answer> {
        let Names { kind, form, .. } = self.names;
        let statement = if form.prepared {
            SqlPrepared::with_parameters(kind, sql)
        } else {
            SqlPrepared::with_literals(kind, sql)
        };
        let known = self.prepared_texts.iter().position(|text| *text == statement.text);
        let number = known.unwrap_or(self.prepared_texts.len());
        if known.is_none() {
            self.send(&statement.prepare(number)).await?;
            self.prepared_texts.push(statement.text.clone());
        }
        self.send(&statement.execute(number)).await
    }

    async fn send(&mut self, script: &str) -> Checked<Answer> {
        match &self.comment {
            Some(comment) => self.client.run(&format!("{script} {comment}")).await,
            None => self.client.run(script).await,
        }
    }

    pub(crate) async fn commit_locally(&mut self) -> Checked {
        if self.is_in_block {
            self.client.run("COMMIT").await?;
        }
        Ok(())
    }

    /// Runs the last statement, and commits locally and then globally.
    pub(crate) async fn finish(&mut self, sql: &str) -> Checked<Answer> {
        let answer = self.run(sql).await?;
        self.commit_locally().await?;
        commit_globally(&mut self.client).await?;
        Ok(answer)
    }
}
