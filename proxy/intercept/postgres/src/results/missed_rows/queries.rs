//! Runs the queries of the checks for missed rows. They run in the client's transaction, with its rights and settings.

use crate::{
    link::{Link, Pipeline, ReplyAction, Stop},
    statement::Param,
};
use atone_proxy_io::wire::postgres::Rows;

/// Whether the proxy follows its query with a Sync.
///
/// It does so in a *block*, a transaction that the client has opened with BEGIN. The client's own Sync may have gone out with its
/// statement there, so no other might follow the query. Outside a block, a Sync would commit the implicit transaction of the
/// statements so far. No Sync is sent either if the BEGIN came after such statements, and the client's Sync for them is still to
/// come (`is_implicit`).
pub(crate) fn syncs(link: &Link) -> bool {
    link.block.is_explicit() && !link.batch.is_implicit()
}

/// Runs a query and returns its rows. An error, such as from a cancel request, fails the client's transaction.
pub(crate) async fn run(link: &mut Link, sql: &str, params: &[Param]) -> Result<Rows, Stop> {
    let mut pipeline = Pipeline::default();
    pipeline.query(sql, params, 0, ReplyAction::Keep);
    if syncs(link) {
        pipeline.sync();
    }
    let mut ran = link.run_own(&mut pipeline).await?;
    match ran.error {
        Some(error) => Err(Stop::Server(error.message.frame)),
        None => Ok(ran.kept.pop().unwrap_or_default()),
    }
}
