//! What a stored procedure or function does, from the tokens of its definition. The result may list more than the routine does,
//! but never less.
//!
//! In a global transaction, the proxy must know each table that a routine writes or locks, and that the routine neither ends the
//! local transaction nor changes a setting. If the definition does not make that certain, the analysis returns an error with the
//! reason.
//!
//! A list of words, as in `is(at, "A B")`, means any one of them. In a phrase, the words follow each other, and `|` separates
//! alternatives.

use super::{
    Names, TableName, may_commit, names_in,
    selection::tables_read,
    stored_code::{starts_write, target},
};
use crate::{
    mysql::sql::{SqlMode, token_list},
    outline::{Outline, is_locking_clause},
    token::{Cursor, Kind},
};

/// The reasons for an error are this constant, `CONTROLS` and `SETS`. Each completes a sentence that begins with "it".
const UNREADABLE: &str = "has a definition that cannot be analysed";
const CONTROLS: &str = "has transaction control, DDL, dynamic SQL or an administrative statement";
const SETS: &str = "changes a setting";

/// The keywords that give the error `CONTROLS`, besides those that [`may_commit`] finds.
const CONTROL_WORDS: &str =
    "ROLLBACK SAVEPOINT PREPARE CREATE DROP LOAD KILL PURGE CHANGE OUTFILE DUMPFILE UNLOCK";
/// More such keywords. These may also be names, so each counts only with the word that follows it in a statement.
const CONTROL_PHRASES: [&str; 5] = [
    "START|STOP SLAVE|REPLICA|ALL|GROUP_REPLICATION",
    "LOCK|CLONE INSTANCE|LOCAL",
    "BACKUP STAGE|LOCK",
    "IMPORT TABLE",
    "RESET PERSIST",
];

/// The effects of one routine, without those of the routines that it calls.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoutineEffects {
    /// The tables that it writes.
    pub written: Vec<TableName>,
    /// The tables in its locking reads.
    pub locked: Vec<TableName>,
    /// The procedures that it calls.
    pub procedures: Vec<TableName>,
    /// All names that occur in it, among which are the functions and views that it uses.
    pub names: Names,
}

impl RoutineEffects {
    /// Reads the output of SHOW CREATE PROCEDURE or FUNCTION, or a CALL statement. The error says what else the routine may do,
    /// as the rest of a sentence that begins with "it".
    pub fn of(sql: &[u8], mode: SqlMode) -> Result<Self, &'static str> {
        let list = token_list(sql, mode).map_err(|_| UNREADABLE)?;
        let mut body = list.cursor();

        // A token is `conditional` if it stands in a version comment (`/*! … */`), which the server may skip.
        if body.is_empty() || body.tokens().iter().any(|token| token.conditional) {
            return Err(UNREADABLE);
        }

        // Skip the definer and the name, up to the list of parameters, and note the parameters' names as variables.
        let mut variables = Vec::new();
        if body.is(0, "CREATE") {
            body = body.skip(body.indexes().find(|at| body.is_punct(*at, b'(')).ok_or(UNREADABLE)?);
            let parameters = body.inside(0).ok_or(UNREADABLE)?.items();
            variables.extend(parameters.into_iter().filter_map(|one| one.after("IN OUT INOUT").name(0)));
        }
        let text = &sql[body.bytes().start..];
        if may_commit(text, mode) != Some(false) {
            return Err(CONTROLS);
        }

        let mut effects = Self { names: names_in(text, mode).ok_or(UNREADABLE)?, ..Self::default() };
        for part in body.statements() {
            effects.add(part, &mut variables)?;
        }
        Ok(effects)
    }

    /// Adds one statement, which may follow the heads of compound statements such as `IF … THEN`. `variables` are the parameters and
    /// the local variables declared so far.
    fn add(&mut self, part: Cursor<'_>, variables: &mut Vec<String>) -> Result<(), &'static str> {
        // After UPDATE, INSERT or SIGNAL, a SET is a clause of that statement, and changes no setting.
        let mut set_is_clause = false;
        for at in part.indexes() {
            if part.is(at, CONTROL_WORDS)
                || CONTROL_PHRASES.iter().any(|phrase| part.is_phrase(at, phrase))
                || part.is(at, "BINLOG") && part.kind(at + 1) == Some(Kind::String)
            {
                return Err(CONTROLS);
            } else if part.is_phrase(at, "LANGUAGE JAVASCRIPT") {
                return Err(UNREADABLE);
            } else if part.kind(at) == Some(Kind::Variable) {
                // The proxy's own settings are user variables.
                if String::from_utf8_lossy(part.spelling(at)).to_lowercase().contains("atone_") {
                    return Err(SETS);
                }
            } else if starts_write(part, at) {
                self.written.push(target(part.skip(at))?);
                set_is_clause = true;
            } else if is_locking_clause(part, at) {
                // Every table that the statement reads counts as locked, whichever of its queries has the clause.
                self.locked.extend(tables_read(&Outline::in_routine(part)).ok_or(UNREADABLE)?);
            } else if part.is(at, "CALL") {
                // A name of three parts is `schema.package.procedure`.
                if part.end_of_name(at + 1) > at + 3 {
                    return Err("calls a package");
                }
                self.procedures.push(TableName::at(part, at + 1).ok_or(UNREADABLE)?);
            } else if part.is(at, "DECLARE") {
                // `DECLARE a, b, c INT` has a name at every second token.
                let more = (at + 3..).step_by(2).take_while(|name| part.follows_punct(*name, b','));
                variables.extend(more.chain([at + 1]).filter_map(|name| part.name(name)));
            } else if part.is(at, "SIGNAL RESIGNAL") {
                set_is_clause = true;
            } else if part.is(at, "SET") && !set_is_clause && sets_setting(part, at, variables) {
                return Err(SETS);
            }
        }
        Ok(())
    }
}

/// Whether the SET at this token assigns anything but local and user variables. A name that is not declared is a system variable.
fn sets_setting(part: Cursor<'_>, set: usize, variables: &[String]) -> bool {
    // The type `SET('a', 'b')` and the attribute `CHARACTER SET` assign nothing.
    let is_in_type = part.is_punct(set + 1, b'(') || part.follows(set, "CHARACTER CHAR");

    // An item is harmless if it assigns a user variable or a declared one, and `=` or `:=` follows the name directly. In
    // `SET SESSION x = 1`, the first word is a scope, and no variable.
    let is_harmless = |item: Cursor<'_>| {
        let is_declared = |name: String| variables.iter().any(|known| known.eq_ignore_ascii_case(&name));
        let is_user_variable = item.kind(0) == Some(Kind::Variable) && !item.spelling(0).starts_with(b"@@");
        (is_user_variable || item.name(0).is_some_and(is_declared)) && item.kind(1) == Some(Kind::Punct)
    };
    !is_in_type && !part.skip(set + 1).items().into_iter().all(is_harmless)
}
