//! A table's layout: from a row in binary form to an image with its lock keys.
//!
//! The binary form is that of `record_send` (`super::binary`). A lock key has a key's *canonical* bytes, which are equal exactly
//! when the server considers two values equal. A *derived* key is one on generated columns or expressions. To *fold* a `citext`
//! value is to have the server put it in lower case.
//!
//! A row has several lock keys: its row key, its other unique keys, the keys that foreign keys reference, its own foreign keys,
//! and its derived keys. `Captured` is an image with all of them. `Form` says how the values of a type compare. With `Plain`, and
//! with `Sent` for the extensions hstore and ltree, equal values have equal bytes already. `Folds` holds what only the server can
//! compute: folded values, and the values of index expressions. `KeyParts` lists only the columns and expressions of the keys,
//! for a statement that returns no whole rows.

use super::{
    binary::{Nesting, for_each_value, record, shown},
    comparison::Form,
    folds::{Folds, Others},
    index_values::{IndexValues, KeyParts},
};
use crate::images::Compared;
use atone_sql::postgres::quote;
use atone_sql::table::{
    Canonical, Captured, ColumnKind, Datum, Derived, GivenKeys, Key, KeyBytes, References, Row, Table,
};
use std::{borrow::Cow, collections::BTreeSet};

/// A column of a row in binary form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Field {
    /// Its `attnum`, by which the description of a result names it.
    pub number: i16,
    /// Its type's OID.
    pub kind: u32,
    /// Its index in [`Table::columns`]. None for a generated column.
    pub column: Option<usize>,
    /// The name of a generated column.
    pub generated: Option<String>,
    /// Where its values contain arrays, which `image_of` must find.
    pub nesting: Nesting,
}

impl Field {
    /// What an image has for this value: its bytes, with the has-nulls flag of each array normalized. An undo would not restore
    /// that flag.
    #[inline(always)]
    fn image_of(&self, value: &[u8]) -> Datum {
        if self.nesting == Nesting::None {
            return value.into();
        }
        let mut image = value.to_vec();
        // A malformed value is kept as it came. The undo compares its result with it.
        let _ = self.nesting.normalize(&mut image);
        image.into()
    }
}

/// The binary row format of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// The table's OID.
    pub oid: u32,
    /// The columns of a row in binary form.
    pub fields: Vec<Field>,
    /// How values of each of [`Table::columns`] compare.
    pub forms: Vec<Form>,
    /// For each of `Table::columns`, whether it is nullable.
    pub nullable: Vec<bool>,
    /// The names of the NULLS NOT DISTINCT keys.
    pub nulls_equal: Vec<String>,
    /// The names of the DEFERRABLE keys.
    pub deferrable: Vec<String>,
    /// The table has a CHECK, NOT NULL or domain constraint that old rows may violate.
    pub unvalidated: bool,
    /// The table is partitioned: its rows are in other tables.
    pub partitioned: bool,
    /// Its name in lock keys: that of the partition root.
    pub locked_as: String,
}

/// The most characters in the display form of a lock key that is made from a whole row.
const MAX_SHOWN_CHARS: usize = 200;

impl Layout {
    /// The OID of a stored column's type, or 0 if the layout has no such column. A *stored* column is one that images have, so it
    /// is not generated.
    pub fn type_of(&self, column: usize) -> u32 {
        self.fields.iter().find(|field| field.column == Some(column)).map_or(0, |field| field.kind)
    }

    /// The layout for a table that [`Table::project`] has reduced to the columns `used`. It still reads whole binary rows, and
    /// keeps only those columns.
    pub fn project(&self, used: &[usize]) -> Self {
        let field = |field: &Field| Field {
            column: used.iter().position(|at| Some(*at) == field.column),
            ..field.clone()
        };
        Self {
            fields: self.fields.iter().map(field).collect(),
            forms: used.iter().map(|at| self.forms[*at].clone()).collect(),
            nullable: used.iter().map(|at| self.nullable[*at]).collect(),
            ..self.clone()
        }
    }

    /// Whether a row in binary form has the number and types of this layout's columns.
    pub fn fits(&self, bytes: &[u8]) -> bool {
        let mut fields = self.fields.iter();
        let has_types = for_each_value(bytes, |(kind, _)| (fields.next()?.kind == kind).then_some(()));
        has_types.is_some() && fields.next().is_none()
    }

