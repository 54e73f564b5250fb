//! Adapts a record to a table that was altered after it was written.

use super::{RowEntry, Shape, UndoRecord};
use crate::table::{ColumnKind, Row, Storage, Table};

/// What to do about a recorded column that the table no longer has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dropped {
    /// Fail. It may have been renamed, and still hold the branch's change.
    Refuse,
    /// Leave it out.
    Skip,
}

/// Turns a recorded value into the same value of the column's current type.
#[derive(Clone, Copy)]
enum Conversion {
    None,
    /// MySQL: at least this many fractional digits.
    Fraction(usize),
    /// PostgreSQL: an integer of this many bytes.
    Integer(usize),
    /// PostgreSQL: from real to double precision.
    Double,
}

impl Conversion {
    /// `None` if the current type is not the same or a wider one.
    fn between(then: &ColumnKind, now: &ColumnKind, storage: Storage) -> Option<Self> {
        Some(match (then, now) {
            _ if then.means_the_same_as(now) => match storage {
                Storage::Scaled(_, digits @ 1..) | Storage::Moment(_, digits @ 1..) => {
                    Self::Fraction(digits.into())
                }
                _ => Self::None,
            },
            (ColumnKind::Char(then) | ColumnKind::Text(then), ColumnKind::Text(now))
                if then == now
                    || now == "utf8mb4" && matches!(then.as_str(), "ascii" | "utf8" | "utf8mb3") =>
            {
                Self::None
            }
            (ColumnKind::Postgres(then), ColumnKind::Postgres(now)) => {
                match (then.strip_prefix("pg_catalog.")?, now.strip_prefix("pg_catalog.")?) {
                    ("varchar", "text") => Self::None,
                    ("int2", "int4") => Self::Integer(4),
                    ("int2" | "int4", "int8") => Self::Integer(8),
                    ("float4", "float8") => Self::Double,
                    _ => return None,
                }
            }
            _ => return None,
        })
    }

    fn apply(self, mut value: Vec<u8>) -> Vec<u8> {
        match self {
            Self::None => {}
            Self::Fraction(digits) => {
                let point = value.iter().position(|byte| *byte == b'.').unwrap_or(value.len());
                value.resize(value.len().max(point + 1 + digits), b'0');
                value[point] = b'.';
            }
            Self::Integer(bytes) => {
                let sign = if value.first().is_some_and(|byte| *byte >= 0x80) { 0xff } else { 0 };
                value.splice(..0, std::iter::repeat_n(sign, bytes.saturating_sub(value.len())));
            }
            Self::Double => {
                if let Ok(bytes) = value[..].try_into() {
                    value = f64::from(f32::from_be_bytes(bytes)).to_be_bytes().into();
                }
            }
        }
        value
    }
}

impl UndoRecord {
    /// Converts the rows of its table `at` to the current types. Returns the columns of `now` that those rows have, for
    /// [`Table::project`]. An error describes the difference, and then nothing was changed.
    pub fn adapt(&mut self, at: usize, now: &Table, dropped: Dropped) -> Result<Vec<usize>, String> {
        let shape = &self.tables[at];
        let (mut used, mut conversions) = (Vec::new(), Vec::new());
        for then in &shape.columns {
            let changed = || format!("column {} was changed or dropped", then.name);
            let place = now.columns.iter().position(|column| column.name == then.name);
            used.extend(place);
            conversions.push(match place {
                Some(place) => Some(
                    Conversion::between(&then.kind, &now.columns[place].kind, now.storage(place))
                        .ok_or_else(changed)?,
                ),
                None if dropped == Dropped::Skip && !shape.key.is_empty() => None,
                None => return Err(changed()),
            });
        }
        let key =
            shape.key.iter().map(|column| shape.columns.get(*column as usize).map(|column| &column.name));
        if !key.eq(now.key.parts.iter().map(|part| Some(&now.columns[part.column].name))) {
            return Err("its key was changed".into());
        }
        let of_key: Vec<Conversion> =
            shape.key.iter().filter_map(|column| conversions[*column as usize]).collect();
        let convert = |row: &mut Row| {
            let values = std::mem::take(&mut row.0).into_iter().zip(&conversions);
            row.0 = values
                .filter_map(|(value, how)| how.map(|how| value.map(|value| how.apply(value))))
                .collect();
        };
        let changes =
            self.changes.iter_mut().filter(|change| self.rows[change.row as usize].table as usize == at);
        changes.filter_map(|change| change.before.as_mut()).for_each(convert);
        for row in self.rows.iter_mut().filter(|row| row.table as usize == at) {
            row.after.iter_mut().for_each(convert);
            if of_key.iter().any(|how| matches!(how, Conversion::Integer(_))) {
                widen_key(row, &of_key);
            }
        }
        self.tables[at] = Shape::of(&now.project(&used));
        Ok(used)
    }
}

/// On PostgreSQL, a canonical key has a length and the bytes of each value.
fn widen_key(row: &mut RowEntry, conversions: &[Conversion]) {
    let old = std::mem::take(&mut row.canonical);
    let mut rest = old.as_slice();
    for (value, how) in row.key.iter_mut().zip(conversions) {
        let split = rest
            .split_first_chunk()
            .and_then(|(length, rest)| rest.split_at_checked(u32::from_be_bytes(*length) as usize));
        let Some((part, after)) = split else { return };
        let part = how.apply(part.to_vec());
        row.canonical.extend((part.len() as u32).to_be_bytes().into_iter().chain(part));
        (*value, rest) = (how.apply(std::mem::take(value)), after);
    }
}
