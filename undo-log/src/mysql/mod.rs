//! MySQL and MariaDB: lexer, statement analysis, image queries and reverse SQL.

pub mod analyze;
pub mod capture;
pub(crate) mod reverse;
pub mod sql;
