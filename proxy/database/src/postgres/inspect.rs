//! Reads and formats a branch for an operator, on PostgreSQL.
//!
//! Row images have their values in PostgreSQL's binary format. The proxy formats some types itself. It sends a value of another
//! type to the server as a parameter, and reads it back as text.

use super::{
    parameter_types::FIRST_USER_OID,
    raw_values::{Raw, type_numbered},
    tx::{Tx, number, signed, text},
};
use crate::{BackendError, Stored, own_tables::UNDO_LOG};
use atone_protocol::{BranchId, Xid};
use atone_sql::table::ColumnKind;
use atone_undo_log::images::display::{self, Formatted, formatted};
use tokio_postgres::types::Type;

const VALUES_PER_QUERY: usize = 200;

impl Tx {
    /// Reads the undo record of a branch: its status, and its parts, each with the expected number of parts. `None` if the branch
    /// has no row in the undo log.
    pub(crate) async fn read_record(
        &mut self,
        xid: Xid,
        branch: BranchId,
    ) -> Result<Option<Stored>, BackendError> {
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

    /// Formats image values as text for an operator. The server prints those that the proxy cannot format itself.
    pub(crate) async fn display_values(
        &mut self,
        values: &[(&ColumnKind, &[u8])],
    ) -> Result<Vec<String>, BackendError> {
        // `words` gets a text for each value, at first its bytes if the server must print it. Such a value is also `pending`,
        // with its index, its bytes, the name of its type, and whether to quote the result.
        let mut words = Vec::with_capacity(values.len());
        let mut pending = Vec::new();
        for (at, (kind, value)) in values.iter().enumerate() {
            words.push(match formatted(kind, value) {
                Formatted::Ready(said) => said,
                Formatted::Printed(name, quoted) => {
                    pending.push((at, Raw(Some(*value)), name, quoted));
                    display::bytes(value)
                }
                // Only MySQL's types give this.
                Formatted::Computed(_) => display::bytes(value),
            });
        }

        // Send the pending values in their types. One whose type is gone, or would run code, stays shown as bytes.
        let names: Vec<&str> = pending.iter().map(|(_, _, name, _)| name.as_str()).collect();
        let types = self.types_to_print(&names).await?;
        let pending = pending.into_iter().zip(types);
        let pending: Vec<_> =
            pending.filter_map(|((at, raw, _, quoted), kind)| Some((at, raw, kind?, quoted))).collect();
        for pending in pending.chunks(VALUES_PER_QUERY) {
            // A user-defined type, whose OID is at least `FIRST_USER_OID`, may have a cast to text that runs code. `format` uses
            // the output function instead. Here `kind` is the type's OID.
            let print = |(place, (_, _, kind, _)): (usize, &(usize, Raw<'_>, u32, bool))| match *kind
                < FIRST_USER_OID
            {
                true => format!("${}::pg_catalog.text", place + 1),
                false => format!("pg_catalog.format('%s', ${})", place + 1),
            };
            let list: Vec<String> = pending.iter().enumerate().map(print).collect();
            let params: Vec<_> =
                pending.iter().map(|(_, raw, kind, _)| (raw as _, type_numbered(*kind))).collect();

            // The savepoint keeps an error from aborting the transaction.
            self.session.run("SAVEPOINT words").await?;
            let printed = self.session.query(&format!("SELECT {}", list.join(", ")), &params).await;
            self.session.run("ROLLBACK TO SAVEPOINT words; RELEASE SAVEPOINT words").await?;
            // If a value is invalid for its type, all values of this chunk stay shown as bytes.
            let Ok(Some(row)) = printed.map(|rows| rows.into_iter().next()) else { continue };
            for (place, (at, _, _, quoted)) in pending.iter().enumerate() {
                let printed: Option<String> = self.session.finish(row.try_get(place))?;
                let printed = printed.unwrap_or_default();
                words[*at] = if *quoted { display::text(&printed) } else { display::bare(&printed) };
            }
        }
        Ok(words)
    }

    /// For each type name, the type as which its values are sent. The server would run a user's function in a domain's CHECK
    /// as the service account, so such a domain is sent as its base type. `None` if the type is gone, or if there is no way to
    /// send it without running such code.
    async fn types_to_print(&mut self, names: &[&str]) -> Result<Vec<Option<u32>>, BackendError> {
        let query = "SELECT coalesce(to_regtype(name)::oid, 0) FROM unnest($1) WITH ORDINALITY AS t(name, at) ORDER BY at";
        let rows = self.session.query(query, &[(&names, Type::TEXT_ARRAY)]).await?;
        let oids: Vec<u32> = self.session.finish(rows.iter().map(|row| row.try_get(0)).collect())?;
        let types = self.session.parameter_types(&oids).await?.into_iter();
        Ok(types.map(|kind| Some(kind.ok()?.sent_as).filter(|oid| *oid != 0)).collect())
    }
}
