//! [`Facts`]: what the tokens of a statement say of its effect on rows and transactions.

use super::{
    kind::{Kind, kind_of},
    read_kind::{ReadKind, read_kind_of},
    words::may_lock,
};
use atone_sql::{
    Unsupported,
    mysql::{
        analyze::{Class, KnownFunctions, Locks},
        sql::{SqlMode, outline},
    },
    outline::Outline,
    token::LexError,
};

/// The kind of a statement, from three points of view.
#[derive(Debug, PartialEq)]
pub(crate) struct Facts {
    /// What a global transaction needs to know: whether it is a read, a write, a BEGIN or COMMIT, or unsupported, for example.
    pub(crate) class: Class,
    /// What the check of writes outside a global transaction needs to know: whether it touches no row, is a write whose keys may
    /// be captured, or may write in other ways, for example.
    pub(crate) kind: Kind,
    /// What `read_committed` needs to know: whether it returns table rows, and whether it can run again.
    pub(crate) returns: ReadKind,
    /// The statement is no write, and has FOR UPDATE or FOR SHARE.
    pub(crate) locks_rows: bool,
    /// The statement only creates or drops temporary tables, which commits nothing. So a global transaction allows this DDL.
    pub(crate) defines_temporary_table: bool,
}

impl Facts {
    pub(crate) fn of(text: &[u8], mode: SqlMode) -> Self {
        Self::of_outline(outline(text, mode).as_ref(), mode)
    }

    /// The facts of a statement, from its outline, which is its parsed structure, or from the lexer's error.
    pub(crate) fn of_outline(outline: Result<&Outline<'_>, &LexError>, mode: SqlMode) -> Self {
        let outline = match outline {
            Ok(outline) => outline,
            // The proxy cannot lex the text. The server either rejects it too, or lexes it differently. So each kind gets its
            // most cautious value: a global transaction refuses it (`Unsupported`), a local one checks it afterwards
            // (`Unparsed`), and it is never run twice (`Keeps`).
            Err(error) => {
                return Self {
                    class: Class::Unsupported(Unsupported::new(error.to_string())),
                    kind: Kind::Unparsed,
                    returns: ReadKind::Keeps,
                    locks_rows: false,
                    defines_temporary_table: false,
                };
            }
        };

        // Skip a leading `SET STATEMENT … FOR`. `outline.statement()` is `None` unless the text has exactly one statement.
        let tokens = outline.cursor().skip(outline.statement().map_or(0, |statement| statement.span.start));
        let text = tokens.sql();
        let class = Class::of(outline, mode);

        // `may_lock` is a quick search of the text, which spares most statements the exact analysis.
        let locks_rows = class != Class::Write
            && may_lock(text)
            && Locks::of(outline, KnownFunctions::default()) != Locks::None;
        let kind = kind_of(text, tokens.tokens(), &class, mode);
        let returns = read_kind_of(tokens, &class, locks_rows, mode);

        // `is(0, "CREATE DROP")` holds if the token is either of these words. The text must have no second statement, no locking
        // read, and no version comment (`/*! … */`), whose content the server may or may not run.
        let defines_temporary_table = tokens.is(0, "CREATE DROP")
            && tokens.is(1, "TEMPORARY")
            && tokens.is(2, "TABLE")
            && outline.statement().is_some()
            && !locks_rows
            && !outline.has_version_comment();
        Self { class, kind, returns, locks_rows, defines_temporary_table }
    }
}
