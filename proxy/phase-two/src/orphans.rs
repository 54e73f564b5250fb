//! Phase two of branches that no coordinator knows, on an operator's command.
//!
//! Such *orphans* remain when the coordinator has lost its log. Nobody knows their transactions' outcomes, so an operator chooses
//! to keep or to undo each.

use super::{
    inspect::{Selection, inspect},
    order::Order,
    restore::{Restored, Turn, restore},
    xa,
};
use atone_protocol::{BranchId, Inspection, Xid, dyn_future, resolutions::Remedy};
use atone_proxy_database::{Backend, BackendError, Settlement, Writability};
use atone_proxy_database::{Signer, SigningKey};

/// A branch that has an undo record or is prepared.
#[derive(Clone, Copy)]
pub struct StoredBranch<'a> {
    pub backend: &'a Backend,
    pub xid: Xid,
    pub id: BranchId,
    /// It is a prepared XA branch. Otherwise it has committed locally with an undo record.
    pub is_prepared: bool,
}

impl<'a> StoredBranch<'a> {
    /// All such branches of a database, in the order in which they must be undone. The prepared ones come first, because an undo
    /// could wait for their row locks. The others follow newest first, since a newer one may have overwritten an older one's
    /// rows.
    #[dyn_future]
    pub async fn all(backend: &'a Backend) -> Result<Vec<Self>, BackendError> {
        let prepared = match backend.prepared().await {
            Ok((prepared, _)) => prepared,
            // Only XA needs the privilege to list them.
            Err(_) if !backend.mode().may_prepare() => Vec::new(),
            Err(error) => return Err(error),
        };
        let recorded = backend.recorded_branches().await?;
        let prepared = prepared.into_iter().map(|(xid, id)| Self { backend, xid, id, is_prepared: true });
        let recorded = recorded.into_iter().map(|(xid, id)| Self { backend, xid, id, is_prepared: false });
        Ok(prepared.chain(recorded).collect())
    }

    /// What the undo record is bound to. Its signing key was lost with the coordinator's data, so the operator
    /// vouches for the record.
    fn signer(&self) -> Signer<'a> {
        Signer { xid: self.xid, branch: self.id, resource: self.backend.name(), key: SigningKey::Lost }
    }

    /// Compares the branch's rows with their images, and lists up to `rows` of them, dirty or not.
    #[dyn_future]
    pub async fn inspect(&self, rows: u32) -> Result<Inspection, BackendError> {
        let selection = Selection { max_rows: rows as usize, has_clean_rows: true };
        let (inspection, _) = inspect(self.backend, self.signer(), selection).await?;
        Ok(inspection)
    }

    /// Undoes it, or returns why that is blocked. `overwrite`: even if its rows have changed since.
    #[dyn_future]
    pub async fn undo(&self, overwrite: bool) -> Result<Option<String>, BackendError> {
        let backend = self.backend;
        let order = Order::from(if overwrite { Remedy::Restore } else { Remedy::Undo });
        if self.is_prepared {
            backend.finish_prepared(self.xid, self.id, xa::ROLL_BACK).await?;
        } else {
            let (restored, _) = restore(backend, self.signer(), &order, &mut Turn::default()).await?;
            match restored {
                Restored::Blocked(why) => return Ok(Some(why)),
                Restored::Postponed(why) => return Ok(Some(why.to_owned())),
                Restored::Done | Restored::DoneBesideWrites(_) => {}
            }
        }

        // Delete the undone record, and the transaction's messages in the outbox.
        backend.sweep(&[self.xid]).await?;
        self.settle_messages(Settlement::Discard).await.map(|()| None)
    }

    /// Makes its changes final.
    #[dyn_future]
    pub async fn keep(&self) -> Result<(), BackendError> {
        // The messages of a prepared branch become visible only with its commit.
        if self.is_prepared {
            xa::commit(self.backend, self.xid, self.id).await?;
        }
        self.settle_messages(Settlement::Deliver).await?;

        // The undo record goes last, because it keeps the branch listed, so that the operator can repeat a command that has
        // failed. `Unknown` says that nothing has shown the server to be writable yet, so the deletion on MySQL checks that
        // first.
        self.backend.delete_records(&[(self.xid, self.id)], Writability::Unknown).await.map(drop)
    }

    /// Delivers or discards the transaction's messages, if the database has an outbox.
    async fn settle_messages(&self, settlement: Settlement) -> Result<(), BackendError> {
        if !self.backend.messaging().outbox {
            return Ok(());
        }
        self.backend.settle_messages(&self.xid.to_string(), settlement).await.map(drop)
    }
}
