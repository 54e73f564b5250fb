//! Column types with their edge values.

/// The operations that a type supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Family {
    /// Integers.
    Int,
    /// Other exact numbers.
    Number,
    /// Floating-point numbers.
    Float,
    /// Bits, given as a number.
    Bits,
    /// Characters.
    Text,
    /// Bytes, given in hexadecimal.
    Binary,
    /// JSON.
    Json,
    /// Arrays.
    Array,
    /// Geometries, given as WKT.
    Shape,
    /// No operations.
    Other,
}

/// A column type.
#[derive(Debug)]
pub(crate) struct Type {
    /// Its name in CREATE TABLE.
    pub sql: &'static str,
    /// Its family.
    pub family: Family,
    /// Its relative weight as a key type. 0 is never.
    pub key: u32,
    /// Values in the server's syntax. The first is an ordinary one.
    pub values: &'static [&'static str],
}

/// Defines a type.
pub(crate) const fn of(sql: &'static str, family: Family, key: u32, values: &'static [&'static str]) -> Type {
    Type { sql, family, key, values }
}
