//! The CREATE TRIGGER statement of a trigger, and the condition by which a trigger skips the undo.
//!
//! An undo fires triggers like any other write. A trigger can be *converted* so that it does nothing then: its body is put inside
//! an IF that is false if the service account has set `@atone_undo`. This module recognizes that IF, and writes the statements of
//! the conversion. A `TriggerForm` describes what a body assigns and writes.
//!
//! A list of words, as in `is(at, "A B")`, means any one of them. `is_phrase` wants them in sequence, with `|` between
//! alternatives.

use super::{RowChange, TriggerForm, expression::find, statements::form_of};
use crate::mysql::sql::{SqlMode, hex, identifier, quoted, token_list, tokens};
use crate::token::{Cursor, Kind, Token};

/// The user variable that is set during an undo.
pub const UNDO_VARIABLE: &str = "@atone_undo";

/// The session's user name, as bytes, so that it is compared exactly. `USER()` gives `name@host`, whereas `CURRENT_USER()` would
/// give the trigger's definer. A name may contain `@`, so it ends at the last one.
const USER_NAME: &str = "CAST(LEFT(USER(), CHAR_LENGTH(USER()) - LOCATE('@', REVERSE(USER()))) AS BINARY)";

/// The trigger that keeps the place of another while that is replaced.
const PLACEHOLDER: &str = "atone_placeholder";

/// The parts of a statement that SHOW CREATE TRIGGER has returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TriggerSource {
    /// `CREATE DEFINER = … TRIGGER`.
    create: String,
    /// From BEFORE or AFTER to `FOR EACH ROW`.
    event: String,
    /// The condition that is false during an undo.
    outside_undo: String,
    /// The body.
    pub body: String,
    /// What the body does. `None` if its statements are not understood.
    pub form: Option<TriggerForm>,
    /// What the body's writes do to rows. It is empty if `form` is `None`.
    pub row_changes: Vec<RowChange>,
}

impl TriggerSource {
    /// Reads a definition under the `sql_mode` of its creation. `service_user` is the user name under which undos run.
    pub fn read(sql: &str, mode: SqlMode, service_user: &str) -> Option<Self> {
        let list = token_list(sql, mode).ok()?;
        let code = list.cursor();

        // Split it: `CREATE … TRIGGER name BEFORE|AFTER … FOR EACH ROW [FOLLOWS|PRECEDES other] body`.
        let name = find(code, "TRIGGER")? + 1;
        let event = code.top_level().find(|at| code.is_phrase(*at, "BEFORE|AFTER INSERT|UPDATE|DELETE"))?;
        // `+ 2` skips `EACH ROW`.
        let event_end = find(code, "EACH")? + 2;
        let event = code.before(event_end).skip(event);
        // `follows:` would be a label of the body.
        let has_position = code.is(event_end, "FOLLOWS PRECEDES") && !code.is_punct(event_end + 1, b':');
        let body = code.skip(event_end + if has_position { 2 } else { 0 }).without_semicolons();

        // Any account can set the variable, so the condition also tests the user. A name whose quoting would depend on `sql_mode`
        // is written in hex.
        let user = quoted(service_user).unwrap_or_else(|| hex(service_user.as_bytes()));
        let outside_undo = format!("{UNDO_VARIABLE} IS NULL OR {USER_NAME} <> {user}");
        // MariaDB's `UPDATE OF column` fires only for some statements. `form_of` must be told, because the body does not show
        // that.
        let is_conditional = event.has("OF");
        // A trigger that is already converted is described by what is inside its IF.
        let skipping = inside_if(body, &outside_undo).and_then(|inner| form_of(inner, is_conditional));
        let read = match skipping {
            Some((form, changes)) => Some((TriggerForm { skips_undo: true, ..form }, changes)),
            None => form_of(body, is_conditional),
        };
        let (form, row_changes) = read.unzip();
        Some(Self {
            create: code.before(name).text().to_owned(),
            event: event.text().to_owned(),
            outside_undo,
            body: body.text().to_owned(),
            form,
            row_changes: row_changes.unwrap_or_default(),
        })
    }

    /// Whether it is a BEFORE trigger. Such a trigger also fires for a row that is then skipped, or that an upsert updates
    /// instead of inserting it.
    pub fn fires_before(&self) -> bool {
        self.event.starts_with(['B', 'b'])
    }

    /// The statements that turn a BEFORE trigger into an AFTER trigger, which sees only the rows that are really stored. They
    /// need a write lock on its table.
    pub fn conversion_to_after(&self, name: &str) -> [String; 4] {
        let Self { create, body, .. } = self;
        let name = identifier(name);
        let event = format!("AFTER{}", &self.event["BEFORE".len()..]);
        [
            // This fails, before anything is dropped, if the account may not create a trigger with this definer and body.
            format!("{create} {PLACEHOLDER} {event}\nIF FALSE THEN\n{body};\nEND IF"),
            format!("DROP TRIGGER {name}"),
            format!("{create} {name} {event}\n{body}"),
            format!("DROP TRIGGER {PLACEHOLDER}"),
        ]
    }

    /// The statements that replace the trigger by one that skips the undo. They need a write lock on its table.
    ///
    /// A placeholder, which does nothing, keeps the trigger's place in the order of firing. Its creation also fails, before anything is
    /// dropped, if the account may not create a trigger with this definer and body.
    pub fn conversion(&self, name: &str) -> [String; 6] {
        let Self { create, event, outside_undo, body, .. } = self;
        let name = identifier(name);
        [
            // MySQL 9 may not find the trigger that FOLLOWS names until other DDL has run on the locked table.
            format!("{create} {PLACEHOLDER} {event} DO 0"),
            format!("DROP TRIGGER {PLACEHOLDER}"),
            format!("{create} {PLACEHOLDER} {event} FOLLOWS {name}\nIF FALSE THEN\n{body};\nEND IF"),
            format!("DROP TRIGGER {name}"),
            format!("{create} {name} {event} FOLLOWS {PLACEHOLDER}\nIF {outside_undo} THEN\n{body};\nEND IF"),
            format!("DROP TRIGGER {PLACEHOLDER}"),
        ]
    }
}

/// The tokens between `IF condition THEN` at the start of a body and `END IF` at its end. BEGIN and END may enclose that IF.
///
/// The result may be more than one branch, as in `… ELSE …` or `… END IF; IF …`. `form_of` rejects it then, because it is no list
/// of statements.
fn inside_if<'a>(mut body: Cursor<'a>, condition: &str) -> Option<Cursor<'a>> {
    if body.is(0, "BEGIN") && body.is(body.len() - 1, "END") {
        body = body.part(1..body.len() - 1).without_semicolons();
    }
    let head = format!("IF {condition} THEN");
    let expected = tokens(head.as_bytes(), SqlMode::default()).ok()?;
    let is_same = |(found, expected): (&Token, &Token)| {
        let text = found.text(body.sql());
        match expected.kind {
            Kind::String => text == expected.text(head.as_bytes()),
            _ => text.eq_ignore_ascii_case(expected.text(head.as_bytes())),
        }
    };
    let end = body.len().checked_sub(2).filter(|end| *end > expected.len())?;
    let is_enclosed = body.tokens().iter().zip(&expected).all(is_same) && body.is_phrase(end, "END IF");
    is_enclosed.then(|| body.before(end).skip(expected.len()))
}
