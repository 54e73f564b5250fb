//! Inspection of a branch for an operator: each row's before image, after image and current value, as text.
//! It locks no rows.
//!
//! A row is *dirty* if another session has changed it outside the global transaction, so that it blocks the undo. A *resolution* is an
//! operator's way to finish such a branch.
//!
//! A row's state is `as_left` by the branch, `as_before` the branch, or `unknown` if it cannot be compared. A dirty row is
//! `changed`, `deleted` or `inserted`. A `Signer` names the branch, and checks the signature of its undo record.

use super::{
    remedy,
    rows::{adapt_table, rows_of},
};
use atone_protocol::{InspectedColumn, InspectedRow, Inspection};
use atone_proxy_database::{Backend, BackendError, Entry, Signer, Tx};
use atone_sql::table::{ColumnKind, Row};
use atone_undo_log::record::{Dropped, UndoRecord};
use std::{mem::size_of, sync::Arc};

const MAX_ROWS: usize = 1_000;
/// Keeps the reply well below the frame size limit of the coordinator.
pub(crate) const MAX_BYTES: usize = 1 << 20;

/// A row's three images.
struct Images<'r> {
    before: Option<&'r Row>,
    after: Option<&'r Row>,
    current: Option<&'r Row>,
    /// The row after a resolution. `None`: no resolution is shown. `Some(None)`: it leaves no row.
    becomes: Option<Option<&'r Row>>,
}

/// Which rows are shown. The dirty ones come first.
#[derive(Clone, Copy)]
pub(crate) struct Selection {
    pub max_rows: usize,
    /// Also those that are not dirty.
    pub has_clean_rows: bool,
}

impl Selection {
    pub(crate) const ALL: Self = Self { max_rows: MAX_ROWS, has_clean_rows: true };
}

/// A branch's record, and its rows as they are now.
pub(crate) struct Found {
    pub record: UndoRecord,
    /// Each of the record's rows as it is now. `None` if it does not exist, or could not be read.
    pub current: Vec<Option<Row>>,
    /// The catalog entries of the record's tables. `None` if the rows of one cannot be compared.
    pub entries: Vec<Option<Arc<Entry>>>,
    /// Why some rows cannot be compared. It is empty if all can.
    pub trouble: String,
}

/// Inspects the branch. Also returns the identity of the server that was read.
pub(crate) async fn inspect(
    backend: &Backend,
    signer: Signer<'_>,
    selection: Selection,
) -> Result<(Inspection, Arc<str>), BackendError> {
    let mut tx = backend.begin_reading().await?;
    let primary = tx.primary().clone();
    let inspection = match Found::read(&mut tx, signer, Dropped::Refuse).await? {
        Ok(mut found) => {
            found.rebase(backend);
            found.shown(&mut tx, None, selection).await?
        }
        Err(without_rows) => without_rows,
    };
    tx.rollback().await?;
    Ok((inspection, primary))
}

impl Found {
    /// Reads a branch's record and its current rows. `dropped` says whether a column that the table no longer has is left out, or
    /// makes the table's rows `unknown`.
    ///
    /// The inner error is the inspection of a branch without rows to show. Its record is then missing or unreadable, or has
    /// another status than `NORMAL`: it is a guard row, or has been undone.
    pub(crate) async fn read(
        tx: &mut Tx,
        signer: Signer<'_>,
        dropped: Dropped,
    ) -> Result<Result<Self, Inspection>, BackendError> {
        let Some((status, parts)) = tx.read_record(signer.xid, signer.branch).await? else {
            return Ok(Err(Inspection { record: "none".into(), ..Inspection::default() }));
        };
        let without_rows = Inspection { record: status.to_lowercase(), ..Inspection::default() };
        if status != "NORMAL" {
            return Ok(Err(without_rows));
        }
        let mut record = match signer.decode(parts) {
            Ok(record) => record,
            Err(why) => return Ok(Err(Inspection { trouble: why, ..without_rows })),
        };

        let mut current = vec![None; record.rows.len()];
        let mut entries = Vec::new();
        let mut troubles = Vec::new();

        // `adapt_table` converts the record's rows to the table's present definition, and `rows_of` reads them into `current`.
        // Their inner errors say why the table's rows cannot be compared.
        for at in 0..record.tables.len() {
            let read = match adapt_table(tx, &mut record, at, dropped).await? {
                Ok(entry) => rows_of(tx, &record, (at, &entry), &mut current).await?.map(|()| entry),
                Err(why) => Err(why),
            };
            entries.push(read.map_err(|why| troubles.push(why)).ok());
        }
        Ok(Ok(Self { record, current, entries, trouble: troubles.join("; ") }))
    }

    /// A hash of the rows as they are now, by which a resolution notices a change since its preview. See [`remedy::digest`].
    pub(crate) fn digest(&self, backend: &Backend) -> String {
        remedy::digest(backend, &self.record, &self.entries, &self.current)
    }

    /// Rewrites the images to include what other transactions have added to the same counters, which is no dirty write. If the
    /// branch took a counter from 50 to 49 and it is 45 now, the images become 46 and 45.
    pub(crate) fn rebase(&mut self, backend: &Backend) {
        let declared = |at: usize| self.entries[at].as_ref().map(|entry| backend.counters().for_undo(entry));
        if let Err(why) = self.record.rebase(&self.current, |at| declared(at).unwrap_or_default()) {
            self.trouble = why;
        }
    }

