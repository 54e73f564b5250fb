//! Classifies how a trigger computes a value from its row: by choosing among values, by joining them into a text, or as the
//! difference between two versions of a column. Each of these has a result whose size follows from the columns' types.
//!
//! The size matters because an undo fires the trigger, and must not fail on a value that does not fit its column. A `Term` is an
//! expression of the trigger as a list of parts. A `Part` is `OLD.column`, `NEW.column`, or any other token
//! (`super::row_changes`).

use super::row_changes::{Part, Term};

/// The words and functions that only compare values, or choose among them.
const CHOOSING: &str = "null default true false is not and or in case when then else end if ifnull coalesce nullif ( ) , = < > !";

/// The functions that make a text of their arguments.
const JOINING: &str = "concat concat_ws quote lower upper json_object json_array";

/// The functions that return a value of the session, such as the time or the user.
const OF_SESSION: &str = "now current_timestamp current_date current_time localtime localtimestamp curdate curtime sysdate \
    utc_timestamp unix_timestamp user current_user session_user system_user connection_id database uuid uuid_short";

/// No value of the session is longer than an account's name: 32 characters of user, `@`, and 255 of host.
pub const SESSION_TEXT_LENGTH: usize = 288;

/// How a value follows from the trigger's row.
#[derive(Debug, PartialEq, Eq)]
pub enum Computation<'a> {
    /// It is a constant, a value of the session, or the value of one of these columns, as in `IFNULL(OLD.note, '')`.
    Chosen(Vec<&'a String>),
    /// It is a text of the values of these columns, and of at most this many other characters, as in
    /// `CONCAT(OLD.a, ': ', NEW.a)`.
    Joined(Vec<&'a String>, usize),
    /// It is the difference between both versions of this column, as in `NEW.n - OLD.n`.
    Difference(&'a String),
    /// Any other form.
    Unlisted,
}

/// Whether a part is one of the space-separated words or signs in `list`.
fn is_among(part: Option<&Part>, list: &str) -> bool {
    part.is_some_and(|part| part.is_among(list))
}

impl Term {
    /// How it follows from the trigger's row.
    pub fn computation(&self) -> Computation<'_> {
        let parts = &self.0;

        // `one` and `other` are the row's versions, `OLD` or `NEW`.
        if let [Part::Column(one, name), Part::Other(sign), Part::Column(other, same)] = &parts[..]
            && sign == "-"
            && one != other
            && name == same
        {
            return Computation::Difference(name);
        }

        // Otherwise every part must be a column, a literal, or a word of `CHOOSING`, `JOINING` or `OF_SESSION`. Add up the length
        // of the parts that are no columns. That bounds the characters which they can add to a text.
        let mut columns = Vec::new();
        let mut is_joined = false;
        let mut length = 0;
        for (at, part) in parts.iter().enumerate() {
            let previous = at.checked_sub(1).map(|at| &parts[at]);
            let next = parts.get(at + 1);
            match part {
                // A comparison gives 0 or 1, whatever the column holds.
                Part::Column(..) if is_among(previous, "= < >") || is_among(next, "= < > ! is in") => {}
                Part::Column(_, name) => columns.push(name),
                Part::Other(text) => {
                    let is_number = |part: Option<&Part>| matches!(part, Some(Part::Other(text)) if text.parse::<f64>().is_ok());
                    // A minus is allowed as the sign of a number, but not as a subtraction.
                    let is_sign = text == "-"
                        && is_number(next)
                        && (at == 0 || is_among(previous, "( , = < > then else"));
                    let is_literal = text.starts_with(['\'', '"']) || is_number(Some(part));
                    is_joined |= is_among(Some(part), JOINING);
                    if !is_sign
                        && !is_literal
                        && ![CHOOSING, JOINING, OF_SESSION].iter().any(|list| is_among(Some(part), list))
                    {
                        return Computation::Unlisted;
                    }
                    length += if is_among(Some(part), OF_SESSION) { SESSION_TEXT_LENGTH } else { text.len() };
                }
            }
        }
        // A text without columns, such as `CONCAT('by ', USER())`, does not depend on the row. It counts as a constant or a value
        // of the session.
        if is_joined && !columns.is_empty() {
            Computation::Joined(columns, length)
        } else {
            Computation::Chosen(columns)
        }
    }
}
