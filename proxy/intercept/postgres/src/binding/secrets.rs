//! Overwrites the [secret](atone_sql::secret) part of an xid in an intercepted message, once the session has read that xid.
//!
//! Whoever has a whole xid can join or roll back its transaction, and the server would show it in its logs and in
//! `pg_stat_activity`.

use crate::statement::{Statement, Subject};
use atone_proxy_io::wire::postgres::{Bind, HEADER, Message};
use atone_sql::secret::{self, Secrets, masked};

/// The message with its secrets overwritten, or `None` if it has none. `about` has the statements that the message names. Their
/// text is masked already, so a Query or Parse only gets that text.
pub(crate) fn without_secrets(message: &Message, about: &Subject) -> Option<Message> {
    let frame = if let Subject::Bind(Some(statement)) = about {
        masked(&message.frame, &secrets_of_bind(message, statement)?)
    } else {
        let (offset, text) = about.masked_text()?;
        let mut frame = message.frame.to_vec();
        frame[HEADER + offset..][..text.len()].copy_from_slice(text);
        frame
    };
    Some(Message { tag: message.tag, frame: frame.into() })
}

/// Where a Bind has the secret, in the parameter of `set_config('atone.xid', $1, true)`. `None` if the statement may use the xid
/// as data too, which must not change.
fn secrets_of_bind(message: &Message, statement: &Statement) -> Option<Secrets> {
    let settings = &statement.carried().settings;
    if settings.is_empty() {
        return None;
    }
    let values = Bind::read(message.body())?.values;
    let text_of = |index: usize| Some(String::from_utf8_lossy(values.get(index)?.as_deref()?).into_owned());
    let (index, xid) =
        settings.iter().find_map(|setting| setting.parameter().zip(setting.xid(text_of).ok()?))?;

    // Masking is safe only if the xid occurs once in the message, and the statement uses its parameter once.
    let secrets = Secrets::from_iter(secret::within(&message.frame, 0..message.frame.len(), &xid));
    let uses = statement.text.matches(&format!("${}", index + 1)).count();
    (secrets.len() == 1 && uses == 1).then_some(secrets)
}
