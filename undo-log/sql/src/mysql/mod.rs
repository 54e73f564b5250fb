//! MySQL and MariaDB: lexer and statement analysis.

pub mod analyze;
pub mod sql;
