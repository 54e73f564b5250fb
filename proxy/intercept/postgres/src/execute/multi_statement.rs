//! Makes a multi-statement query outside BEGIN … COMMIT behave as on a direct connection, although the proxy splits it.
//!
//! The server treats such a query as an implicit block: VACUUM is refused, LOCK TABLE and DECLARE CURSOR work, and a procedure
//! cannot commit. The proxy runs the statements one by one in the extended protocol, where they form no block. So it opens a
//! *block*, a transaction with BEGIN, where the difference could show.
//!
//! That block is *internal*: the client does not see its `BEGIN` and `COMMIT`. The query may also have transaction control of its
//! own, as in `INSERT …; COMMIT; SELECT …`. On a direct connection that `COMMIT` commits the `INSERT`, with the notice "there is
//! no transaction in progress". The proxy gives the client the same notices and errors, by *provoking* them from the server.
//!
//! Messages for the server are queued in `link.pipeline`, and `send` runs the queue. After an error the client's messages are
//! skipped until its Sync. `link.skips()` is then true, and `link.proceed()?` stops.

use super::block::run_commit;
use crate::{
    link::{End, Link, ReplyAction, Stop},
    round_trip::{abandon, send},
    statement::Statement,
    transaction::Transaction,
};
use atone_sql::postgres::{Class, Counted};
use bytes::BytesMut;
use postgres_protocol::message::frontend;
use std::sync::Arc;

/// A statement with no effect.
const NOTHING: &str = "SELECT WHERE false";

/// What the session does with the next statement.
#[derive(PartialEq)]
pub(crate) enum Step {
    Run,
    /// The statement is a PREPARE TRANSACTION that ends the internal block. Run it, then call [`finish_prepare`].
    Prepare,
    /// The statement has been handled.
    Done,
}

/// What the proxy remembers between the statements of one query.
#[derive(Default)]
pub(crate) struct MultiStatement {
    /// The server's "no transaction in progress" notice, saved for a PREPARE TRANSACTION that ends the internal block.
    notice: Vec<u8>,
}

impl MultiStatement {
    /// Opens or ends the internal block as the first statement in `rest` needs it. `rest` has the query's remaining statements.
    /// Nothing is needed while the client has a block of its own (`is_explicit`). It is called at the start of the query and
    /// around each transaction control statement.
    pub(crate) async fn next_step(
        &mut self,
        link: &mut Link,
        txn: &mut Transaction,
        rest: &[Arc<Statement>],
    ) -> Result<Step, Stop> {
        let Some(next) = rest.first().filter(|_| !link.block.is_explicit()) else { return Ok(Step::Run) };

        // `stretch` has the statements up to the next one that controls the transaction.
        let (stretch, end) =
            rest.split_at(rest.iter().position(|one| one.controls_block()).unwrap_or(rest.len()));

        // The proxy checks local writes for global locks at a PREPARE TRANSACTION, as it does at a commit. So if one ends the
        // stretch, a session whose local writes are checked gets a block. In a global transaction it is refused, and the earlier
        // statements are rolled back.
        let prepares =
            txn.checks_local_writes(link) && end.first().is_some_and(|end| end.prepares_transaction());
        if prepares {
            self.open_for_prepare(link, txn).await?;
        }
        match next.class() {
            // The client's BEGIN will take over the internal block, unless that has failed. Running the queue shows whether it
            // has.
            Class::Begin if link.block.is_internal() => send(link, txn).await?,
            Class::Rollback { chain: false } => roll_back_without_block(link, txn).await?,
            Class::Commit { chain: false } => {
                commit_without_block(link, txn).await?;
                return Ok(Step::Done);
            }

            // The server refuses savepoints and `AND CHAIN` in an implicit block.
            Class::Savepoint(_)
            | Class::RollbackTo(_)
            | Class::Release(_)
            | Class::Rollback { .. }
            | Class::Commit { .. } => {
                out_of_block(link, txn, &next.text).await?;
                return Ok(Step::Done);
            }
            // The `PREPARE TRANSACTION` itself comes next. It gets the saved notice, and the block counts as the client's.
            _ if prepares && stretch.is_empty() => {
                send(link, txn).await?;
                link.proceed()?;
                link.reply.bytes.append(&mut self.notice);
                link.block.adopted();
                return Ok(Step::Prepare);
            }
            _ if stretch.iter().any(|one| needs_block(one)) => link.ensure_block(),
            _ => {}
        }
        link.proceed()?;
        Ok(Step::Run)
    }