    /// The indexes of the key columns that only the server can fold.
    fn folded_key_columns(&self, table: &Table) -> Vec<usize> {
        let folded = |column: &usize| self.forms.get(*column) == Some(&Form::Folded);
        self.key_columns(table).into_iter().filter(folded).collect()
    }

    /// The values that the server must fold before the row is decoded. They are picked by their type, so that this works for a
    /// whole row and for a record of key parts.
    pub fn to_fold<'r>(&self, table: &Table, bytes: &'r [u8]) -> Vec<&'r [u8]> {
        if !self.forms.iter().any(|form| matches!(form, Form::Folded)) {
            return Vec::new();
        }
        let columns = self.folded_key_columns(table);
        let is_folded_type = |kind: u32| {
            let mut fields = self.fields.iter();
            fields.any(|field| field.kind == kind && field.column.is_some_and(|c| columns.contains(&c)))
        };
        let values = record(bytes).unwrap_or_default().into_iter();
        values.filter_map(|(kind, value)| value.filter(|_| is_folded_type(kind))).collect()
    }

    /// The stored columns of a binary row, without its keys. None if it is not a row of this table.
    pub fn stored_columns(&self, table: &Table, bytes: &[u8]) -> Option<Row> {
        let values = record(bytes)?;
        if !self.fits(bytes) {
            return None;
        }
        let mut row = Row::of_nulls(table);
        for (field, (_, value)) in self.fields.iter().zip(values) {
            if let Some(column) = field.column {
                row.0[column] = value.map(|value| field.image_of(value));
            }
        }
        Some(row)
    }

    /// Decodes a binary row into an image. None if it is not a row of this table.
    pub fn decode(&self, table: &Table, bytes: &[u8], folds: &Folds) -> Option<Captured> {
        let mut row = Row::of_nulls(table).0;
        let mut others = folds.of_row(bytes);
        let mut fields = self.fields.iter();
        for_each_value(bytes, |(kind, value)| {
            let field = fields.next().filter(|field| field.kind == kind)?;
            if let Some(column) = field.column {
                row[column] = value.map(|value| field.image_of(value));
            }
            if let Some(name) = &field.generated {
                others.insert(name, (kind, value));
            }
            Some(())
        })?;
        if fields.next().is_some() {
            return None;
        }
        self.captured(table, Row(row), &others, folds)
    }

    /// Adds all lock keys to an image. `others` are the row's generated columns and index expressions.
    fn captured(&self, table: &Table, row: Row, others: &Others<'_>, folds: &Folds) -> Option<Captured> {
        // A key with a NULL needs no lock, unless it is NULLS NOT DISTINCT. Any other key that cannot be computed is an error, or
        // its lock would be missed.
        let needs_lock = |key: &Key| {
            key.parts.iter().all(|part| row.0[part.column].is_some()) || self.nulls_equal.contains(&key.name)
        };
        let values_to_lock = |keys: &[Key], usage: Compared| {
            let keys = keys.iter().filter(|key| needs_lock(key));
            keys.map(|key| self.canonical(table, key, &row, folds, usage)).collect::<Option<Vec<_>>>()
        };

        let mut parents = Vec::new();
        for parent in table.parents.iter().filter(|parent| needs_lock(&parent.key)) {
            let value = self.canonical(table, &parent.key, &row, folds, Compared::AcrossForeignKey)?;
            parents.push((parent.table.clone(), value));
        }
        let referenced = values_to_lock(&table.referenced, Compared::AcrossForeignKey)?;
        let key = if table.is_keyless() {
            whole_row(table, &row)
        } else {
            self.canonical(table, &table.key, &row, folds, Compared::WithinTable)?
        };
        let uniques = values_to_lock(&table.uniques, Compared::WithinTable)?;
        let mut row = Captured { key, uniques, references: References { referenced, parents }, row };

        // `give` files each derived value as a unique key, a referenced value or a foreign key, whichever its index stands for.
        for index in &table.derived {
            let value = self.derived(table, index, &row.row, others, folds);
            index.give(&mut row, value);
        }
        Some(row)
    }

    /// The value of a derived key. `None` if the row is not in the index. An expression whose value is unknown is left out of the
    /// key, so one lock covers all its values. If a partial index's predicate is unknown, the row counts as indexed.
    fn derived(
        &self,
        table: &Table,
        index: &Derived,
        row: &Row,
        others: &Others<'_>,
        folds: &Folds,
    ) -> Option<Canonical> {
        // The predicate's value is NULL for a row that is outside the partial index.
        if let Some((_, None)) = index.condition.as_ref().and_then(|name| others.get(name.as_str())) {
            return None;
        }
        let mut parts = Parts::new();
        for part in &index.parts {
            // A part is a stored column, or else a generated column or an expression, whose value is in `others`.
            let stored = table.columns.iter().position(|column| column.name == part.value);
            let (value, form) = match stored {
                Some(column) => (row.0[column].as_deref(), self.forms.get(column)?.clone()),
                None => {
                    // `true` makes `of_base` assume that equal values have equal bytes, unless the type has a form of its own.
                    let Some(&(kind, value)) = others.get(part.value.as_str()) else { continue };
                    (value, Form::of_base(kind, true)?)
                }
            };
            match (value, &part.kind) {
                // Under NULLS NOT DISTINCT, NULL is a value like any other. Otherwise a key with a NULL has no value.
                (None, _) if self.nulls_equal.contains(&index.name) => parts.null(),
                // The key is one side of a foreign key, so it needs the encoding that both sides share.
                (Some(value), Some(ColumnKind::Postgres(kind))) if index.links() => {
                    parts.value(&compared_across_foreign_key(kind, value)?, kind, value);
                }
                (Some(value), Some(ColumnKind::Postgres(kind))) => {
                    parts.value(&compared(&form, value, folds)?, kind, value);
                }
                _ => return None,
            }
        }
        Some(parts.canonical(&index.name))
    }

    /// The values of a row key, from its canonical form. None if that does not preserve them.
    pub fn key_values(&self, table: &Table, mut canonical: &[u8]) -> Option<Vec<Datum>> {
        let mut values = Vec::new();
        for part in &table.key.parts {
            let (length, rest) = canonical.split_first_chunk()?;
            let (value, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;

            // Only with these forms are the canonical bytes still a value of the type, and equal to the row's.
            let is_kept = matches!(self.forms.get(part.column)?, Form::Plain | Form::Sent | Form::Padded);
            if !is_kept {
                return None;
            }
            values.push(value.into());
            canonical = rest;
        }
        (canonical.is_empty() && !table.is_keyless()).then_some(values)
    }

    /// The stored columns that keys are made of.
    pub fn key_columns(&self, table: &Table) -> Vec<usize> {
        if table.is_keyless() {
            return (0..table.columns.len()).collect();
        }
        let parts = table.keys().flat_map(|key| &key.parts).map(|part| part.column);
        let derived = table.derived.iter().flat_map(|index| &index.parts);
        let derived = derived.filter_map(|part| table.columns.iter().position(|c| c.name == part.value));
        parts.chain(derived).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The generated columns that keys use.
    fn generated_columns(&self, table: &Table) -> Vec<&Field> {
        let used = |name: &String| {
            table.derived.iter().flat_map(|index| &index.parts).any(|part| part.value == *name)
        };
        self.fields.iter().filter(|field| field.generated.as_ref().is_some_and(used)).collect()
    }

    /// The columns that a query must return so that `decode_keys` can compute a row's lock keys. `others` adds the index
    /// expressions.
    pub fn key_parts<'t>(&self, table: &Table, others: Option<&'t IndexValues>) -> KeyParts<'t> {
        let stored = self.key_columns(table).into_iter().map(|column| table.columns[column].name.clone());
        let generated = self.generated_columns(table).into_iter().filter_map(|field| field.generated.clone());
        KeyParts { columns: stored.chain(generated).collect(), others }
    }

    /// Decodes a record of [`KeyParts`] into a row with only those columns. None if it is not of this table,
    /// or its key has a NULL.
    pub fn decode_keys(
        &self,
        table: &Table,
        others: &IndexValues,
        bytes: &[u8],
        folds: &Folds,
    ) -> Option<Captured> {
        let (row, others) = self.split_keys(table, others, bytes)?;
        self.captured(table, row, &others, folds)
    }

    /// Decodes a record of [`KeyParts`] of a row that a write is about to store. The result has its unique keys (`own`) and its
    /// foreign keys (`parents`). A key is left out if one of its values is NULL, such as a number that is yet to be generated.
    pub(super) fn decode_proposed(
        &self,
        table: &Table,
        index_values: &IndexValues,
        bytes: &[u8],
        folds: &Folds,
    ) -> Option<GivenKeys> {
        let (row, others) = self.split_keys(table, index_values, bytes)?;

        // Take its unique keys, on stored columns and derived. A derived key that `links()` belongs to a foreign key instead.
        let stored_keys = table.unique_keys();
        let mut own = Vec::from_iter(
            stored_keys.filter_map(|key| self.canonical(table, key, &row, folds, Compared::WithinTable)),
        );
        for index in table.derived.iter().filter(|index| !index.links()) {
            own.extend(self.derived(table, index, &row, &others, folds));
        }

        let mut parents = Vec::new();
        for parent in &table.parents {
            if let Some(value) = self.canonical(table, &parent.key, &row, folds, Compared::AcrossForeignKey) {
                parents.push((parent.table.clone(), value));
            }
        }
        Some(GivenKeys { own, parents, ..GivenKeys::default() })
    }

    /// Splits a record of [`KeyParts`] into its stored columns and its other values.
    fn split_keys<'r>(
        &'r self,
        table: &Table,
        others: &'r IndexValues,
        bytes: &'r [u8],
    ) -> Option<(Row, Others<'r>)> {
        // The record has the stored key columns, then the generated ones, and then either all index expressions or none. A column
        // of another type shows that the table has changed.
        let values = record(bytes)?;
        let columns = self.key_columns(table);
        let fields = self.generated_columns(table);
        let (stored, after_stored) = values.split_at_checked(columns.len())?;
        let (generated, expressions) = after_stored.split_at_checked(fields.len())?;
        if !expressions.is_empty() && expressions.len() != others.names().len() {
            return None;
        }
        let mut others: Others<'_> = others.names().zip(expressions.iter().copied()).collect();
        for ((kind, value), field) in generated.iter().zip(fields) {
            if *kind != field.kind {
                return None;
            }
            others.extend(field.generated.as_deref().map(|name| (name, (*kind, *value))));
        }
        let mut row = Row::of_nulls(table).0;
        for ((kind, value), column) in stored.iter().zip(columns) {
            let field = self.fields.iter().find(|field| field.column == Some(column))?;
            if *kind != field.kind {
                return None;
            }
            row[column] = value.map(|value| field.image_of(value));
        }
        Some((Row(row), others))
    }

    /// The canonical row key of a row of which only the key's columns are known.
    pub fn row_key(&self, table: &Table, row: &Row) -> Option<Canonical> {
        self.canonical(table, &table.key, row, &Folds::default(), Compared::WithinTable)
    }

    /// A key's canonical value. None if it contains a NULL and is not NULLS NOT DISTINCT, or if a value cannot be made canonical.
    pub(super) fn canonical(
        &self,
        table: &Table,
        key: &Key,
        row: &Row,
        folds: &Folds,
        usage: Compared,
    ) -> Option<Canonical> {
        let mut parts = Parts::new();
        for part in &key.parts {
            let Some(value) = row.0[part.column].as_deref() else {
                if !self.nulls_equal.contains(&key.name) {
                    return None;
                }
                parts.null();
                continue;
            };
            let ColumnKind::Postgres(name) = &table.columns[part.column].kind else { return None };
            if usage == Compared::AcrossForeignKey
                && let Some(number) = integer(name, value)
            {
                parts.value(&number.to_be_bytes(), name, value);
            } else {
                parts.value(&compared(self.forms.get(part.column)?, value, folds)?, name, value);
            }
        }
        Some(parts.canonical(&key.name))
    }
}

