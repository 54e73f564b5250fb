//! Describes which constants a parameter of stored code, such as a routine or trigger, receives unchanged.
//!
//! `CALL pay(300)` gives a TINYINT parameter the value 127, and `CALL pay('abcd')` gives a CHAR(3) parameter `'abc'`. So an
//! argument stands for its parameter only if the parameter's type holds it exactly. The proxy needs that to put the argument into
//! a condition of the routine, and so to know which rows it chooses.

/// MySQL's collations under which two strings of printable ASCII are equal only if they differ in nothing but case and trailing
/// spaces. Only under these can the proxy tell by itself that two texts differ. A test compares such strings on the server under
/// each.
pub const PLAIN_COLLATIONS: [&str; 22] = [
    "ascii_bin",
    "ascii_general_ci",
    "latin1_bin",
    "latin1_general_ci",
    "latin1_swedish_ci",
    "utf8_bin",
    "utf8_general_ci",
    "utf8_unicode_ci",
    "utf8mb3_bin",
    "utf8mb3_general_ci",
    "utf8mb3_uca1400_ai_ci",
    "utf8mb3_unicode_ci",
    "utf8mb4_0900_ai_ci",
    "utf8mb4_0900_as_ci",
    "utf8mb4_0900_as_cs",
    "utf8mb4_0900_bin",
    "utf8mb4_bin",
    "utf8mb4_general_ci",
    "utf8mb4_nopad_bin",
    "utf8mb4_uca1400_ai_ci",
    "utf8mb4_unicode_520_ci",
    "utf8mb4_unicode_ci",
];

/// The type of a routine's parameter, or of a column in a trigger's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ValueType {
    /// The integers from the first to the second. A boolean is 0 or 1.
    Integer(i128, i128),
    /// Text of at most this many characters. A value's bytes are compared with this limit, which errs on the safe side.
    Text(usize),
    /// Binary strings whose length is from the first to the second.
    Bytes(usize, usize),
    /// A UUID.
    Uuid,
}

impl ValueType {
    /// `declared` is a type as `information_schema` spells it, such as `int(10) unsigned`. Returns `None` for any type but
    /// integers, text under one of the `PLAIN_COLLATIONS`, BINARY, VARBINARY and UUID.
    pub fn of_mysql(declared: &str, collation: Option<&str>) -> Option<Self> {
        let mut words = declared.split(['(', ')', ' ']);
        let name = words.next()?;
        let length = words.next().and_then(|digits| digits.parse().ok());
        let integer = |bits: u32| match declared.contains("unsigned") {
            true => Self::Integer(0, (1 << bits) - 1),
            false => Self::Integer(-(1 << (bits - 1)), (1 << (bits - 1)) - 1),
        };
        let is_plain = collation.is_some_and(|name| PLAIN_COLLATIONS.contains(&name));
        Some(match name {
            "tinyint" => integer(8),
            "smallint" => integer(16),
            "mediumint" => integer(24),
            "int" => integer(32),
            "bigint" => integer(64),
            "char" | "varchar" if is_plain => Self::Text(length?),
            "text" | "mediumtext" | "longtext" if is_plain => Self::Text(u16::MAX.into()),
            "binary" => Self::Bytes(length?, length?),
            "varbinary" => Self::Bytes(0, length?),
            "uuid" => Self::Uuid,
            _ => return None,
        })
    }

    /// For the type with this OID. PostgreSQL rejects a value that does not fit, so no length matters.
    pub fn of_postgres(oid: u32) -> Option<Self> {
        Some(match oid {
            // bool, int8, int2, int4
            16 | 20 | 21 | 23 => Self::Integer(i64::MIN.into(), i64::MAX.into()),
            // bytea
            17 => Self::Bytes(0, usize::MAX),
            // text, varchar
            25 | 1043 => Self::Text(usize::MAX),
            2950 => Self::Uuid,
            _ => return None,
        })
    }
}
