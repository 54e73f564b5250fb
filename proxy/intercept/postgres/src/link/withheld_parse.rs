//! Keeps the server from parsing a captured statement again for each tag.
//!
//! A *captured* statement is a write or locking read whose rows the proxy records. It runs in a *rewritten* form, without its tag
//! and with extra columns (`Rewrite`).
//!
//! A tag makes each text new, so a driver sends it as the unnamed statement: Parse, Bind, Execute and Sync. The server would analyse
//! that text and never run it, since the rewritten statement of an earlier tag is still prepared. So the Parse is *withheld*, and the
//! server describes the rewritten statement instead. After DDL, it analyses that one again, and so raises the errors of the Parse.
//!
//! | What happens next | What the server gets |
//! |---|---|
//! | The rewritten statement runs | Its Describe. The client gets ParseComplete, or the error with its position in the client's text. |
//! | Any other statement runs | The client's Parse, ahead of that statement. |
//! | The proxy refuses the statement | Nothing. The client's Parse has failed. |
//! | The unnamed statement is bound or described later | The client's Parse, whose reply is dropped. |
//!
//! The server's previous unnamed statement is closed at once, so that it can never be taken for the client's.

use super::{Link, ReplyAction};
use crate::statement::{Parsed, Statement};
use atone_proxy_config::Mode;
use atone_proxy_io::wire::{
    postgres::{Bind, Message, build},
    text::fields,
};
use atone_sql::postgres::Rewrite;
use std::sync::Arc;

/// The client's unnamed statement, which the server does not have.
pub(super) struct WithheldParse {
    pub statement: Arc<Statement>,
    /// The form of the statement that was described in its place. `None` while the client's Parse awaits a reply.
    pub described: Option<Arc<Rewrite>>,
}

impl Link {
    /// Withholds a Parse, if the server keeps a rewritten form of its statement. Returns whether it has.
    pub(crate) fn withhold_parse(&mut self, Parsed { name, statement, .. }: &Parsed) -> bool {
        // The text must be ASCII, because the server counts an error's position in characters of its own encoding. It must also
        // have no name that only a new Parse checks, such as a schema that needs a privilege.
        let is_candidate = name.is_empty()
            && self.statements.own.has_rewritten(statement)
            && statement.has_removable_tag()
            && statement.text.is_ascii()
            && statement.plan.has_only_plain_names();

        // Even a candidate's Parse is not withheld after an error (`can_run`), while a failed batch is being repeated
        // (`is_pending`), or in XA mode, whose branches need no row images.
        if !is_candidate
            || !self.can_run()
            || self.replay.is_pending()
            || self.resource.backend.mode() == Mode::Xa
        {
            return false;
        }

        // Record the statement as the client's unnamed one. The flag says that its Parse follows an Execute of the same batch.
        // If that batch's commit fails, the client never gets this ParseComplete, so the statement must then be closed.
        self.statements.parse_withheld(statement, self.batch.has_executed());

        // Close the server's previous unnamed statement.
        self.pipeline.close(b'S', "");
        true
    }

    /// Queues the Describe that answers a withheld Parse. The server has this `rewrite` of its statement under this name.
    pub(crate) fn describe_in_place_of_parse(&mut self, name: &str, rewrite: &Arc<Rewrite>) {
        if let Some(withheld) =
            self.statements.withheld.as_mut().filter(|withheld| withheld.described.is_none())
        {
            withheld.described = Some(rewrite.clone());
            self.pipeline.describe_statement(name, ReplyAction::AnswerParse);
        }
    }

    /// Queues a withheld Parse after all, if the client awaits its reply.
    pub(crate) fn send_awaited_parse(&mut self) {
        if let Some(statement) = self.statements.take_awaited_parse() {
            self.pipeline.parse("", statement.sent(), &statement.types, ReplyAction::Pass);
        }
    }

    /// Queues what must precede a message that binds or describes the client's statement with this name. That is a withheld
    /// Parse, either because the client still awaits its reply, or because the message needs the unnamed statement. In the second
    /// case the client has had its ParseComplete, so the reply is dropped.
    pub(crate) fn before_use_of(&mut self, name: &[u8]) {
        self.send_awaited_parse();
        if let Some(WithheldParse { statement, .. }) =
            self.statements.withheld.as_ref().filter(|_| name.is_empty())
        {
            self.pipeline.parse("", statement.sent(), &statement.types, ReplyAction::DropUnlessError);
        }
    }

    /// Binds one of the client's statements.
    pub(crate) fn bind(&mut self, bind: &Bind, action: ReplyAction) {
        self.before_use_of(&bind.statement);
        self.pipeline.bind(bind, action);
    }

    /// Binds one of the client's portals anew, so that the proxy can repeat its statement. The reply to that Bind is dropped
    /// unless it is an error.
    pub(crate) fn rebind(&mut self, bind: &Bind) {
        if !bind.portal.is_empty() {
            self.pipeline.close(b'P', &String::from_utf8_lossy(&bind.portal));
        }
        self.bind(bind, ReplyAction::DropUnlessError);
    }

    /// The Describe in place of a Parse has failed with this error, which is in the reply. The error's position is in the
    /// rewritten text, so this moves it to the same place in the client's text. The client's unnamed statement is forgotten, as
    /// after a failed Parse.
    pub(crate) fn withheld_parse_failed(&mut self, error: &Message) {
        let Some(WithheldParse { statement, described: Some(rewrite) }) = self.statements.withheld.take()
        else {
            return;
        };
        self.statements.remove(b"");
        if let Some(start) = memchr::memmem::rfind(&self.reply.bytes, &error.frame) {
            let moved = with_moved_position(error, |offset| {
                rewrite.source_of_body_offset(statement.values(), offset)
            });
            self.reply.bytes.splice(start..start + error.frame.len(), moved);
        }
    }
}

/// An ErrorResponse whose position is at another offset. It has no position if `new_offset` gives none.
fn with_moved_position(error: &Message, new_offset: impl Fn(usize) -> Option<usize>) -> Vec<u8> {
    // A position counts from 1.
    let new_position = |digits: &[u8]| {
        let position: usize = std::str::from_utf8(digits).ok()?.parse().ok()?;
        Some(new_offset(position.checked_sub(1)?)? + 1)
    };
    let mut body = Vec::new();
    for field in fields(error.body()).filter(|field| !field.is_empty()) {
        // `P` is the field with the position.
        match field.strip_prefix(b"P").map(new_position) {
            None => body.extend(field),
            Some(Some(position)) => body.extend(format!("P{position}").bytes()),
            Some(None) => continue,
        }
        body.push(0);
    }
    body.push(0);
    build::framed(b'E', &body)
}
