//! A MySQL connection that tags its statements, as an application with a pool does.

use crate::form::Form;
use crate::{Context, Result, sql};
use mysql_async::prelude::{FromRow, Queryable};
use mysql_async::{Conn, Params};

/// A connection whose statements carry the xid of its current global transaction. The session is never bound.
pub struct TaggingConn {
    conn: Conn,
    xid: Option<String>,
}

impl TaggingConn {
    /// Wraps a connection. It sends no tag before [`Self::begin_global`].
    pub fn new(conn: Conn) -> Self {
        Self { conn, xid: None }
    }

    /// Creates a global transaction, and returns its xid. On a busy machine a test could outlast the default timeout.
    pub async fn begin_global(&mut self) -> Result<String> {
        self.xid = sql::one(&mut self.conn, &Form::Tags.begin("", 600_000)).await?;
        self.xid.clone().or_fail("atone_create() returned NULL")
    }

    /// Commits the global transaction, and returns its status.
    pub async fn commit_global(&mut self) -> Result<String> {
        let xid = self.xid.take().or_fail("no global transaction has begun")?;
        sql::commit_xid(&mut self.conn, &xid).await
    }

    /// Rolls the global transaction back, and returns its final status.
    pub async fn roll_back_global(&mut self) -> Result<String> {
        let xid = self.xid.take().or_fail("no global transaction has begun")?;
        sql::roll_back_xid(&mut self.conn, &xid).await
    }

    /// The xid of the global transaction, until it is decided.
    pub fn xid(&self) -> Option<String> {
        self.xid.clone()
    }

    /// The driver's connection, which adds no tag.
    pub fn driver(&mut self) -> &mut Conn {
        &mut self.conn
    }

    /// A statement as this connection would send it.
    pub fn tagged(&self, statement: impl AsRef<str>) -> String {
        match &self.xid {
            Some(xid) => Form::Tags.statement(statement.as_ref(), xid),
            None => statement.as_ref().to_owned(),
        }
    }

    /// Runs a statement as text, and drops its rows.
    pub async fn query_drop(&mut self, statement: impl AsRef<str>) -> mysql_async::Result<()> {
        self.conn.query_drop(self.tagged(statement)).await
    }

    /// Runs a statement as text, and returns its rows.
    pub async fn query<T: FromRow + Send + 'static>(
        &mut self,
        statement: impl AsRef<str>,
    ) -> mysql_async::Result<Vec<T>> {
        self.conn.query(self.tagged(statement)).await
    }

    /// Runs a statement as text, and returns its first row.
    pub async fn query_first<T: FromRow + Send + 'static>(
        &mut self,
        statement: impl AsRef<str>,
    ) -> mysql_async::Result<Option<T>> {
        self.conn.query_first(self.tagged(statement)).await
    }

    /// Prepares and executes a statement, and returns its rows.
    pub async fn exec<T: FromRow + Send + 'static>(
        &mut self,
        statement: impl AsRef<str>,
        params: impl Into<Params> + Send,
    ) -> mysql_async::Result<Vec<T>> {
        self.conn.exec(self.tagged(statement), params).await
    }

    /// Prepares and executes a statement, and drops its rows.
    pub async fn exec_drop(
        &mut self,
        statement: impl AsRef<str>,
        params: impl Into<Params> + Send,
    ) -> mysql_async::Result<()> {
        self.conn.exec_drop(self.tagged(statement), params).await
    }

    /// The only value of the only row that a statement returns. NULL is `None`.
    pub async fn one(&mut self, statement: &str) -> Result<Option<String>> {
        let statement = self.tagged(statement);
        sql::one(&mut self.conn, &statement).await
    }

    /// The error number and message that a statement fails with. The number is 0 without an error.
    pub async fn error_of(&mut self, statement: &str) -> (u16, String) {
        let statement = self.tagged(statement);
        sql::error_of(&mut self.conn, &statement).await
    }

    /// Runs statements that are separated by ` | `, and returns the first error. That is `(0, "")` if there is none.
    pub async fn first_error(&mut self, script: &str) -> (u16, String) {
        for statement in script.split(" | ") {
            let error = self.error_of(statement).await;
            if error.0 != 0 {
                return error;
            }
        }
        Default::default()
    }

    /// The number of rows that the last statement has changed.
    pub fn affected_rows(&self) -> u64 {
        self.conn.affected_rows()
    }
}
