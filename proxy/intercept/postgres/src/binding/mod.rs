//! Binds the session, or one of its local transactions, to a global transaction.
//!
//! A client does that with a control statement such as `SELECT atone_join('…')`, or with an xid tag in a comment. The rules are
//! in `atone_proxy_branch`, and are the same for MySQL. A tagged plain read stays in the relay, which only records its xid. Any
//! other statement of that transaction is intercepted, and enters the global transaction before its Query or Bind.

mod control;
mod control_call;
mod relayed;
mod secrets;
mod tags;
pub(crate) mod trailing_tag;

pub(crate) use control::{answer_bind, placeholder, run_control};
pub(crate) use relayed::{Relaying, relaying, writes_unchecked};
pub(crate) use secrets::without_secrets;
pub(crate) use tags::{BindingEnds, join_by_tag, note_refused, release_binding};
