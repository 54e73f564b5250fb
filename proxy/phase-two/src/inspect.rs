//! Inspection of a branch for an operator: each row's before image, after image and current value, as text.
//! It locks no rows.
//!
//! A row is *dirty* if another session has changed it outside the global transaction, so that it blocks the undo. A *resolution* is an
//! operator's way to finish such a branch.
//!
//! A `Signer` names the branch, and checks the signature of its undo record.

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
    becomes: Becomes<'r>,
}

/// What a resolution makes of a row.
#[derive(Clone, Copy)]
enum Becomes<'r> {
    /// No resolution is shown.
    NotShown,
    /// It leaves no row.
    Absent,
    Row(&'r Row),
}

/// How a row as it is now compares with the branch's images of it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RowState {
    /// It is as the branch has left it.
    AsLeft,
    /// It is as before the branch.
    AsBefore,
    /// It cannot be compared.
    Unknown,
    /// A dirty write has changed it.
    Changed,
    /// A dirty write has deleted it.
    Deleted,
    /// A dirty write has inserted it again.
    Inserted,
}

impl RowState {
    /// The state by the same comparison as in the dirty-write check.
    fn of(images: &Images<'_>) -> Self {
        match (images.after, images.current) {
            (after, current) if after == current => Self::AsLeft,
            (_, current) if current == images.before => Self::AsBefore,
            (Some(_), Some(_)) => Self::Changed,
            (Some(_), None) => Self::Deleted,
            (None, _) => Self::Inserted,
        }
    }

    /// The name that operators see.
    fn name(self) -> &'static str {
        match self {
            Self::AsLeft => "as_left",
            Self::AsBefore => "as_before",
            Self::Unknown => "unknown",
            Self::Changed => "changed",
            Self::Deleted => "deleted",
            Self::Inserted => "inserted",
        }
    }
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
                Ok(entry) => rows_of(tx, &record, at, &entry, &mut current).await?.map(|()| entry),
                Err(why) => Err(why),
            };
            match read {
                Ok(entry) => entries.push(Some(entry)),
                Err(why) => {
                    entries.push(None);
                    troubles.push(why);
                }
            }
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

        // Count the rows in each state, where `in_the_way` counts the dirty ones. Dirty and unknown rows are shown first.
        let mut selected = Vec::new();
        let mut clean = Vec::new();
        for (at, (row_entry, before)) in record.rows.iter().zip(record.first_images()).enumerate() {
            let is_known = entries[row_entry.table as usize].is_some();
            let images = Images {
                before,
                after: row_entry.after.as_ref(),
                current: current[at].as_ref(),
                becomes: match becomes {
                    Some(rows) if is_known => rows[at].as_ref().map_or(Becomes::Absent, Becomes::Row),
                    Some(_) | None => Becomes::NotShown,
                },
            };
            let state = match RowState::of(&images) {
                _ if !is_known => RowState::Unknown,
                // In a table without a key, a row that the branch has added and that is gone again blocks the undo. Another
                // session may have changed its values, which cannot be told from a deletion, so the row may still be there.
                RowState::AsBefore if row_entry.key.is_empty() => RowState::Deleted,
                state => state,
            };
            match state {
                RowState::AsLeft => inspection.as_left += 1,
                RowState::AsBefore => inspection.as_before += 1,
                RowState::Unknown => inspection.unknown += 1,
                RowState::Changed | RowState::Deleted | RowState::Inserted => inspection.in_the_way += 1,
            }
            if matches!(state, RowState::AsLeft | RowState::AsBefore) {
                clean.push((at, images, state));
            } else {
                selected.push((at, images, state));
            }
        }
        if selection.has_clean_rows {
            selected.append(&mut clean);
        }

        // Format as many as fit.
        let mut bytes = 0;
        for (at, images, state) in selected.iter().take(selection.max_rows.min(MAX_ROWS)) {
            if bytes > MAX_BYTES {
                break;
            }
            let row = inspected_row(tx, record, *at, images, *state).await?;
            bytes += size(&row);
            inspection.rows.push(row);
        }
        inspection.more = (selected.len() - inspection.rows.len()) as u64;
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

/// Formats the images of the record's row `at`, column by column.
async fn inspected_row(
    tx: &mut Tx,
    record: &UndoRecord,
    at: usize,
    images: &Images<'_>,
    state: RowState,
) -> Result<InspectedRow, BackendError> {
    let row_entry = &record.rows[at];
    let shape = &record.tables[row_entry.table as usize];

    // Convert all values to text in one call, and then hand the texts out in the same order.
    let resolved = match images.becomes {
        Becomes::Row(row) => Some(row),
        Becomes::NotShown | Becomes::Absent => None,
    };
    let all_images = [images.before, images.after, images.current, resolved];
    let mut values: Vec<(&ColumnKind, &[u8])> = Vec::new();
    for (at, column) in shape.columns.iter().enumerate() {
        values.extend(all_images.iter().filter_map(|image| Some((&column.kind, image_value(*image, at)?))));
    }
    let mut texts = tx.display_values(&values).await?.into_iter();
    let mut columns = Vec::with_capacity(shape.columns.len());
    for (at, column) in shape.columns.iter().enumerate() {
        let mut next_text = |image| image_value(image, at).and_then(|_| texts.next());
        let [before, after, current, becomes] = all_images.map(&mut next_text);

        // A column differs if its value is not as the branch has left it. For a row that the branch has deleted, the
        // before image counts.
        let expected = images.after.or(images.before);
        let differs = state != RowState::Unknown
            && images.current.is_some()
            && expected.is_some()
            && image_value(images.current, at) != image_value(expected, at);
        columns.push(InspectedColumn { name: column.name.clone(), before, after, current, becomes, differs });
    }
    Ok(InspectedRow {
        table: format!("{}.{}", shape.schema, shape.name),
        key: row_entry.shown.to_string(),
        state: state.name().to_owned(),
        before: images.before.is_some(),
        after: images.after.is_some(),
        current: images.current.is_some(),
        becomes: match images.becomes {
            Becomes::NotShown => None,
            Becomes::Absent => Some(false),
            Becomes::Row(_) => Some(true),
        },
        columns,
    })
}

/// A column's value in an image. None for NULL or a missing row.
fn image_value(image: Option<&Row>, at: usize) -> Option<&[u8]> {
    image.and_then(|row| row.0.get(at)).and_then(Option::as_deref)
}

/// The approximate size of a row, in bytes.
fn size(row: &InspectedRow) -> usize {
    let length = |text: &Option<String>| text.as_ref().map_or(0, String::len);
    let column = |c: &InspectedColumn| {
        size_of::<InspectedColumn>()
            + c.name.len()
            + length(&c.before)
            + length(&c.after)
            + length(&c.current)
            + length(&c.becomes)
    };
    row.table.len() + row.key.len() + row.columns.iter().map(column).sum::<usize>()
}
