//! The queries of these checks. They run in the client's transaction, with its rights and settings.

use crate::{
    backend::{BackendError, Entry},
    postgres::{Connection, pipeline::Pipeline, prepared::Prepared, reply_action::ReplyAction},
    txn::ClientError,
    wire::postgres::Bind,
};
use std::{io, sync::Arc};

pub type Row = Vec<Option<Vec<u8>>>;

/// Why a check did not pass.
pub enum Failure {
    Refused(ClientError),
    /// A query failed, such as by a cancel request. `synced`: the server no longer skips messages.
    Server {
        response: Vec<u8>,
        synced: bool,
    },
    Lost(io::Error),
}

impl From<BackendError> for Failure {
    fn from(error: BackendError) -> Self {
        Self::Refused(ClientError::backend(&error))
    }
}

pub struct Param {
    /// The type's OID, or 0 if the server infers it.
    pub kind: u32,
    pub format: u16,
    pub value: Option<Vec<u8>>,
}

impl Param {
    /// One of the client's parameters, as it was sent.
    pub fn of_client(statement: &Prepared, bind: &Bind, at: usize) -> Self {
        Self {
            kind: statement.types.get(at).copied().unwrap_or(0),
            format: bind.formats.get(at).or(bind.formats.first()).copied().unwrap_or(0),
            value: bind.values.get(at).cloned().flatten(),
        }
    }

    pub fn text(text: &str) -> Self {
        Self { kind: 0, format: 0, value: Some(text.into()) }
    }
}

/// Queues a query for at most `most` rows, or all if that is 0.
pub fn queue(conn: &mut Connection, pipeline: &mut Pipeline, sql: &str, params: &[Param], most: usize) {
    let name = conn.server.own_name();
    let bind = Bind {
        portal: name.clone().into_bytes(),
        statement: name.clone().into_bytes(),
        formats: params.iter().map(|param| param.format).collect(),
        values: params.iter().map(|param| param.value.clone()).collect(),
        results: Vec::new(),
    };
    pipeline.parse(&name, sql, &Vec::from_iter(params.iter().map(|param| param.kind)), ReplyAction::Drop);
    pipeline.bind(&bind, ReplyAction::Drop);
    pipeline.execute_some(&name, most, ReplyAction::Keep);
    pipeline.close(b'P', &name);
    pipeline.close(b'S', &name);
}

pub async fn run(conn: &mut Connection, sql: &str, params: &[Param]) -> Result<Vec<Row>, Failure> {
    let mut pipeline = Pipeline::default();
    queue(conn, &mut pipeline, sql, params, 0);
    // In a block the client's own Sync may have been sent already. Outside one, a Sync would commit.
    let synced = conn.state.block && !conn.state.pipelined();
    if synced {
        pipeline.sync(ReplyAction::Drop);
    }
    let mut ran = conn.run_own(&mut pipeline).await.map_err(Failure::Lost)?;
    match ran.error {
        Some((error, _)) => Err(Failure::Server { response: error.frame.to_vec(), synced }),
        None => Ok(ran.kept.pop().unwrap_or_default()),
    }
}

pub fn text(row: &Row, column: usize) -> Option<&str> {
    std::str::from_utf8(row.get(column)?.as_deref()?).ok()
}

/// The catalog entry of a table. `None` if it is temporary, or new in this transaction.
pub async fn entry(conn: &Connection, oid: Option<u32>) -> Result<Option<Arc<Entry>>, Failure> {
    match conn.resource.backend.postgres().zip(oid) {
        Some((backend, oid)) => Ok(backend.entry(oid).await?),
        None => Ok(None),
    }
}
