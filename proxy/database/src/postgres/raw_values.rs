//! Passes the values of row images as the parameters of a statement, without decoding them.
//!
//! An image holds each value in PostgreSQL's binary form. These wrappers give those bytes to the driver as they are, and accept
//! any parameter type.

use atone_undo_log::{images::postgres::Layout, reverse::Parameter};
use std::error::Error;
use tokio_postgres::types::{IsNull, Kind, ToSql, Type, private::BytesMut, to_sql_checked};

/// A value in its type's binary form, as an image holds it. `None` is NULL.
#[derive(Debug)]
pub(super) struct Raw<'a>(pub(super) Option<&'a [u8]>);

impl ToSql for Raw<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        Ok(match self.0 {
            Some(bytes) => {
                out.extend_from_slice(bytes);
                IsNull::No
            }
            None => IsNull::Yes,
        })
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

/// A value or an array of values in binary form.
#[derive(Debug)]
pub(super) enum RawParameter<'a> {
    Value(Raw<'a>),
    /// The elements of an array. The parameter's type must be a built-in array type.
    Array(Vec<Raw<'a>>),
}

impl<'a> RawParameter<'a> {
    pub(super) fn array(values: &[Option<&'a [u8]>]) -> Self {
        Self::Array(values.iter().copied().map(Raw).collect())
    }
}

impl<'a> From<&Parameter<'a>> for RawParameter<'a> {
    fn from(parameter: &Parameter<'a>) -> Self {
        match parameter {
            Parameter::Value(value) => Self::Value(Raw(*value)),
            Parameter::Array(values) => Self::array(values),
        }
    }
}

impl ToSql for RawParameter<'_> {
    fn to_sql(&self, kind: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        match self {
            Self::Value(value) => value.to_sql(kind, out),
            Self::Array(values) => values.to_sql_checked(kind, out),
        }
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

/// A column's type for a parameter. Only the OID matters.
pub(super) fn type_of(layout: &Layout, column: usize) -> Type {
    type_numbered(layout.type_of(column))
}

/// The driver's type for an OID. A type that is not built in gets a placeholder that has only this OID.
pub(super) fn type_numbered(oid: u32) -> Type {
    Type::from_oid(oid).unwrap_or_else(|| Type::new(String::new(), oid, Kind::Simple, String::new()))
}
