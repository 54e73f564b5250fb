//! What a statement is, and how it must run. Nothing here touches a socket.
//!
//! A [`Statement`] is a text with the facts that follow from it. Each fact is computed on first use and then kept, so a prepared
//! statement is classified once however often it runs. An [`Execution`] adds the parameters of one run, and hides whether it came in
//! a simple Query or an Execute. [`route`] turns a statement and the session's [`Situation`] into the one decision that the session
//! acts on.
//!
//! The byte relay classifies no plain read. It uses only the quick tests in [`scan`].

mod counter_update;
mod ddl;
mod execution;
mod facts;
mod matching;
mod query;
mod reads;
mod route;
mod scan;
mod settings;

pub use counter_update::is_counter_update;
pub use ddl::{adds_reference, altered_table, takes_tables};
pub use execution::{Execution, Param, QUERY};
pub use facts::{Statement, Strings, carried_by};
pub use matching::{matched_images, matching_query};
pub use query::{Query, SplitError};
pub use reads::{cursor_of, reads_unlocked_tables};
pub use route::{Command, ReadCheckKind, Route, Scope, Situation, Unchanged, Watch, route};
pub use scan::{
    first_word, inserts_undo_row, is_counted, may_define, may_lock, may_write, moves_block, skip_comments,
    starts_with,
};
pub use settings::{
    ENCODING, ISOLATION, LOCK_WAIT, STRINGS, assigned_lock_wait, changes_encoding, changes_names,
    mentions_isolation,
};