/// The lock key of a row in a table that has no key. It is made from all of the row's values.
fn whole_row(table: &Table, row: &Row) -> Canonical {
    let values = table.columns.iter().zip(&row.0).map(|(column, value)| match (&column.kind, value) {
        (ColumnKind::Postgres(kind), Some(value)) => shown(kind, value),
        _ => "NULL".to_owned(),
    });
    Canonical::of_whole_row(
        row,
        values.collect::<Vec<_>>().join(", ").chars().take(MAX_SHOWN_CHARS).collect(),
    )
}

/// A key value under construction.
struct Parts {
    /// The canonical bytes of the parts so far.
    bytes: KeyBytes,
    /// The parts for display, separated by commas.
    shown: KeyBytes,
}

impl Parts {
    fn new() -> Self {
        Self { bytes: KeyBytes::new(), shown: KeyBytes::new() }
    }

    fn null(&mut self) {
        self.show("NULL");
        self.bytes.push_null();
    }

    /// Adds one part. `compared` are its canonical bytes. Its original `value` and its type `kind` serve only for display.
    #[inline(always)]
    fn value(&mut self, compared: &[u8], kind: &str, value: &[u8]) {
        match integer(kind, value) {
            Some(number) => self.show(itoa::Buffer::new().format(number)),
            None => self.show(&shown(kind, value)),
        }
        self.bytes.push_value(compared);
    }

