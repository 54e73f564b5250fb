//! XA branches on PostgreSQL. Any transaction can be prepared, so the choice is made when a write cannot be captured. The
//! row counters still name the tables that were written.

use super::{commit::LocalCommit, search::InternalQuery, write::check_row_limit, write_set::WriteSet};
use crate::{
    backend::{Entry, XaName, may_finish, unfinishable},
    config::Mode,
    postgres::{
        Connection, End, Transaction,
        isolation::targets::plain_target,
        pipeline::{Pipeline, queue_internal},
        reply_action::ReplyAction,
    },
    resource::Resource,
    txn::{CommitAttempt, CommitError, ServerError},
    wire::postgres::build,
};
use std::io;

/// Whether a write in a global transaction gets the RETURNING clause that captures its rows.
pub async fn returns_images(conn: &mut Connection, txn: &mut Transaction, table: &str) -> Result<bool, End> {
    match conn.resource.backend.mode() {
        Mode::At => Ok(true),
        Mode::Xa => Ok(false),
        Mode::Auto => plain_target(conn, txn, table).await,
    }
}

/// Makes the branch an XA branch, if the mode calls for it after `rows` rows of this table were changed.
pub fn leaves_to_xa(resource: &Resource, writes: &mut WriteSet, entry: &Entry, rows: usize) -> bool {
    let needed = match resource.backend.mode() {
        Mode::At => false,
        Mode::Xa => true,
        Mode::Auto => entry.restorable().is_err() || check_row_limit(resource, writes, rows).is_err(),
    };
    let leaves = needed && !entry.non_transactional;
    if leaves {
        writes.open_branch().xa.get_or_insert_default().tables.whole(entry);
    }
    leaves
}

impl LocalCommit<'_> {
    /// The prepared transaction will belong to the current role.
    pub async fn check_owner(&mut self) -> Result<(), CommitError> {
        let service = self.conn.resource.backend.account().user.clone();
        let sql = format!(
            "SELECT {}, current_user, pg_catalog.current_setting('transaction_isolation')",
            may_finish("$1::pg_catalog.name", "current_user")
        );
        let mut answers = self.run_queries(&[InternalQuery::with_texts(sql, [service.clone()])], &[]).await?;
        let row = answers.pop().and_then(|mut rows| rows.pop()).unwrap_or_default();
        let text =
            |at: usize| String::from_utf8_lossy(row.get(at).and_then(Option::as_deref).unwrap_or_default());
        if text(0) != "t" {
            return Err(CommitError::Unfinishable(unfinishable(&service, &text(1))));
        }
        self.txn.writes.prepared_level = Some(text(2).into_owned());
        Ok(())
    }

    /// Runs `pipeline`, followed by PREPARE TRANSACTION in place of the commit.
    pub async fn prepare_transaction(
        &mut self,
        mut pipeline: Pipeline,
        name: &XaName,
    ) -> io::Result<CommitAttempt> {
        let Connection { state, server, .. } = &mut *self.conn;
        let tagged = self.commit.is_some() && !state.text_block;
        if !state.block && !state.text_block {
            // The block includes what the implicit transaction has done.
            queue_internal(&mut pipeline, &server.own_name(), "BEGIN", ReplyAction::Drop);
        }
        let prepare = format!("PREPARE TRANSACTION {name}");
        queue_internal(&mut pipeline, &server.own_name(), &prepare, ReplyAction::DropUnlessError);
        pipeline.sync(ReplyAction::Drop);
        let mut reply = Vec::new();
        let ran = self.run(&mut pipeline, &mut reply).await?;
        if let Some((error, _)) = ran.error {
            self.conn.forward_async(&reply);
            return Ok(CommitAttempt::Refused(ServerError { code: 0, payload: error.frame }));
        }
        // In a failed transaction it returns the tag ROLLBACK, without an error.
        if ran.tags.last().is_none_or(|tag| tag != "PREPARE TRANSACTION") {
            return Ok(CommitAttempt::InDoubt);
        }
        if tagged {
            build::complete(&mut reply, "COMMIT");
        }
        Ok(if ran.doubtful {
            CommitAttempt::Unconfirmed(reply.into())
        } else {
            CommitAttempt::Done(reply.into())
        })
    }
}
