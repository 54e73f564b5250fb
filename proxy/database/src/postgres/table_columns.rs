//! A table's columns, as `pg_catalog` describes them.
//!
//! A *stored* column is one that is not generated. Row images have only those.

use super::{
    columns::{Described, type_in_full},
    plain::Types,
};
use atone_sql::table::{Column, ColumnKind};
use atone_undo_log::images::postgres::Field;
use tokio_postgres::{Error, Row};

/// One row for each column of the table with the OID `$1`.
///
/// Types without binary send and receive functions cannot be captured. Nor can tsquery, which rejects its own empty value, or
/// arrays and domains of such types. `e` is the element type of an array, or the base type of a domain.
///
/// `pg_get_expr` turns a stored default into SQL. It gets 0 for the table, because a default cannot refer to a column.
pub(super) const QUERY: &str = "SELECT a.attname AS name, a.atttypid AS type_oid, a.attgenerated <> '' AS is_generated, \
    a.attidentity = 'a' AS is_always_identity, a.attnotnull AS is_not_null, \
    n.nspname AS type_schema, t.typname AS type_name, t.typsend::oid = 0 OR t.typreceive::oid = 0 \
        OR coalesce(e.typsend::oid = 0 OR e.typreceive::oid = 0, false) \
        OR 'tsquery'::regtype IN (t.oid, coalesce(e.oid, 0)) AS lacks_binary_format, \
    CASE WHEN a.attidentity <> '' THEN 'identity' WHEN a.attgenerated = '' THEN coalesce( \
        (SELECT pg_get_expr(d.adbin, 0) FROM pg_attrdef d WHERE d.adrelid = a.attrelid AND d.adnum = a.attnum), \
        pg_get_expr(t.typdefaultbin, 0)) END AS default_sql, a.attnum AS number \
    FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid JOIN pg_namespace n ON n.oid = t.typnamespace \
    LEFT JOIN pg_type e ON e.oid = CASE t.typtype WHEN 'd' THEN t.typbasetype ELSE t.typelem END \
    WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum";

/// One row of [`QUERY`].
pub(super) struct CatalogColumn {
    /// Its `attnum`.
    number: i16,
    name: String,
    type_oid: u32,
    type_schema: String,
    type_name: String,
    lacks_binary_format: bool,
    is_generated: bool,
    /// It is `GENERATED ALWAYS AS IDENTITY`.
    is_always_identity: bool,
    is_not_null: bool,
    /// Its default or that of its domain, or `identity`.
    default_sql: Option<String>,
}

impl CatalogColumn {
    pub(super) fn read(row: &Row) -> Result<Self, Error> {
        Ok(Self {
            number: row.try_get("number")?,
            name: row.try_get("name")?,
            type_oid: row.try_get("type_oid")?,
            type_schema: row.try_get("type_schema")?,
            type_name: row.try_get("type_name")?,
            lacks_binary_format: row.try_get("lacks_binary_format")?,
            is_generated: row.try_get("is_generated")?,
            is_always_identity: row.try_get("is_always_identity")?,
            is_not_null: row.try_get("is_not_null")?,
            default_sql: row.try_get("default_sql")?,
        })
    }
}

/// The columns of a table whose rows can be captured, in the forms that different users need.
#[derive(Default)]
pub(super) struct TableColumns {
    /// The columns of a row image, which are all but the generated ones.
    pub stored: Vec<Column>,
    /// Every column, as a field of the server's binary row.
    pub fields: Vec<Field>,
    /// Every column, with its default.
    pub all: Vec<Described>,
    /// The indexes into `stored` of the `GENERATED ALWAYS AS IDENTITY` columns, which an UPDATE cannot assign.
    pub identities: Vec<usize>,
}

impl TableColumns {
    /// Converts the rows of `QUERY`. The error says why a table with these columns cannot be captured. `types` says where the
    /// values of each type contain arrays (their `nesting`), which a row image must normalize.
    pub(super) fn of(in_catalog: Vec<CatalogColumn>, types: &Types) -> Result<Self, String> {
        let mut columns = Self::default();
        for column in in_catalog {
            let CatalogColumn { name, type_name, type_oid, .. } = column;
            if column.lacks_binary_format {
                return Err(format!(
                    "its column {name} has type {type_name}, which has no usable binary format. Store it as text"
                ));
            }

            // The column's index in a row image, if it has one.
            let stored = (!column.is_generated).then_some(columns.stored.len());
            if column.is_always_identity {
                columns.identities.extend(stored);
            }
            columns.fields.push(Field {
                number: column.number,
                kind: type_oid,
                column: stored,
                generated: column.is_generated.then(|| name.clone()),
                nesting: types.nesting(type_oid),
            });
            let kind = type_in_full(&column.type_schema, &type_name);
            columns.all.push(Described {
                name: name.clone(),
                stored,
                not_null: column.is_not_null,
                default: column.default_sql,
                kind: kind.clone(),
            });
            if stored.is_some() {
                columns.stored.push(Column { name, kind: ColumnKind::Postgres(kind) });
            }
        }
        Ok(columns)
    }
}
