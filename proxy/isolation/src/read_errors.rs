//! Which errors of a read an undecided change may have caused.
//!
//! `SELECT 100 / due FROM bill` fails if an undecided change has set `due` to 0, and a failed cast quotes the value. Such an error
//! stands only once the change has committed.

/// The SQLSTATE classes that describe the statement or its session, and never the rows that it has read.
const INDEPENDENT_CLASSES: [&str; 16] = [
    "08", // connection exception
    "0A", // feature not supported
    "23", // integrity constraint violation, which has its own check
    "25", // invalid transaction state
    "26", // invalid statement name
    "28", // invalid authorization
    "34", // invalid cursor name
    "3D", // invalid catalog name
    "3F", // invalid schema name
    "40", // deadlock or serialization failure
    "42", // syntax error or access rule violation
    "53", // insufficient resources
    "55", // object not in prerequisite state, such as a lock timeout
    "57", // operator intervention, such as a cancel
    "70", // MySQL's interrupted query
    "XA", // XA errors
];

/// Whether an error with this SQLSTATE may depend on the rows that its statement has read.
pub fn may_depend_on_rows(sqlstate: &[u8]) -> bool {
    !INDEPENDENT_CLASSES.iter().any(|class| sqlstate.starts_with(class.as_bytes()))
}
