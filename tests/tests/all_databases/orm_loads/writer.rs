//! The global transaction that marks the notes of some rows, stays undecided, and is then rolled back.

use super::tables::{MARKER, Row, TABLES, query};
use atone_tests::api::Api;
use atone_tests::form::{Form, tagged};
use atone_tests::servers::{Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::{Failure, Result, wait};

/// Whether some work has waited for the writer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delay {
    None,
    Waited,
}

pub(crate) struct Writer {
    session: Session,
    coordinator: Api,
    /// The xid of the undecided transaction.
    xid: Option<String>,
}

impl Writer {
    pub(crate) async fn connect(proxy: &Proxy, kind: Kind, schema: &str) -> Result<Self> {
        let session = Session::open(kind, proxy.port(kind), schema).await?;
        Ok(Self { session, coordinator: proxy.coordinator_api(), xid: None })
    }

    /// Marks these rows in one branch of a new global transaction.
    pub(crate) async fn mark(&mut self, rows: &[Row]) -> Result<()> {
        let xid = query(&mut self.session, &Form::Tags.begin("marker", 600_000)).await?.concat().concat();
        query(&mut self.session, "BEGIN").await?;
        for table in TABLES {
            let rows = rows.iter().filter(|row| row.table == table);
            let keys: Vec<&str> = rows.map(|row| row.key.as_str()).collect();
            if keys.is_empty() {
                continue;
            }
            let assignment = format!("{0} = CONCAT('{MARKER}', {0})", table.note_column);
            let update = format!("UPDATE {} SET {assignment} WHERE id IN ({})", table.name, keys.join(", "));
            query(&mut self.session, &tagged(&update, &xid)).await?;
        }
        query(&mut self.session, "COMMIT").await?;
        self.xid = Some(xid);
        Ok(())
    }

    /// Rolls the transaction back if it is still undecided, and waits for its undo.
    pub(crate) async fn roll_back(&mut self) -> Result<()> {
        let Some(xid) = self.xid.take() else {
            return Ok(());
        };
        let deadline = wait::Deadline::new();
        loop {
            // The call itself waits for the undo for a while.
            let status = query(&mut self.session, &Form::Tags.decide(false, &xid)).await?.concat().concat();
            if status == "rolled_back" {
                return Ok(());
            }
            if status != "rolling_back" || deadline.is_over() {
                return Err(Failure::new(format!("the writer's rollback has ended as '{status}'")));
            }
        }
    }

    /// Runs the work. If that waits for the writer, the writer rolls back.
    pub(crate) async fn roll_back_if_awaited<T>(
        &mut self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<(T, Delay)> {
        let mut work = Box::pin(work);
        let Some(xid) = &self.xid else {
            return Ok((work.await?, Delay::None));
        };
        // Most work ends before the first poll, and so costs no request to the coordinator.
        if let Ok(result) = tokio::time::timeout(wait::POLL_INTERVAL, &mut work).await {
            return Ok((result?, Delay::None));
        }
        tokio::select! {
            result = &mut work => return Ok((result?, Delay::None)),
            () = self.coordinator.await_waiters(xid, 1) => {}
        }
        let (result, rolled_back) = tokio::join!(work, Box::pin(self.roll_back()));
        rolled_back?;
        Ok((result?, Delay::Waited))
    }
}
