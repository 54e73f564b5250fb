//! The variables of a routine's body: which names may be one, and which of them may be assigned.
//!
//! Both sets may have too many names, but never too few. Declarations stand outside the queries and writes, so each name outside
//! those counts as a variable. Each such use of a name also counts as an assignment, unless it stands where only a value can.
//!
//! Assignments matter because a constant that a caller passes holds throughout the body only if its parameter is never assigned.
//!
//! For example, in `IF total > 0 THEN total := 0; END IF` the first `total` follows IF and is a value. The second may be
//! assigned. A *block* is one query or write (`crate::outline`). A list of words, as in `is(at, "A B")`, means any one of them.

use crate::{
    condition::folded_name,
    outline::{Block, ClauseKind, Outline},
    token::{Cursor, Kind},
};
use std::collections::BTreeSet;

/// The keywords after which a name is a value.
const BEFORE_VALUE: &str = "IF ELSIF ELSEIF WHILE UNTIL WHEN CASE AND OR NOT RETURN BETWEEN";

/// The keywords of statements that may assign or declare a name within parentheses.
const BINDS_ARGUMENTS: &str = "DECLARE CURSOR";

/// The names in one body. All are [folded](folded_name), which is the form in which the server compares them.
#[derive(Default)]
pub(super) struct Variables {
    /// The names that may be variables.
    pub declared: BTreeSet<String>,
    /// The names, also dotted ones, that may be given a value or declared anew.
    pub assigned: BTreeSet<String>,
}

impl Variables {
    /// Adds the names in one `piece` of the body, which is the tokens between two semicolons.
    pub(super) fn add(&mut self, piece: &Outline<'_>) {
        let all = piece.cursor();
        let blocks = piece.blocks().unwrap_or_default();

        // A name in parentheses is normally a value, but a declaration may have parameters there, as in `c CURSOR (id int)`.
        let passes_values = !all.has(BINDS_ARGUMENTS);
        let mut depth = 0_usize;
        for at in all.indexes() {
            depth = (depth + usize::from(all.is_punct(at, b'(')))
                .saturating_sub(usize::from(all.is_punct(at, b')')));
            if !(all.is_name(at) || all.kind(at) == Some(Kind::Param)) || all.follows_punct(at, b'.') {
                continue;
            }
            let tokens = all.dotted_name(at);
            let Some(name) = folded_name(tokens) else { continue };

            // Within a query or write, only a name after INTO can be declared or assigned.
            let is_target = |block: &Block| {
                block.clause(ClauseKind::Into).is_some_and(|clause| clause.span.contains(&at))
            };
            let is_in_block = blocks.iter().any(|block| block.span.contains(&at));
            if is_in_block && !blocks.iter().any(is_target) {
                continue;
            }
            if tokens.len() == 1 {
                self.declared.insert(name.clone());
            }
            // A target of INTO is assigned. So may any other name be, unless it is certainly a value: it follows an operator, is
            // an argument in parentheses, or stands in a RAISE.
            if is_in_block || !(follows_operator(all, at) || depth > 0 && passes_values || all.is(0, "RAISE"))
            {
                // A label may qualify a variable, so `pay.id := 1` also counts for `id`. `new.id` is a field of the trigger's row
                // instead.
                self.assigned.extend(
                    name.split_once('.')
                        .filter(|(first, _)| *first != "new")
                        .map(|(_, rest)| rest.to_owned()),
                );
                self.assigned.insert(name);
            }
        }
        // An alias is another name for its variable. A trigger that returns another row replaces NEW.
        let aliased = all.indexes().filter(|at| all.follows(*at, "FOR") && all.follows(at - 1, "ALIAS"));
        self.assigned.extend(aliased.filter_map(|at| folded_name(all.dotted_name(at))));
        let returns_other_row =
            |at: usize| all.is(at, "RETURN") && !(all.is(at + 1, "NEW OLD NULL") && at + 2 == all.len());
        if all.indexes().any(returns_other_row) {
            self.assigned.insert(RETURNED_ROW.to_owned());
        }
    }
}

/// Among the assigned names, this says that the body may return something other than NEW, OLD or NULL.
pub(super) const RETURNED_ROW: &str = "";

/// Whether the token before this one shows that it is a value.
fn follows_operator(tokens: Cursor<'_>, at: usize) -> bool {
    at > 0 && tokens.is_any_punct(at - 1, b"=<>+-*/|%") || tokens.follows(at, BEFORE_VALUE)
}
