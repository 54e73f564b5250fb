//! Reads and formats a branch for an operator, on PostgreSQL.

use super::tx::{Raw, Tx, number, signed, text};
use crate::backend::{BackendError, Stored, UNDO_LOG};
use atone_protocol::{BranchId, Xid};
use atone_undo_log::{
    display::{self, Formatted, formatted},
    table::ColumnKind,
};
use tokio_postgres::types::{Kind, Type};

const VALUES_PER_QUERY: usize = 200;

impl Tx {
    pub async fn read_record(&mut self, xid: Xid, branch: BranchId) -> Result<Option<Stored>, BackendError> {
        let query = format!(
            "SELECT status, parts, record FROM {UNDO_LOG} WHERE xid = $1 AND branch_id = $2 ORDER BY part"
        );
        let rows = self.session.query(&query, &[text(&xid.to_string()), number(&signed(branch))]).await?;
        let part = |row: &tokio_postgres::Row| Ok((row.try_get::<_, i16>(1)? as u16, row.try_get(2)?));
        let status = rows.first().map(|row| row.try_get(0)).transpose();
        let Some(status) = self.session.finish(status)? else { return Ok(None) };
        let parts = self.session.finish(rows.iter().map(part).collect())?;
        Ok(Some((status, parts)))
    }

    pub async fn display_values(
        &mut self,
        values: &[(&ColumnKind, &[u8])],
    ) -> Result<Vec<String>, BackendError> {
        let mut words = Vec::with_capacity(values.len());
        let mut pending = Vec::new();
        for (at, (kind, value)) in values.iter().enumerate() {
            words.push(match formatted(kind, value) {
                Formatted::Ready(said) => said,
                Formatted::Printed(name, quoted) => {
                    pending.push((at, Raw(Some(*value)), name, quoted));
                    display::bytes(value)
                }
                Formatted::Computed(_) => display::bytes(value),
            });
        }
        for pending in pending.chunks(VALUES_PER_QUERY) {
            let cast = |(place, (_, _, name, _)): (usize, &(usize, Raw<'_>, String, bool))| {
                format!("(${}::{name})::pg_catalog.text", place + 1)
            };
            let list: Vec<String> = pending.iter().enumerate().map(cast).collect();
            // The cast determines the type.
            let open = || Type::new(String::new(), 0, Kind::Simple, String::new());
            let params: Vec<_> = pending.iter().map(|(_, raw, ..)| (raw as _, open())).collect();
            self.session.run("SAVEPOINT words").await?;
            let printed = self.session.query(&format!("SELECT {}", list.join(", ")), &params).await;
            self.session.run("ROLLBACK TO SAVEPOINT words; RELEASE SAVEPOINT words").await?;
            // The type was dropped, or a value is invalid for it. Show them as bytes.
            let Ok(Some(row)) = printed.map(|rows| rows.into_iter().next()) else { continue };
            for (place, (at, _, _, quoted)) in pending.iter().enumerate() {
                let printed: Option<String> = self.session.finish(row.try_get(place))?;
                let printed = printed.unwrap_or_default();
                words[*at] = if *quoted { display::text(&printed) } else { display::bare(&printed) };
            }
        }
        Ok(words)
    }
}