    /// Counts all rows, and formats the selected ones. `becomes` has the rows that a resolution leaves.
    pub(crate) async fn shown(
        &self,
        tx: &mut Tx,
        becomes: Option<&[Option<Row>]>,
        selection: Selection,
    ) -> Result<Inspection, BackendError> {
        let Self { record, current, entries, trouble } = self;
        let mut inspection =
            Inspection { record: "normal".into(), trouble: trouble.clone(), ..Inspection::default() };

        // Count the rows in each state, where `in_the_way` counts the dirty ones. `asked` collects the rows to show. It gets the
        // dirty and unknown ones, so that they come first.
        let (mut asked, mut others) = (Vec::new(), Vec::new());
        for (at, (row_entry, before)) in record.rows.iter().zip(record.first_images()).enumerate() {
            let is_known = entries[row_entry.table as usize].is_some();
            let images = Images {
                before,
                after: row_entry.after.as_ref(),
                current: current[at].as_ref(),
                becomes: becomes.filter(|_| is_known).map(|rows| rows[at].as_ref()),
            };
            let state = match state(&images) {
                _ if !is_known => "unknown",
                // In a table without a key, a row that the branch has added and that is gone again blocks the undo.
                "as_before" if row_entry.key.is_empty() => "deleted",
                state => state,
            };
            let count = match state {
                "as_left" => &mut inspection.as_left,
                "as_before" => &mut inspection.as_before,
                "unknown" => &mut inspection.unknown,
                _ => &mut inspection.in_the_way,
            };
            *count += 1;
            match state {
                "as_left" | "as_before" => others.push((at, images, state)),
                _ => asked.push((at, images, state)),
            }
        }
        if selection.has_clean_rows {
            asked.append(&mut others);
        }

        // Format as many as fit.
        let mut bytes = 0;
        for (at, images, state) in asked.iter().take(selection.max_rows.min(MAX_ROWS)) {
            if bytes > MAX_BYTES {
                break;
            }
            let row = inspected_row(tx, record, *at, images, state).await?;
            bytes += size(&row);
            inspection.rows.push(row);
        }
        inspection.more = (asked.len() - inspection.rows.len()) as u64;
        Ok(inspection)
    }
}

/// Leaves out the rows that come after this many bytes. `more` counts the rows that are not shown. Callers use this to fit
/// several inspections into one reply.
pub(crate) fn cut(inspection: &mut Inspection, max_bytes: usize) {
    let mut bytes = 0;
    let fits = |row: &&InspectedRow| {
        let has_room = bytes <= max_bytes;
        bytes += size(row);
        has_room
    };
    let kept = inspection.rows.iter().take_while(fits).count();
    inspection.more += (inspection.rows.len() - kept) as u64;
    inspection.rows.truncate(kept);
}

/// A row's state, by the same comparison as in the dirty-write check. `as_left` means as the branch has left it.
fn state(images: &Images<'_>) -> &'static str {
    match (images.after, images.current) {
        (after, current) if after == current => "as_left",
        (_, current) if current == images.before => "as_before",
        (Some(_), Some(_)) => "changed",
        (Some(_), None) => "deleted",
        (None, _) => "inserted",
    }
}

/// Formats the images of the record's row `at`, column by column.
async fn inspected_row(
    tx: &mut Tx,
    record: &UndoRecord,
    at: usize,
    images: &Images<'_>,
    state: &str,
) -> Result<InspectedRow, BackendError> {
    let row_entry = &record.rows[at];
    let shape = &record.tables[row_entry.table as usize];

    // Convert all values to text in one call, and then hand the texts out in the same order.
    let all = [images.before, images.after, images.current, images.becomes.flatten()];
    let mut asked: Vec<(&ColumnKind, &[u8])> = Vec::new();
    for (at, column) in shape.columns.iter().enumerate() {
        asked.extend(all.iter().filter_map(|image| Some((&column.kind, image_value(*image, at)?))));
    }
    let mut words = tx.display_values(&asked).await?.into_iter();
    let mut columns = Vec::with_capacity(shape.columns.len());
    for (at, column) in shape.columns.iter().enumerate() {
        let mut word = |image| image_value(image, at).and_then(|_| words.next());
        let [before, after, current, becomes] = all.map(&mut word);

        // A column differs if its value is not as the branch has left it. For a row that the branch has deleted, the
        // before image counts.
        let against = images.after.or(images.before);
        let differs = state != "unknown"
            && images.current.is_some()
            && against.is_some()
            && image_value(images.current, at) != image_value(against, at);
        columns.push(InspectedColumn { name: column.name.clone(), before, after, current, becomes, differs });
    }
    Ok(InspectedRow {
        table: format!("{}.{}", shape.schema, shape.name),
        key: row_entry.shown.to_string(),
        state: state.to_owned(),
        before: images.before.is_some(),
        after: images.after.is_some(),
        current: images.current.is_some(),
        becomes: images.becomes.map(|row| row.is_some()),
        columns,
    })
}

/// A column's value in an image. None for NULL or a missing row.
fn image_value(image: Option<&Row>, at: usize) -> Option<&[u8]> {
    image.and_then(|row| row.0.get(at)).and_then(Option::as_deref)
}

/// The approximate size of a row, in bytes.
fn size(row: &InspectedRow) -> usize {
    let word = |word: &Option<String>| word.as_ref().map_or(0, String::len);
    let column = |c: &InspectedColumn| {
        size_of::<InspectedColumn>()
            + c.name.len()
            + word(&c.before)
            + word(&c.after)
            + word(&c.current)
            + word(&c.becomes)
    };
    row.table.len() + row.key.len() + row.columns.iter().map(column).sum::<usize>()
}
