//! PostgreSQL: lexer and statement analysis.
//!
//! | subject | modules |
//! |---|---|
//! | Tokens, and the split of a text into statements | `lexer`, `multibyte`, `split` |
//! | The kind of a statement, and Atone's own control statements | `analyze`, `control` |
//! | The table and the rows of a write or locking read | `write`, `contained`, `locking`, `derived`, `pinned`, `conditions` |
//! | The proxy's own SQL, made from a client's statement | `fragment`, `constants`, `unlocked` |
//! | What functions and triggers may write or lock | `functions`, `side_effects`, `bodies`, `code`, `triggers` |
//! | DDL and temporary objects | `ddl`, `temporary` |
//! | The SQL commands PREPARE and EXECUTE | `prepare`, `executed` |

pub mod analyze;
mod bodies;
mod code;
mod conditions;
pub mod constants;
mod contained;
mod control;
mod ddl;
pub mod derived;
mod executed;
pub mod fragment;
pub mod functions;
pub mod lexer;
pub mod locking;
mod multibyte;
pub mod pinned;
mod prepare;
mod side_effects;
mod split;
mod temporary;
#[cfg(test)]
mod tests;
mod triggers;
pub mod unlocked;
pub mod write;

pub use analyze::{Class, Counted, classify, classify_either_way};
pub use bodies::{code_without, locks_beside_write, may_choose_names, may_search, skipped_tables};
pub use code::{code_of_body, code_of_statement};
pub use conditions::conditions;
pub use control::{control_with_values, parse_bytea};
pub use ddl::{Ddl, NestedDdl};
pub use executed::{Parameters, executed_text};
pub use fragment::{Filled, Fragment, MarkerValue, Rewrite, Values};
pub use functions::user_calls;
pub use lexer::{outline, quote, stream, token_list, tokens, word_bytes};
pub use locking::Locking;
pub use multibyte::Multibyte;
pub use pinned::Comparisons;
pub use prepare::{prepared_names, prepares_read};
pub use side_effects::{Hidden, Object, Reached, Role, SideEffects};
pub use split::{Splitter, split};
pub use temporary::{SessionObject, analyzed_tables, session_object};
pub use triggers::{RowChange, row_changes_in, tables_written_by};
pub use write::{Verb, Write};
