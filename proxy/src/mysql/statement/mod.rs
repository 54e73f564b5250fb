//! What a statement is, and what is to be done with it. All of this is pure.
//!
//! A [`Statement`] is lexed at most once, and only when someone needs its facts. Tests on its first word spare most reads even
//! that. [`route`] then takes the statement and the session's state, and returns the one [`Route`] that the session follows.

mod control;
mod facts;
mod kind;
mod parts;
mod prepare;
mod read_kind;
mod role;
mod route;
mod words;

pub use control::{Mentions, names_setting};
pub use facts::{Body, Facts, Statement, is_plain_read};
pub use kind::{Commits, Kind, Savepoint};
pub use parts::{Parts, parts, sole_statement};
pub use prepare::{executes, prepares, prepares_nothing};
pub use read_kind::{ReadKind, reads_more, reads_nothing};
pub use role::{Role, role_of};
pub use route::{PREPARED_BEFORE, Route, RouteState, Scope, is_never_captured, route};
pub use words::{
    Inspection, defines_routine, ends_plainly, has_skip_locked, inspection, is_read, is_write, may_lock,
    surely_free,
};
