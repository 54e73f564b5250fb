//! Runs rows on MySQL or MariaDB.

use super::outcome::ServerError;
use super::play::{self, Route};
use super::rows::Row;
use super::servers::Servers;
use atone_tests::servers::Kind;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::sql;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row as Response};

/// One server, and its current schema.
pub(crate) struct Server<'a> {
    servers: &'a Servers,
    kind: Kind,
    service: Conn,
    schemas: u32,
}

impl<'a> Server<'a> {
    /// Connects as the service account.
    pub(crate) async fn new(servers: &'a Servers, kind: Kind) -> Self {
        let service = sql::connect(servers.direct(kind), SERVICE, None).await;
        Self { servers, kind, service: service.expect("the service account can connect"), schemas: 0 }
    }

    fn schema(&self) -> String {
        format!("shop_{}", self.schemas)
    }

    /// An error without the names that are specific to this schema.
    fn reported(&self, error: mysql_async::Error) -> ServerError {
        let (code, text) = match error {
            mysql_async::Error::Server(error) => (error.code.to_string(), error.message),
            other => (String::new(), other.to_string()),
        };
        let schema = self.schema();
        ServerError {
            code,
            text: text.replace(&format!("`{schema}`."), "").replace(&format!("{schema}."), ""),
        }
    }

    async fn lines(&mut self, query: &str) -> String {
        let rows: Vec<Response> = self.service.query(query).await.expect("the catalog can be read");
        let lines = rows.into_iter().map(|row| {
            let values = row.unwrap().into_iter().map(|value| value.as_sql(true));
            values.collect::<Vec<_>>().join(" ") + "\n"
        });
        lines.collect()
    }
}

/// Catalog queries for what a statement might change besides rows. `{}` is the schema.
const CATALOGUE: [&str; 7] = [
    "SELECT table_name, table_type, engine FROM information_schema.tables WHERE table_schema = '{}' ORDER BY 1",
    "SELECT table_name, column_name, column_type, column_default, extra FROM information_schema.columns \
     WHERE table_schema = '{}' ORDER BY 1, ordinal_position",
    "SELECT table_name, index_name, column_name FROM information_schema.statistics WHERE table_schema = '{}' ORDER BY 1, 2, seq_in_index",
    "SELECT trigger_name, action_statement FROM information_schema.triggers WHERE trigger_schema = '{}' ORDER BY 1",
    "SELECT routine_name FROM information_schema.routines WHERE routine_schema = '{}' ORDER BY 1",
    "SELECT event_name FROM information_schema.events WHERE event_schema = '{}' ORDER BY 1",
    "SELECT user, host FROM mysql.user ORDER BY 1, 2",
];

impl play::Server for Server<'_> {
    type Session = Conn;

    async fn create_schema(&mut self, tables: &str) -> Result<(), ServerError> {
        // Errors are ignored: leftovers in the old schema do not affect the new one.
        let old = self.schema();
        self.clean(&format!("DROP DATABASE IF EXISTS {old}")).await;
        self.schemas += 1;
        let schema = self.schema();
        let statements = [format!("CREATE DATABASE {schema}"), format!("USE {schema}")];
        let tables = tables.split(";\n").map(str::trim).filter(|statement| !statement.is_empty());
        let tables = tables.map(|statement| statement.trim_end_matches(';').to_owned());
        for statement in statements.into_iter().chain(tables) {
            self.service.query_drop(statement).await.map_err(|error| self.reported(error))?;
        }
        Ok(())
    }

    async fn dump(&mut self) -> String {
        let schema = self.schema();
        let mut text = sql::dump(&mut self.service, &schema).await.expect("the schema can be read");
        for query in CATALOGUE {
            text += &self.lines(&query.replace("{}", &schema)).await;
        }
        text + &self.lines("SELECT @@GLOBAL.sort_buffer_size").await
    }

    async fn session(&mut self, row: &Row, way: Route) -> Conn {
        let port = match way {
            Route::Direct => self.servers.direct(self.kind),
            Route::Proxy => self.servers.proxied(self.kind),
        };
        let account = if row.by_admin { SERVICE } else { APP };
        sql::connect(port, account, Some(&self.schema())).await.expect("the account can connect")
    }

    async fn run(&mut self, session: &mut Conn, statement: &str) -> Result<Option<String>, ServerError> {
        let statement = statement.replace("{schema}", &self.schema());
        let rows: Result<Vec<Response>, _> = session.query(statement).await;
        let mut rows = rows.map_err(|error| self.reported(error))?;
        Ok(rows.first_mut().and_then(|row| row.take_opt::<String, _>(0)).and_then(Result::ok))
    }

    async fn clean(&mut self, statement: &str) {
        // There may be nothing to clean.
        let _ = self.service.query_drop(statement).await;
    }
}
