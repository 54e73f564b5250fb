//! Inspection of a branch for an operator: each row's before image, after image and current value, as text.
//! It locks no rows.

use super::{restore::adapt_table, rows::rows_of};
use atone_protocol::{InspectedColumn, InspectedRow, Inspection};
use atone_proxy_database::Signer;
use atone_proxy_database::{Backend, BackendError, Tx};
use atone_sql::table::{ColumnKind, Row};
use atone_undo_log::record::{DeclaredColumns, Dropped, UndoRecord};
use std::{mem::size_of, sync::Arc};

const MAX_ROWS: u32 = 1_000;
/// Keeps the reply well below the frame size limit of the coordinator.
const MAX_BYTES: usize = 1 << 20;

/// A row's three images.
struct Images<'r> {
    before: Option<&'r Row>,
    after: Option<&'r Row>,
    current: Option<&'r Row>,
}

/// Inspects the branch, and returns the primary's identity.
pub(crate) async fn inspect(
    backend: &Backend,
    signer: Signer<'_>,
    (rows, all): (u32, bool),
) -> Result<(Inspection, Arc<str>), BackendError> {
    let mut tx = backend.begin_reading().await?;
    let primary = tx.primary().clone();
    let inspection = inspect_in(backend, &mut tx, signer, rows.min(MAX_ROWS) as usize, all).await?;
    tx.rollback().await?;
    Ok((inspection, primary))
}

async fn inspect_in(
    backend: &Backend,
    tx: &mut Tx,
    signer: Signer<'_>,
    rows: usize,
    all: bool,
) -> Result<Inspection, BackendError> {
    let Some((status, parts)) = tx.read_record(signer.xid, signer.branch).await? else {
        return Ok(Inspection { record: "none".into(), ..Inspection::default() });
    };
    let mut inspection = Inspection { record: status.to_lowercase(), ..Inspection::default() };
    if status != "NORMAL" {
        return Ok(inspection);
    }
    let mut record = match signer.decode(parts) {
        Ok(record) => record,
        Err(why) => return Ok(Inspection { trouble: why, ..inspection }),
    };
    let mut current = vec![None; record.rows.len()];
    let mut known = Vec::with_capacity(record.tables.len());
    let mut declared = vec![DeclaredColumns::default(); record.tables.len()];
    for (at, declared) in declared.iter_mut().enumerate() {
        let read = match adapt_table(tx, &mut record, at, Dropped::Refuse).await? {
            Ok(entry) => {
                *declared = backend.counters().for_undo(&entry);
                rows_of(tx, &record, (at, &entry), &mut current).await?
            }
            Err(why) => Err(why),
        };
        known.push(read.is_ok());
        if let Err(why) = read {
            let and = if inspection.trouble.is_empty() { "" } else { "; " };
            inspection.trouble += &format!("{and}{why}");
        }
    }
    if let Err(why) = record.rebase(&current, |at| declared[at].clone()) {
        inspection.trouble = why;
    }
    add_rows(tx, &record, &current, &known, &mut inspection, (rows, all)).await?;
    Ok(inspection)
}

/// Counts all rows and adds the requested ones, conflicting rows first.
async fn add_rows(
    tx: &mut Tx,
    record: &UndoRecord,
    current: &[Option<Row>],
    known: &[bool],
    inspection: &mut Inspection,
    (max_rows, all): (usize, bool),
) -> Result<(), BackendError> {
    let (mut asked, mut others) = (Vec::new(), Vec::new());
    for (at, (row_entry, before)) in record.rows.iter().zip(record.first_images()).enumerate() {
        let images = Images { before, after: row_entry.after.as_ref(), current: current[at].as_ref() };
        let state = match state(&images) {
            _ if !known[row_entry.table as usize] => "unknown",
            // Without a key, a missing copy blocks the undo.
            "as_before" if row_entry.key.is_empty() => "deleted",
            state => state,
        };
        let fine = match state {
            "as_left" => &mut inspection.as_left,
            "as_before" => &mut inspection.as_before,
            "unknown" => &mut inspection.unknown,
            _ => &mut inspection.in_the_way,
        };
        *fine += 1;
        match state {
            "as_left" | "as_before" => others.push((at, images, state)),
            _ => asked.push((at, images, state)),
        }
    }
    if all {
        asked.append(&mut others);
    }
    let mut bytes = 0;
    for (at, images, state) in &asked {
        if inspection.rows.len() == max_rows || bytes > MAX_BYTES {
            break;
        }
        let row = inspected_row(tx, record, *at, images, state).await?;
        bytes += size(&row);
        inspection.rows.push(row);
    }
    inspection.more = (asked.len() - inspection.rows.len()) as u64;
    Ok(())
}

/// The same comparison as in the dirty-write check.
fn state(images: &Images<'_>) -> &'static str {
    match (images.after, images.current) {
        (after, current) if after == current => "as_left",
        (_, current) if current == images.before => "as_before",
        (Some(_), Some(_)) => "changed",
        (Some(_), None) => "deleted",
        (None, _) => "inserted",
    }
}

async fn inspected_row(
    tx: &mut Tx,
    record: &UndoRecord,
    at: usize,
    images: &Images<'_>,
    state: &str,
) -> Result<InspectedRow, BackendError> {
    let row_entry = &record.rows[at];
    let shape = &record.tables[row_entry.table as usize];
    let all = [images.before, images.after, images.current];
    let mut asked: Vec<(&ColumnKind, &[u8])> = Vec::new();
    for (at, column) in shape.columns.iter().enumerate() {
        asked.extend(all.iter().filter_map(|image| Some((&column.kind, image_value(*image, at)?))));
    }
    let mut words = tx.display_values(&asked).await?.into_iter();
    let mut columns = Vec::with_capacity(shape.columns.len());
    for (at, column) in shape.columns.iter().enumerate() {
        let mut word = |image| image_value(image, at).and_then(|_| words.next());
        let [before, after, current] = all.map(&mut word);
        let against = images.after.or(images.before);
        let differs = state != "unknown"
            && images.current.is_some()
            && against.is_some()
            && image_value(images.current, at) != image_value(against, at);
        columns.push(InspectedColumn { name: column.name.clone(), before, after, current, differs });
    }
    Ok(InspectedRow {
        table: format!("{}.{}", shape.schema, shape.name),
        key: row_entry.shown.to_string(),
        state: state.to_owned(),
        before: images.before.is_some(),
        after: images.after.is_some(),
        current: images.current.is_some(),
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
        size_of::<InspectedColumn>() + c.name.len() + word(&c.before) + word(&c.after) + word(&c.current)
    };
    row.table.len() + row.key.len() + row.columns.iter().map(column).sum::<usize>()
}
