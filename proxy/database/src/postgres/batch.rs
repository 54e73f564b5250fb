//! Runs several statements of the service account in one round trip. Most stay prepared on their connection.
//!
//! A `Connection` is the driver's client with its cache of prepared statements. A `Session` is a connection that has been taken
//! from a pool. A `Param` is a value with its type.

use super::{
    BackendError,
    pool::{Connection, Param, Session},
};
use futures_util::future::join_all;
use std::borrow::Cow;
use tokio_postgres::{Error, Row, Statement, types::Type};

/// Begins a transaction whose statements find their rows by key. It forbids sequential scans, because a prepared plan that was
/// made for a small table stays in use when the table has grown.
pub(super) const BEGIN: &str = "BEGIN; SET LOCAL enable_seqscan = off";

/// The setting of [`BEGIN`] alone.
pub(super) const BY_KEY: &str = "SET LOCAL enable_seqscan = off";

/// How a request is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// As text. It may have several statements, and has no parameters or rows.
    Command,
    /// As a statement that stays prepared.
    Prepared,
    /// As an unnamed statement.
    Unnamed,
}

/// One part of a batch.
pub(super) struct Request<'a> {
    sql: Cow<'a, str>,
    params: Vec<Param<'a>>,
    form: Form,
}

impl<'a> Request<'a> {
    /// A statement that stays prepared. The server infers the parameters of type `UNKNOWN`.
    pub(crate) fn query(sql: impl Into<Cow<'a, str>>, params: Vec<Param<'a>>) -> Self {
        Self { sql: sql.into(), params, form: Form::Prepared }
    }

    /// A statement that the server parses only when its turn has come. So it may use a function that an earlier request of the
    /// batch creates. It does not stay prepared.
    pub(crate) fn once(sql: impl Into<Cow<'a, str>>, params: Vec<Param<'a>>) -> Self {
        Self { sql: sql.into(), params, form: Form::Unnamed }
    }

    /// Statements without parameters and rows.
    pub(crate) fn command(sql: impl Into<Cow<'a, str>>) -> Self {
        Self { sql: sql.into(), params: Vec::new(), form: Form::Command }
    }
}

impl Connection {
    /// The prepared form of a statement. The server infers the types of its parameters.
    pub(super) async fn statement(&self, sql: &str) -> Result<Statement, Error> {
        self.statement_for(sql, &[]).await
    }

    /// Drops the connection's prepared statements. Call it after an error, since the type of a parameter may have been dropped.
    pub(super) fn forget_statements(&self) {
        self.statements.0.clear();
    }

    /// The prepared form of a statement with these parameters, from the connection's cache if it is there. Preparing neither
    /// plans nor evaluates, so it runs no code.
    async fn statement_for(&self, sql: &str, params: &[Param<'_>]) -> Result<Statement, Error> {
        let key = (sql.to_owned(), params.iter().map(|(_, kind)| kind.oid()).collect());
        if let Some(known) = self.statements.0.get(&key) {
            return Ok(known);
        }

        // The server infers the types from the first unknown one on.
        let types = Vec::from_iter(
            params.iter().map(|(_, kind)| kind.clone()).take_while(|kind| *kind != Type::UNKNOWN),
        );
        let statement = Box::pin(self.prepare_typed(sql, &types)).await?;
        self.statements.0.insert(key, statement.clone());
        Ok(statement)
    }
}

async fn prepare(client: &Connection, request: &Request<'_>) -> Result<Option<Statement>, Error> {
    if request.form != Form::Prepared {
        return Ok(None);
    }
    client.statement_for(&request.sql, &request.params).await.map(Some)
}

async fn execute(
    client: &Connection,
    request: &Request<'_>,
    statement: Option<Statement>,
) -> Result<Vec<Row>, Error> {
    match statement {
        Some(statement) => {
            client.query(&statement, &Vec::from_iter(request.params.iter().map(|(value, _)| *value))).await
        }
        None if request.form == Form::Unnamed => client.query_typed(&request.sql, &request.params).await,
        None => client.batch_execute(&request.sql).await.map(|()| Vec::new()),
    }
}

/// Like [`Session::batch`], but the prepared statements stay after an error.
pub(super) async fn run(client: &Connection, requests: &[Request<'_>]) -> Result<Vec<Vec<Row>>, Error> {
    // All statements are prepared first, which costs a round trip for each that is not cached. `execute` only makes a future
    // here.
    let mut running = Vec::with_capacity(requests.len());
    for request in requests {
        running.push(execute(client, request, prepare(client, request).await?));
    }
    // Each is sent when it is first polled, which happens in order.
    join_all(running).await.into_iter().collect()
}

impl Session {
    /// Like [`Self::query`], for a query that stays prepared.
    pub(crate) async fn recurring_query(
        &mut self,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>, BackendError> {
        Ok(self.batch(&[Request::query(sql, params.to_vec())]).await?.pop().unwrap_or_default())
    }

    /// The types that the server infers for a statement's parameters. The statement stays prepared, so the server is asked only once.
    pub(crate) async fn inferred_types(&mut self, sql: &str) -> Result<Vec<Type>, BackendError> {
        let statement = self.ask().statement(sql).await;
        Ok(self.finish(statement)?.params().to_vec())
    }

    /// The rows of each request, or the first error. In a transaction, nothing runs after an error but ROLLBACK.
    pub(crate) async fn batch(&mut self, requests: &[Request<'_>]) -> Result<Vec<Vec<Row>>, BackendError> {
        // `ask` gives the connection and marks it busy. `finish` marks it idle again, and converts the driver's error.
        let client = self.ask();
        let results = Box::pin(run(&client, requests)).await;
        if results.is_err() {
            client.forget_statements();
        }
        self.finish(results)
    }
}
