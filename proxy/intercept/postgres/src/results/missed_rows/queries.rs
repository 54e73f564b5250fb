//! Runs the queries of the checks for missed rows. They run in the client's transaction, with its rights and settings.

use crate::{
    link::{Link, Pipeline, ReplyAction, Stop},
    statement::Param,
};
use atone_proxy_io::wire::postgres::Rows;

/// Whether a query gets a Sync. In a block the client's own may have been sent already. Outside one, a Sync would commit.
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
