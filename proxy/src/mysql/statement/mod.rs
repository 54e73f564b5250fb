//! A client's statement and its classification. All of it is pure.
//!
//! [`Statement::class`] is computed once. The routes, the [`role`] and the [`read_kind`] build on it.

pub mod kind;
pub mod local_route;
pub mod parts;
pub mod read_kind;
pub mod role;
pub mod route;

use atone_undo_log::mysql::{
    analyze::{Class, classify},
    sql::SqlMode,
};
use bytes::Bytes;
use std::{borrow::Cow, sync::OnceLock};

/// The SQL that a command runs. It is lexed when a stage first needs its class, so a relayed read never is.
pub struct Statement {
    /// Empty if the command has none, or the proxy has not seen it.
    pub text: Bytes,
    class: OnceLock<(SqlMode, Class)>,
}

impl Statement {
    pub fn new(text: Bytes) -> Self {
        Self { text, class: OnceLock::new() }
    }

    /// A stage that runs before the session's settings are known may have assumed another mode.
    pub fn class(&self, mode: SqlMode) -> Cow<'_, Class> {
        let (assumed, class) = self.class.get_or_init(|| (mode, classify(&self.text, mode)));
        if *assumed == mode { Cow::Borrowed(class) } else { Cow::Owned(classify(&self.text, mode)) }
    }
}
