//! What a session knows of the prepared XA branches of its own global transaction.

use super::{ClientError, WrittenRows};
use crate::resource::Resource;
use atone_protocol::{Xid, targets::XA_WRITES_LEASE};
use std::{sync::Arc, time::Instant};

/// The coordinator's last answer. It holds for a few milliseconds, during which no other session can prepare a branch of that xid.
#[derive(Default)]
pub struct PreparedWrites(Option<Answer>);

struct Answer {
    xid: Xid,
    asked: Instant,
    written: Arc<WrittenRows>,
}

impl PreparedWrites {
    fn current(&self, xid: Xid) -> Option<&Arc<WrittenRows>> {
        let answer =
            self.0.as_ref().filter(|answer| answer.xid == xid && answer.asked.elapsed() < XA_WRITES_LEASE)?;
        Some(&answer.written)
    }

    /// Whether a statement of this transaction must be compared with its prepared writes, as far as is known without a request.
    pub fn may_exist(&self, resource: &Resource, xid: Xid) -> bool {
        resource.checks_own_writes() && self.current(xid).is_none_or(|written| !written.is_empty())
    }

    /// What the prepared branches of `xid` have written in this database. `None` if that is nothing, or if the check is turned off.
    pub(super) async fn get(
        &mut self,
        resource: &Resource,
        xid: Xid,
        session: u64,
    ) -> Result<Option<Arc<WrittenRows>>, ClientError> {
        if !self.may_exist(resource, xid) {
            return Ok(None);
        }
        if let Some(written) = self.current(xid) {
            return Ok(Some(written.clone()));
        }
        let asked = Instant::now();
        let answer =
            Box::pin(resource.coordinator.xa_writes(xid, resource.backend.name().to_owned(), session)).await;
        let written = Arc::new(WrittenRows::decode(
            &answer.map_err(|error| ClientError::before_statement(Some(xid), &error))?,
        ));
        self.0 = Some(Answer { xid, asked, written: written.clone() });
        Ok((!written.is_empty()).then_some(written))
    }

    /// The session itself is about to prepare a branch.
    pub fn forget(&mut self) {
        self.0 = None;
    }
}

impl ClientError {
    /// The error for a read that may concern prepared rows of its own transaction, in this table if that is known.
    pub fn missed_own_write(table: Option<&str>) -> Self {
        let rows = table.map_or("rows".to_owned(), |table| format!("rows of {table}"));
        let message = format!(
            "the statement may read {rows} that an earlier local transaction of this global transaction has written. That XA branch is \
             prepared, so its changes are invisible until the decision. Make the request one local transaction, for example with \
             @Transactional or ATOMIC_REQUESTS. check_own_writes = false turns this check off"
        );
        Self::misuse(message)
    }
}