    /// Opens a block for statements that end in PREPARE TRANSACTION without a BEGIN. The server prepares those, with a notice that
    /// there is no block.
    async fn open_for_prepare(&mut self, link: &mut Link, txn: &mut Transaction) -> Result<(), Stop> {
        if link.block.is_internal() {
            return Ok(());
        }
        send(link, txn).await?;
        link.proceed()?;
        // Provoke the notice now, and take it out of the client's reply until the PREPARE TRANSACTION. That is skipped if earlier
        // statements of a pipeline have left a transaction open, because provoking the notice would commit them.
        if !link.batch.is_implicit() && txn.writes.branch.is_none() {
            let at = link.reply.bytes.len();
            let forwards_completion = false;
            provoke_notice(link, forwards_completion).await?;
            self.notice = link.reply.bytes.split_off(at);
        }
        link.proceed()?;
        link.ensure_block();
        Ok(())
    }
}

/// After a failed [`Step::Prepare`] the block is internal again, so that the Sync rolls it back.
pub(crate) async fn finish_prepare(link: &mut Link, txn: &mut Transaction) -> Result<(), End> {
    send(link, txn).await?;
    if link.skips() {
        link.block.begun_internally();
    }
    Ok(())
}

/// Rolls an internal block back, so that the client's ROLLBACK gets the server's notice that there is none.
async fn roll_back_without_block(link: &mut Link, txn: &mut Transaction) -> Result<(), Stop> {
    send(link, txn).await?;
    if link.block.is_internal() && !link.skips() {
        txn.writes.discard();
        link.pipeline.command("ROLLBACK", ReplyAction::Drop);
        send(link, txn).await?;

        // `false` means without `AND CHAIN`.
        link.block.ended(false);
    }
    Ok(())
}

/// A COMMIT without a block: commits the earlier statements, then provokes the server's notice.
async fn commit_without_block(link: &mut Link, txn: &mut Transaction) -> Result<(), Stop> {
    // Run a `COMMIT` of the proxy's own, without `AND CHAIN`. Marking the block as internal hides its result from the client.
    // `run_commit` takes an Execute message, so one is built here, and the statement (`S`) is closed afterwards.
    link.block.begun_internally();
    let name = link.pipeline.bind_own("COMMIT", &[]);
    let mut frame = BytesMut::new();
    frontend::execute(&name, 0, &mut frame)?;
    run_commit(link, txn, &frame, false).await?;
    link.proceed()?;
    link.pipeline.close(b'S', &name);
    send(link, txn).await?;
    link.proceed()?;
    let forwards_completion = true;
    Ok(provoke_notice(link, forwards_completion).await?)
}

/// Makes the server send the notice "there is no transaction in progress", by a COMMIT that is the second of two statements. The
/// notice names the place in the server's source code that has raised it, so it must come from a multi-statement query. With
/// `forwards_completion`, the client also gets the CommandComplete of that COMMIT.
async fn provoke_notice(link: &mut Link, forwards_completion: bool) -> Result<(), End> {
    // Of the results, only the second CommandComplete (`C`) may be forwarded, which is that of the `COMMIT`.
    let mut completions = 0;
    let forwards = |tag| {
        if tag != b'C' {
            return false;
        }
        completions += 1;
        completions > 1 && forwards_completion
    };
    link.simple_query(&format!("{NOTHING};COMMIT"), forwards).await
}

/// Runs a statement that the server refuses outside a block, in the simple protocol, so that the error names the same place in
/// the server's source code as on a direct connection. The earlier statements of the query are rolled back.
async fn out_of_block(link: &mut Link, txn: &mut Transaction, text: &str) -> Result<(), Stop> {
    send(link, txn).await?;
    link.proceed()?;
    abandon(link, txn).await?;

    // The appended `EXECUTE` makes this a multi-statement query, and would fail if it were reached. The newline ends a `--`
    // comment in `text`.
    Ok(link
        .simple_query(&format!("{text}\n;EXECUTE \"atone refused the statement before\""), |_| false)
        .await?)
}

/// Whether the statement may behave differently inside a block.
///
/// `Unsupported` includes DDL and utility statements, and `Counted::Procedure` is CALL or DO.
fn needs_block(statement: &Statement) -> bool {
    matches!(
        statement.class(),
        Class::Unsupported(_) | Class::DiscardAll | Class::Counted(Counted::Procedure)
    ) || statement.starts_with(&["DECLARE", "LOCK", "SET"])
}
