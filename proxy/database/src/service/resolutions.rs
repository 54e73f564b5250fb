//! `atone.resolutions`: the lasting record of the branches whose rollback was finished despite a *dirty write*. That is a change
//! of their rows that has bypassed the global locks.
//!
//! A record is written in the same transaction as its branch's undo, so neither happens without the other. Its texts are JSON in
//! ASCII, which every encoding of a database can hold.
//!
//! Such a *resolution* has a `Summary`, which says how the branch was finished and who ordered that, and an `Inspection`, which
//! has the images and the current state of its rows.

use super::{Backend, tx::Tx};
use crate::BackendError;
use atone_protocol::resolutions::{RETENTION_DAYS, Record, Summary};
use atone_protocol::{BranchId, Inspection, Xid};
use serde::Serialize;
use std::sync::Arc;

const TABLE: &str = "atone.resolutions";
const RETENTION_MICROSECONDS: u64 = RETENTION_DAYS * 86_400 * 1_000_000;

impl Backend {
    /// Creates the table if it can. The proxy works without it, so an upgrade needs no new privilege. But an undo then keeps no
    /// direct write of other columns, because nobody would learn of it. Such a write blocks the rollback instead.
    pub(super) async fn create_resolutions_table(&self) {
        match self.create_table(TABLE, self.syntax().create_resolutions).await {
            Ok(()) => drop(self.has_resolutions.set(())),
            Err(error) => {
                tracing::warn!(resource = self.name, %error, "cannot create {TABLE}: any direct write blocks its rollback");
            }
        }
    }

    /// Whether the database has the table.
    pub fn records_resolutions(&self) -> bool {
        self.has_resolutions.get().is_some()
    }

    /// Adds a record to the transaction of an undo. An undo that is repeated after a failover keeps its first record.
    pub async fn record_resolution(
        &self,
        tx: &mut Tx,
        (xid, branch): (Xid, BranchId),
        summary: &Summary,
        rows: &Inspection,
    ) -> Result<(), BackendError> {
        let syntax = self.syntax();
        let ((insert, unless_present), now) = (syntax.insert, syntax.now);
        let [summary, rows] = [self.ascii_json(summary)?, self.ascii_json(rows)?];
        tx.run(&format!(
            "{insert} {TABLE} (xid, branch, recorded_at, summary, images) \
             VALUES ('{xid}', '{branch}', {now}, {summary}, {rows}){unless_present}"
        ))
        .await
    }

    /// The newest records, and the identity of the primary server that they were read from. With `xid` it returns only the
    /// records of that transaction, and also reads their rows.
    pub async fn resolutions(
        &self,
        xid: Option<Xid>,
        limit: usize,
    ) -> Result<(Vec<Record>, Arc<str>), BackendError> {
        let (images, condition) =
            xid.map_or(("'null'", String::new()), |xid| ("images", format!("WHERE xid = '{xid}'")));
        let query = format!(
            "SELECT xid, branch, recorded_at, summary, {images} FROM {TABLE} {condition} ORDER BY recorded_at DESC LIMIT {limit}"
        );
        let (rows, primary) = self.select(&query).await?;
        let record = |[xid, branch, at, summary, images]: [String; 5]| {
            Some(Record {
                xid: xid.parse().ok()?,
                branch: branch.parse().ok()?,
                // The column has microseconds, and the record has milliseconds.
                recorded_at: at.parse::<u64>().ok()? / 1_000,
                summary: serde_json::from_str(&summary).ok()?,
                rows: serde_json::from_str(&images).ok()?,
            })
        };
        let records = rows.into_iter().map(record).collect::<Option<_>>();
        let damaged = || BackendError::misconfigured(&self.name, format!("a row of {TABLE} is damaged"));
        Ok((records.ok_or_else(damaged)?, primary))
    }

    /// Deletes the records that are older than the retention.
    pub async fn expire_resolutions(&self) -> Result<(), BackendError> {
        let now = self.syntax().now;
        let delete = format!("DELETE FROM {TABLE} WHERE recorded_at < {now} - {RETENTION_MICROSECONDS}");
        self.change(&delete).await.map(drop)
    }

    /// A value's JSON as an SQL literal.
    fn ascii_json(&self, value: &impl Serialize) -> Result<String, BackendError> {
        let json = serde_json::to_string(value)
            .map_err(|error| BackendError::misconfigured(&self.name, error.to_string()))?;
        let escaped = json.encode_utf16().map(|unit| match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => char::from(byte).to_string(),
            Ok(_) | Err(_) => format!("\\u{unit:04x}"),
        });
        Ok(self.text(&escaped.collect::<String>()))
    }
}
