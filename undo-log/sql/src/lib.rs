//! SQL analysis for MySQL and PostgreSQL: what a statement reads, writes and locks.
//!
//! | Module | Job |
//! |---|---|
//! | [`mysql`], [`postgres`] | The lexer and the statement analysis of one dialect |
//! | [`outline`] | The query blocks, tables, conditions and clauses of a statement, from which all its analysis follows |
//! | [`template`] | A statement without its values and comments, which is analysed once for all its runs |
//! | [`carrier`] | The xid in a statement's comments, attributes or settings |
//! | [`condition`] | The conditions by which a statement chooses each table's rows |
//! | [`stored_code`] | The tables in which a statement chooses rows, through views, routines and triggers |
//! | [`table`] | Tables, keys and rows, for both dialects |
//! | [`redact`] | Statements formatted for operators |
//! | `shape` | A statement without its values, by which reports group statements |
//! | `alter` | The DDL that undo records survive, and that may thus run while branches are undecided |
//! | `control` | The calls of `atone_*` functions and the assignments of the xid, which the proxy executes itself |
//! | `counter` | The UPDATEs that only add to columns |
//! | `secret` | The part of an xid that the proxy hides from the server |
//! | `token` | The tokens that both lexers produce |
//!
//! The crate has no I/O, clock, randomness or async code.

pub mod alter;
pub mod carrier;
pub mod condition;
pub mod control;
pub mod counter;
pub mod mysql;
pub mod outline;
pub mod postgres;
pub mod redact;
pub mod secret;
pub mod shape;
pub mod stored_code;
pub mod table;
pub mod template;
mod text;
pub mod token;
mod unsupported;

pub use text::{decode_hex, lossy_text, uuid_bytes};
pub use unsupported::Unsupported;
