//! PostgreSQL: lexer, statement analysis, binary row format and reverse SQL.
//!
//! Capture differs from MySQL's. Each write gets a RETURNING clause that reports its target table and each
//! row in binary format. Before images are read on another connection, which still sees the old rows. So the
//! analysis only finds one position in the text, and the server confirms the rest.

pub mod analyze;
mod binary;
mod bodies;
mod comparison;
mod constants;
mod contained;
mod control;
mod ddl;
mod derived;
mod equality;
mod executed;
mod expected;
mod folds;
mod fragment;
mod functions;
mod index_values;
mod layout;
mod lexer;
pub mod likely_rows;
mod locking;
mod matching;
mod matching_images;
mod multibyte;
mod on_conflict;
mod pinned;
mod prepare;
mod proposed;
pub(crate) mod reverse;
pub mod search;
mod side_effects;
mod split;
mod temporary;
#[cfg(test)]
mod tests;
mod triggers;
mod unlocked;
mod write;

pub use analyze::{Class, Columns, Counted, STAMP, Verb, Write, classify, classify_either_way};
pub use binary::{record, record_values};
pub use bodies::{code_without, locks_beside_write, may_choose_names, may_search, skipped_tables};
pub use comparison::Form;
pub use control::{control_with_values, parse_bytea};
pub use ddl::{Ddl, NestedDdl};
pub use equality::image_value;
pub use executed::{Parameters, executed_text};
pub use expected::{Argument, ExpectedRows, KeySources};
pub use folds::{Folds, IndexNames};
pub use fragment::{Filled, Fragment, MarkerValue, Rewrite, Values};
pub use index_values::{IndexValues, KeyParts, index_value, is_index_value};
pub(crate) use layout::integer;
pub(crate) use layout::target;
pub use layout::{FOLD, Field, Layout, before_images, equals, hold_rows, images_after, quote};
pub use lexer::{outline, stream, token_list, tokens, word_bytes};
pub use locking::Locking;
pub use matching::Matching;
pub use matching_images::{EVALUATED, conditions, conditions_of, matching_images};
pub use multibyte::Multibyte;
#[expect(deprecated)]
pub use on_conflict::skipping_inserts;
pub use on_conflict::{SkippingInsert, skipping_inserts_of};
pub use pinned::Comparisons;
pub use prepare::{prepared_names, prepares_read};
pub use proposed::{KeyQuery, ProposedRows, TableKeys, column_default};
pub use side_effects::{Hidden, Object, Reached, Role, SideEffects, TriggerBody};
pub use split::{Splitter, split};
pub use temporary::{SessionObject, analyzed_tables, session_object};
pub use triggers::{RowChange, row_changes_in, tables_written_by};