    #[inline(always)]
    fn show(&mut self, part: &str) {
        if !self.bytes.is_empty() {
            self.shown.append(b", ");
        }
        self.shown.append(part.as_bytes());
    }

    fn canonical(&self, index: &str) -> Canonical {
        Canonical::new(index, &self.bytes, self.shown.to_text())
    }
}

/// The canonical bytes of one value, which all equal values share. `None` if the value is malformed, or missing from `folds`.
#[inline(always)]
fn compared<'a>(form: &Form, value: &'a [u8], folds: &'a Folds) -> Option<Cow<'a, [u8]>> {
    match form {
        Form::Plain | Form::Sent => Some(Cow::Borrowed(value)),
        Form::Folded => folds.get(value).map(Cow::Borrowed),
        form => form.canonical(value).map(Cow::Owned),
    }
}

/// The canonical bytes across a foreign key whose columns are compared as this type. Every whole number takes eight bytes, so
/// that an integer of any size matches an equal `numeric`.
///
/// This is for derived keys. They include the foreign keys whose two columns store equal values differently. For the others,
/// `Layout::canonical` only needs to widen integers to the same eight bytes.
fn compared_across_foreign_key(kind: &str, value: &[u8]) -> Option<Vec<u8>> {
    let whole = |number: i64| number.to_be_bytes().to_vec();
    match kind {
        "pg_catalog.numeric" => whole_numeric(value).map(whole).or_else(|| Form::Numeric.canonical(value)),
        "pg_catalog.bpchar" => Form::Padded.canonical(value),
        _ => Some(integer(kind, value).map_or_else(|| value.to_vec(), whole)),
    }
}

