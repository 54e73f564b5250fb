//! What a stored procedure or function does, from the tokens of its definition. The result over-approximates.

use super::{Names, TableName, blocks::blocks, may_commit, names_in, stored_code::Body};
use crate::mysql::sql::{SqlMode, tokens};
use crate::token::Kind;

const UNREADABLE: &str = "has a definition that cannot be analysed";
const CONTROLS: &str = "has transaction control, DDL, dynamic SQL or an administrative statement";
const SETS: &str = "changes a setting";

/// Keywords of such statements, besides those that [`may_commit`] finds.
const CONTROL_WORDS: &str =
    "ROLLBACK SAVEPOINT PREPARE CREATE DROP LOAD KILL PURGE CHANGE OUTFILE DUMPFILE UNLOCK";
/// Those that may also be names, each with the words that follow it in a statement.
const CONTROL_PAIRS: [(&str, &str); 5] = [
    ("START STOP", "SLAVE REPLICA ALL GROUP_REPLICATION"),
    ("LOCK CLONE", "INSTANCE LOCAL"),
    ("BACKUP", "STAGE LOCK"),
    ("IMPORT", "TABLE"),
    ("RESET", "PERSIST"),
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
    /// All its names, among which are the functions and views that it uses.
    pub names: Names,
}

impl RoutineEffects {
    /// Reads the output of SHOW CREATE PROCEDURE or FUNCTION, or a CALL statement. The error says what else it may do, and can
    /// follow "it".
    pub fn of(sql: &[u8], mode: SqlMode) -> Result<Self, &'static str> {
        let all = tokens(sql, mode).map_err(|_| UNREADABLE)?;
        if all.iter().any(|token| token.conditional) {
            return Err(UNREADABLE);
        }

        // Skip the definer and the name, up to the list of parameters.
        let mut body = Body { sql, tokens: &all };
        let mut variables = Vec::new();
        if body.is(0, "CREATE") {
            let open = all.iter().position(|token| token.is_punct(sql, b'(')).ok_or(UNREADABLE)?;
            body.tokens = &all[open..];
            let names = body.items(1).into_iter().map(|at| at + usize::from(body.is(at, "IN OUT INOUT")));
            variables.extend(names.filter_map(|at| body.name(at)));
        }
        let text = &sql[body.tokens.first().ok_or(UNREADABLE)?.start..];
        if may_commit(text, mode) != Some(false) {
            return Err(CONTROLS);
        }

        let mut effects = Self { names: names_in(text, mode).ok_or(UNREADABLE)?, ..Self::default() };
        for tokens in body.tokens.split(|token| token.is_punct(sql, b';')) {
            effects.add(&Body { sql, tokens }, &mut variables)?;
        }
        Ok(effects)
    }

    /// Adds one statement, which may follow the heads of compound statements such as `IF … THEN`. `variables` are the parameters and
    /// the local variables declared so far.
    fn add(&mut self, part: &Body<'_>, variables: &mut Vec<String>) -> Result<(), &'static str> {
        let mut set_is_clause = false;
        for (at, token) in part.tokens.iter().enumerate() {
            let is_pair = |first, second| part.is(at, first) && part.is(at + 1, second);
            if part.is(at, CONTROL_WORDS)
                || CONTROL_PAIRS.iter().any(|&(first, second)| is_pair(first, second))
                || part.is(at, "BINLOG") && part.has_kind(at + 1, Kind::String)
            {
                return Err(CONTROLS);
            } else if is_pair("LANGUAGE", "JAVASCRIPT") {
                return Err(UNREADABLE);
            } else if token.kind == Kind::Variable {
                // The proxy's own settings are user variables.
                if String::from_utf8_lossy(token.text(part.sql)).to_lowercase().contains("atone_") {
                    return Err(SETS);
                }
            } else if part.starts_write(at) {
                self.written.push(part.target(at).ok_or("has a write that names several tables")?);
                set_is_clause = true;
            } else if is_pair("FOR", "UPDATE SHARE") || is_pair("LOCK", "IN") {
                let queries = blocks(part.sql, part.tokens).ok_or(UNREADABLE)?;
                self.locked.extend(queries.into_iter().flat_map(|query| query.tables).map(|(name, _)| name));
            } else if part.is(at, "CALL") {
                let (name, last) = part.qualified_name(at + 1).ok_or(UNREADABLE)?;
                if part.is_punct(last + 1, b'.') {
                    return Err("calls a package");
                }
                self.procedures.push(name);
            } else if part.is(at, "DECLARE") {
                let more = (at + 3..).step_by(2).take_while(|name| part.is_punct(name - 1, b','));
                variables.extend(more.chain([at + 1]).filter_map(|name| part.name(name)));
            } else if part.is(at, "SIGNAL RESIGNAL") {
                set_is_clause = true;
            } else if part.is(at, "SET") && !set_is_clause && part.sets_setting(at, variables) {
                return Err(SETS);
            }
        }
        Ok(())
    }
}

impl Body<'_> {
    /// Whether the SET at this token assigns anything but local and user variables. A name that is not declared is a system variable.
    fn sets_setting(&self, set: usize, variables: &[String]) -> bool {
        let is_in_type = self.is_punct(set + 1, b'(') || set > 0 && self.is(set - 1, "CHARACTER CHAR");
        let is_harmless = |at: usize| {
            let is_declared = |name: String| variables.iter().any(|known| known.eq_ignore_ascii_case(&name));
            let is_user_variable =
                self.has_kind(at, Kind::Variable) && !self.tokens[at].text(self.sql).starts_with(b"@@");
            (is_user_variable || self.name(at).is_some_and(is_declared)) && self.has_kind(at + 1, Kind::Punct)
        };
        !is_in_type && !self.items(set + 1).into_iter().all(is_harmless)
    }

    /// The first token of each item in the list that starts at this token.
    fn items(&self, first: usize) -> Vec<usize> {
        let mut items = vec![first];
        let mut depth = 0;
        for at in first..self.tokens.len() {
            depth += i32::from(self.is_punct(at, b'(')) - i32::from(self.is_punct(at, b')'));
            if depth < 0 {
                break;
            } else if depth == 0 && self.is_punct(at, b',') {
                items.push(at + 1);
            }
        }
        items
    }

    fn has_kind(&self, at: usize, kind: Kind) -> bool {
        self.tokens.get(at).is_some_and(|token| token.kind == kind)
    }
}
