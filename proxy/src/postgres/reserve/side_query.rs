//! Runs a query with the client's rights and settings, ahead of the client's next statement. It leaves no locks, and
//! its error does not fail the client's transaction.

use crate::{
    postgres::{
        Connection, End, Transaction,
        missed_rows::queries::{Param, Row, queue},
        pipeline::Pipeline,
        reply_action::ReplyAction,
    },
    txn::ClientError,
    wire::postgres::Fault,
};

const SAVEPOINT: &str = "SAVEPOINT \"atone reserve\"";
/// Cancellation, shutdown, deadlock, lock timeout and internal errors. The statement itself would have met them.
const CLIENT_ERRORS: [&str; 4] = ["57", "40P01", "55P03", "XX"];

/// Why a statement does not run.
pub enum Stop {
    /// The ErrorResponse for the client.
    Error(Vec<u8>),
    End(End),
}

impl From<End> for Stop {
    fn from(end: End) -> Self {
        Self::End(end)
    }
}

impl From<ClientError> for Stop {
    fn from(error: ClientError) -> Self {
        Self::Error(error.response())
    }
}

/// The server's transaction state before the statement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Place {
    Idle,
    Block,
    /// In an implicit transaction, which has no savepoints. Only a query that cannot fail may run.
    Implicit,
}

impl Place {
    /// Before a client's message is handled.
    pub fn before_message(conn: &Connection) -> Self {
        if conn.state.block || conn.state.text_block {
            Self::Block
        } else if conn.state.begun || conn.state.awaits_sync() {
            Self::Implicit
        } else {
            Self::Idle
        }
    }

    /// After a statement was executed.
    pub fn after_statement(conn: &Connection) -> Self {
        if conn.state.block || conn.state.text_block { Self::Block } else { Self::Implicit }
    }

    /// Before a statement is executed.
    pub fn of(conn: &Connection, txn: &Transaction) -> Self {
        if conn.state.block || conn.state.text_block {
            Self::Block
        } else if txn.skip_locked.is_first && !conn.pipeline.unsynced && !conn.state.has_queried {
            Self::Idle
        } else {
            Self::Implicit
        }
    }
}

/// Up to `most` rows of the query, or none if it fails.
pub async fn run(
    conn: &mut Connection,
    txn: &mut Transaction,
    place: Place,
    sql: &str,
    params: &[Param],
    most: usize,
) -> Result<Vec<Row>, Stop> {
    if place != Place::Idle {
        if !conn.pipeline.only_prepares() {
            txn.send(conn).await?;
        }
        if conn.state.skipping {
            return Ok(Vec::new());
        }
    }
    let mut pipeline = Pipeline::default();
    pipeline.gate = conn.pipeline.gate.clone();
    if place == Place::Block {
        queue(conn, &mut pipeline, SAVEPOINT, &[], 0);
    }
    queue(conn, &mut pipeline, sql, params, most);
    match place {
        Place::Idle => pipeline.sync(ReplyAction::Drop),
        Place::Block => queue_rollback(conn, &mut pipeline),
        Place::Implicit => {}
    }
    let ran = conn.run_own(&mut pipeline).await.map_err(End::from)?;
    let Some((error, _)) = ran.error else { return Ok(ran.kept.concat()) };
    let mut recovered = place == Place::Idle;
    if !recovered {
        pipeline.sync(ReplyAction::Drop);
        if place == Place::Block {
            queue_rollback(conn, &mut pipeline);
            pipeline.sync(ReplyAction::Drop);
        }
        recovered =
            conn.run_own(&mut pipeline).await.map_err(End::from)?.error.is_none() && place == Place::Block;
    }
    let state = Fault::read(error.body()).state;
    if recovered && !CLIENT_ERRORS.iter().any(|class| state.starts_with(class)) {
        return Ok(Vec::new());
    }
    Err(Stop::Error(error.frame.to_vec()))
}

fn queue_rollback(conn: &mut Connection, pipeline: &mut Pipeline) {
    for verb in ["ROLLBACK TO", "RELEASE"] {
        queue(conn, pipeline, &format!("{verb} {SAVEPOINT}"), &[], 0);
    }
}