/// A numeric as an integer, if it is one. Its format is count, weight, sign, scale and base-10,000 digits.
fn whole_numeric(value: &[u8]) -> Option<i64> {
    let words: Vec<u16> = value.chunks_exact(2).map(|two| u16::from_be_bytes([two[0], two[1]])).collect();
    // The weight is the power of 10,000 of the first digit, and five digits hold any `i64`. The sign 0x4000 is negative. Any
    // digit beyond `places` belongs to a fraction.
    let [_, weight @ 0..=4, sign @ (0 | 0x4000), _, ref digits @ ..] = words[..] else { return None };
    let places = usize::from(weight) + 1;
    let number = (0..places).fold(0, |sum, at| sum * 10_000 + digits.get(at).copied().map_or(0, i128::from));
    if digits.len() > places {
        return None;
    }
    i64::try_from(if sign == 0 { number } else { -number }).ok()
}

/// The value of an `int2`, `int4` or `int8`. `None` for any other type.
pub(crate) fn integer(kind: &str, value: &[u8]) -> Option<i64> {
    match kind {
        "pg_catalog.int2" => Some(i16::from_be_bytes(value.try_into().ok()?).into()),
        "pg_catalog.int4" => Some(i32::from_be_bytes(value.try_into().ok()?).into()),
        "pg_catalog.int8" => Some(i64::from_be_bytes(value.try_into().ok()?)),
        _ => None,
    }
}

/// The table as FROM, UPDATE and DELETE name it.
pub(crate) fn target(table: &Table) -> String {
    let only = if table.only { "ONLY " } else { "" };
    [only, &quote(&table.schema), ".", &quote(&table.name)].concat()
}

/// The `=` operator of a type. An extension's operator is schema-qualified, because it may be outside the
/// search path. Otherwise citext would compare as text.
pub fn equals(kind: &str) -> String {
    let extensions = ["\"citext\"", "\"hstore\"", "\"ltree\""];
    let schema = extensions.iter().find_map(|name| kind.strip_suffix(name)?.strip_suffix('.'));
    schema.map_or_else(|| "=".to_owned(), |schema| format!("OPERATOR({schema}.=)"))
}

/// The query that folds values of [`Form::Folded`], in order. It names the database's default collation, because `citext`
/// compares by that one.
pub const FOLD: &str = "SELECT pg_catalog.lower(v COLLATE pg_catalog.\"default\") \
    FROM pg_catalog.unnest($1::pg_catalog.text[]) WITH ORDINALITY AS u(v, at) ORDER BY at";

#[cfg(test)]
mod tests;
