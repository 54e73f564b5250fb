//! [`Facts`]: what the tokens of a statement say of its effect on rows and transactions.

use super::{
    kind::{Kind, kind_of},
    read_kind::{ReadKind, read_kind_of},
    words::may_lock,
};
use atone_undo_log::mysql::sql::is_unconditional;
use atone_undo_log::mysql::{
    analyze::{Class, Locks, classify, classify_tokens, locks},
    sql::{SqlMode, tokens},
};

/// The kind of a statement, from three points of view.
#[derive(Debug, PartialEq)]
pub(crate) struct Facts {
    /// What the statement is to a global transaction.
    pub(crate) class: Class,
    /// What the statement is to a local transaction.
    pub(crate) kind: Kind,
    /// What the statement is to `read_committed`.
    pub(crate) returns: ReadKind,
    /// The statement is no write, and has FOR UPDATE or FOR SHARE.
    pub(crate) locks_rows: bool,
    /// The statement only creates or drops temporary tables, which commits nothing.
    pub(crate) defines_temporary_table: bool,
}

impl Facts {
    pub(crate) fn of(text: &[u8], mode: SqlMode) -> Self {
        let Ok(all) = tokens(text, mode) else {
            // The server either rejects it too, or lexes it differently.
            let returns = ReadKind::Uncheckable("a statement that the proxy cannot parse");
            return Self {
                class: classify(text, mode),
                kind: Kind::Unparsed,
                returns,
                locks_rows: false,
                defines_temporary_table: false,
            };
        };
        let class = classify_tokens(text, mode, &all);
        let locks_rows = class != Class::Write && may_lock(text) && locks(text, mode) != Locks::None;
        let kind = kind_of(text, &all, &class, mode);
        let returns = read_kind_of(text, &all, &class, locks_rows);
        let is = |at: usize, word: &str| all.get(at).is_some_and(|token| token.is_word(text, word));
        let is_one_statement = all.iter().rev().skip(1).all(|token| !token.is_punct(text, b';'));
        let defines_temporary_table = (is(0, "CREATE") || is(0, "DROP"))
            && is(1, "TEMPORARY")
            && is(2, "TABLE")
            && is_one_statement
            && !locks_rows
            && is_unconditional(text, mode);
        Self { class, kind, returns, locks_rows, defines_temporary_table }
    }
}
