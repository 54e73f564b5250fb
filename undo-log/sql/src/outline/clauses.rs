//! Reads one SELECT, TABLE, VALUES, UPDATE, DELETE or MERGE: splits it into its clauses, and reads each.
//!
//! The result is a `Block` of the *outline*, which is the structure of a statement: its query blocks, with their tables,
//! conditions and clauses (`crate::outline`). `K` is short for `ClauseKind`.
//!
//! The code works on a `Cursor`, which is a run of tokens with indexes from 0:
//!
//! * `is(at, "A B")` tests whether the token at that index is one of those keywords, and `follows` tests the token before it.
//!   `is_phrase(at, "A B|C")` tests for A followed by B or C.
//! * `part`, `before` and `skip` give a shorter cursor. `span` gives its place among the tokens of the whole text, which is what
//!   the outline stores.
//! * `top_level` and `find` skip what is in parentheses. `next(at)` is the index of the following token, or of the one after the
//!   closing parenthesis if `at` opens one.
//!
//! The `BlockReader` collects the blocks of the whole text, and `reader.expression(…)` hands it the subqueries of an expression.
//! `Unknown` is the error for syntax that is not understood.

use super::{
    Assignment, Block, Clause, ClauseKind, LockClause, LockStrength, LockWait, Unknown, Verb,
    conjuncts::conjuncts, queries::BlockReader, sources,
};
use crate::token::{Cursor, Dialect, Span};
use ClauseKind as K;

const SELECT_MODIFIERS: &str = "ALL DISTINCT DISTINCTROW HIGH_PRIORITY STRAIGHT_JOIN SQL_SMALL_RESULT SQL_BIG_RESULT \
    SQL_BUFFER_RESULT SQL_CACHE SQL_NO_CACHE SQL_CALC_FOUND_ROWS";

/// The clauses that end a query. They may come in any order.
const LAST_CLAUSES: &[ClauseKind] = &[K::Limit, K::Offset, K::Fetch, K::Procedure, K::Locking];

/// The clauses that a block may have, in their order. Those of one group may come in any order.
fn grammar(verb: Verb, dialect: Dialect) -> &'static [&'static [ClauseKind]] {
    match (verb, dialect) {
        (Verb::Select, _) => {
            &[&[K::From], &[K::Where], &[K::GroupBy], &[K::Having], &[K::Window], &[K::OrderBy], LAST_CLAUSES]
        }
        (Verb::Table | Verb::Values, _) => &[&[K::OrderBy], LAST_CLAUSES],
        (Verb::Update, Dialect::MySql) => {
            &[&[K::Set], &[K::Where], &[K::OrderBy], &[K::Limit], &[K::Returning]]
        }
        (Verb::Update, Dialect::Postgres) => &[&[K::Set], &[K::From], &[K::Where], &[K::Returning]],
        (Verb::Delete, _) => {
            &[&[K::From], &[K::Using], &[K::Where], &[K::OrderBy], &[K::Limit], &[K::Returning]]
        }
        (Verb::Insert | Verb::Replace | Verb::Merge, _) => &[&[K::Returning]],
    }
}

/// Whether FOR UPDATE, LOCK IN SHARE MODE or the like begins at this token.
pub(crate) fn is_locking_clause(tokens: Cursor<'_>, at: usize) -> bool {
    let is = |phrase: &str| tokens.is_phrase(at, phrase);
    match tokens.dialect() {
        Dialect::MySql => is("FOR UPDATE|SHARE") || is("LOCK IN SHARE"),
        Dialect::Postgres => is("FOR UPDATE|SHARE") || is("FOR NO KEY") || is("FOR KEY SHARE"),
    }
}

/// The kind of clause that begins at this token, if one does. `current` is the clause that has been read up to here.
pub(super) fn clause_at(tokens: Cursor<'_>, at: usize, current: Option<ClauseKind>) -> Option<ClauseKind> {
    const KEYWORDS: &str =
        "INTO SET FROM WHERE GROUP HAVING WINDOW ORDER LIMIT OFFSET FETCH PROCEDURE FOR LOCK RETURNING";
    // After AS, PostgreSQL takes any keyword for a name. FOR ORDER BY belongs to an index hint.
    if !tokens.is(at, KEYWORDS) || tokens.follows(at, "AS FOR") {
        return None;
    }
    let is_postgres = tokens.dialect() == Dialect::Postgres;
    let is_next = |words: &str| tokens.is(at + 1, words);
    Some(match &tokens.spelling(at).to_ascii_uppercase()[..] {
        b"INTO" => K::Into,
        // On PostgreSQL it may also name a column.
        b"SET" if current.is_none() && tokens.is(0, "UPDATE") => K::Set,
        // FROM is also a part of `IS [NOT] DISTINCT FROM`, and of the table function `ROWS FROM (…)`.
        b"FROM" if tokens.follows(at, "DISTINCT") && tokens.follows(at - 1, "IS NOT") => return None,
        b"FROM" if tokens.follows(at, "ROWS") && tokens.is_call(at) && current.is_some() => return None,
        b"FROM" => K::From,
        b"WHERE" => K::Where,
        b"GROUP" if is_next("BY") => K::GroupBy,
        b"HAVING" => K::Having,
        b"WINDOW" if tokens.is(at + 2, "AS") => K::Window,
        b"ORDER" if is_next("BY") => K::OrderBy,
        b"LIMIT" => K::Limit,
        // On MySQL it may also name a column. It is a clause there only after LIMIT, or as `OFFSET n ROWS`.
        b"OFFSET" if is_postgres || current == Some(K::Limit) || tokens.is(at + 2, "ROW ROWS") => K::Offset,
        b"FETCH" if is_next("FIRST NEXT") => K::Fetch,
        b"PROCEDURE" if !is_postgres => K::Procedure,
        b"RETURNING" => K::Returning,
        _ if is_locking_clause(tokens, at) => K::Locking,
        _ => return None,
    })
}

/// The clauses of a block, from the token `first` on. Fails unless `grammar` allows them in that order.
fn split(tokens: Cursor<'_>, first: usize, grammar: &[&[ClauseKind]]) -> Result<Vec<Clause>, Unknown> {
    let mut clauses: Vec<Clause> = Vec::new();
    // The index in `grammar` of the latest clause's group. It can only move forward.
    let mut group = 0;
    let mut has_join = false;
    for at in tokens.top_level().filter(|at| *at >= first) {
        let current = clauses.last().map(|clause| clause.kind);
        // After a join, USING begins that join's condition.
        has_join |= tokens.is(at, "JOIN STRAIGHT_JOIN");
        let is_using =
            tokens.is(at, "USING") && tokens.is(0, "DELETE") && current == Some(K::From) && !has_join;
        let Some(kind) = clause_at(tokens, at, current).or(is_using.then_some(K::Using)) else { continue };

        // INTO may stand anywhere in a query, which is a block whose grammar has `LAST_CLAUSES`. In a routine it also follows
        // RETURNING.
        let is_allowed_into =
            kind == K::Into && (grammar.contains(&LAST_CLAUSES) || current == Some(K::Returning));

        // Only a locking clause may occur twice. Every clause but INTO must be in the current group or a later one.
        let is_repeated = kind != K::Locking && clauses.iter().any(|clause| clause.kind == kind);
        match grammar[group..].iter().position(|kinds| kinds.contains(&kind)) {
            Some(later) if !is_repeated => group += later,
            None if is_allowed_into && !is_repeated => {}
            Some(_) | None => return Err(Unknown::at(tokens.skip(at), "a clause in an unexpected place")),
        }

        // The previous clause ends where this one begins. A clause's `span` includes its keywords, and its `body` does not.
        let span = tokens.skip(at).span();
        if let Some(previous) = clauses.last_mut() {
            previous.span.end = span.start;
            previous.body = previous.body.start.min(span.start)..span.start;
        }
        let keywords = if matches!(kind, K::GroupBy | K::OrderBy) { 2 } else { 1 };
        clauses.push(Clause { kind, span, body: tokens.skip(at + keywords).span() });
    }
    Ok(clauses)
}

/// The index of the first token after the verb and its modifiers.
pub(super) fn after_modifiers(tokens: Cursor<'_>, verb: Verb) -> usize {
    let modifiers = match (verb, tokens.dialect()) {
        (Verb::Select, Dialect::MySql) => SELECT_MODIFIERS,
        (Verb::Select, Dialect::Postgres) => "ALL DISTINCT",
        (Verb::Delete, Dialect::MySql) if tokens.is_phrase(1, "HISTORY FROM") => "HISTORY",
        (Verb::Delete, Dialect::MySql) => "LOW_PRIORITY QUICK IGNORE",
        (Verb::Merge, _) => "INTO",
        (_, Dialect::MySql) if verb.writes() => "LOW_PRIORITY HIGH_PRIORITY DELAYED IGNORE",
        _ => "",
    };
    let end = (1..).find(|at| !tokens.is(*at, modifiers)).unwrap_or(1);

    // PostgreSQL's `DISTINCT ON (…)` belongs to the modifiers too.
    if tokens.follows(end, "DISTINCT") && tokens.is(end, "ON") { tokens.next(end + 1) } else { end }
}

/// Reads a block that is no INSERT.
pub(super) fn block<'a>(
    reader: &mut BlockReader<'a>,
    verb: Verb,
    tokens: Cursor<'a>,
) -> Result<Block, Unknown> {
    let mut block = Block::new(verb, tokens.span());
    let first = after_modifiers(tokens, verb);
    let modifiers = tokens.part(1..first);
    block.modifiers = modifiers.span();
    reader.expression(modifiers)?;

    // The search for clauses begins at the index `last_clauses`. In a MERGE it passes over the actions, whose own clauses do not
    // concern its choice of rows.
    let last_clauses =
        if verb == Verb::Merge { tokens.find("RETURNING").unwrap_or(tokens.len()) } else { first };
    block.clauses = split(tokens, last_clauses, grammar(verb, tokens.dialect()))?;
    let head = before_clauses(tokens, &block).skip(first);
    let clause = |kind| block.clause(kind).map(|clause| tokens.at(&clause.body));
    let from = clause(K::From);
    let using = clause(K::Using);

    // Find the list of tables, and PostgreSQL's second list after FROM or USING. `head` is what stands between the verb's
    // modifiers and the first clause.
    let (tables, further_tables) = match (verb, tokens.dialect(), using) {
        (Verb::Select, ..) => {
            block.results = results(reader, head)?;
            (from, None)
        }
        (Verb::Values, ..) if !is_list_of_rows(head) => {
            return Err(Unknown::at(head, "a malformed VALUES list"));
        }
        (Verb::Values, ..) => {
            reader.expression(head)?;
            (None, None)
        }
        (Verb::Update, ..) if block.clause(K::Set).is_none() => {
            return Err(Unknown::at(head, "an UPDATE without SET"));
        }
        // `UPDATE t SET … [FROM more]`, or `TABLE t`
        (Verb::Table | Verb::Update, ..) => (Some(head), from),
        (Verb::Delete, ..) if from.is_none() => return Err(Unknown::at(head, "a DELETE without FROM")),
        // `DELETE FROM t [USING more]`
        (Verb::Delete, Dialect::Postgres, _) if head.is_empty() => (from, using),
        // `DELETE [targets] FROM tables`
        (Verb::Delete, Dialect::MySql, None) => {
            block.deleted = delete_targets(head)?;
            (from, None)
        }
        // `DELETE FROM targets USING tables`
        (Verb::Delete, Dialect::MySql, Some(_)) if head.is_empty() => {
            block.deleted = from.map_or(Ok(Vec::new()), delete_targets)?;
            (using, None)
        }
        // `MERGE INTO t USING source ON … WHEN …`
        (Verb::Merge, ..) => {
            let using = head.find("USING").ok_or_else(|| Unknown::at(head, "a MERGE without USING"))?;
            let is_action = |at: &usize| head.is(*at, "WHEN") && *at > using;
            let actions = head.outside_cases().find(is_action).unwrap_or(head.len());
            reader.expression(head.skip(actions))?;
            (Some(head.before(using)), Some(head.part(using + 1..actions)))
        }
        _ => return Err(Unknown::at(head, "a malformed write")),
    };
    block.tables = tables.map_or(block.tables, Cursor::span);
    for list in tables.into_iter().chain(further_tables) {
        sources::read(reader, list, &mut block)?;
    }
    read_clauses(reader, tokens, &mut block)?;
    Ok(block)
}

/// Reads the clauses of a block that are no lists of tables.
fn read_clauses<'a>(
    reader: &mut BlockReader<'a>,
    tokens: Cursor<'a>,
    block: &mut Block,
) -> Result<(), Unknown> {
    for clause in &block.clauses {
        let body = tokens.at(&clause.body);
        if body.is_empty() {
            return Err(Unknown::at(tokens.at(&clause.span), "an empty clause"));
        }
        match clause.kind {
            // The tables have been read already, and INTO has no expression.
            K::From | K::Using | K::Into => {}
            K::Set => block.assignments = assignments(reader, body)?,
            K::Where => {
                reader.expression(body)?;
                block.conjuncts = conjuncts(body);
            }
            K::Returning => block.results = results(reader, body)?,
            K::Locking => block.locking.push(lock_clause(tokens.at(&clause.span))?),
            _ => reader.expression(body)?,
        }
    }
    Ok(())
}

/// Reads tokens that are only a block's last clauses: the RETURNING of an INSERT, or what follows a query in parentheses.
pub(super) fn last_clauses<'a>(
    reader: &mut BlockReader<'a>,
    tokens: Cursor<'a>,
    block: &mut Block,
) -> Result<(), Unknown> {
    block.clauses = split(tokens, 0, grammar(block.verb, tokens.dialect()))?;
    if !before_clauses(tokens, block).is_empty() {
        return Err(Unknown::at(tokens, "an unknown clause"));
    }
    read_clauses(reader, tokens, block)
}

/// The tokens of a block before its first clause.
fn before_clauses<'a>(tokens: Cursor<'a>, block: &Block) -> Cursor<'a> {
    block.clauses.first().map_or(tokens, |first| tokens.before(first.span.start - tokens.span().start))
}

/// The items of a select list or of RETURNING.
fn results<'a>(reader: &mut BlockReader<'a>, list: Cursor<'a>) -> Result<Vec<Span>, Unknown> {
    reader.expression(list)?;
    Ok(if list.is_empty() { Vec::new() } else { list.items().into_iter().map(Cursor::span).collect() })
}

/// Whether these tokens can follow VALUES.
pub(super) fn is_list_of_rows(list: Cursor<'_>) -> bool {
    !list.is_empty() && list.top_level().all(|at| list.is_any_punct(at, b"(,") || list.is(at, "ROW"))
}

/// Reads `[schema.]table[.*], …`, and returns the index of each table's own name.
fn delete_targets(list: Cursor<'_>) -> Result<Vec<usize>, Unknown> {
    let target = |item: Cursor<'_>| {
        let has_star = item.follows_punct(item.len(), b'*') && item.follows_punct(item.len() - 1, b'.');
        let name = if has_star { item.before(item.len() - 2) } else { item };
        if !name.is_dotted_name() {
            return Err(Unknown::at(item, "a malformed target of a DELETE"));
        }
        Ok(name.span().end - 1)
    };
    if list.is_empty() {
        return Ok(Vec::new());
    }
    list.items().into_iter().map(target).collect()
}

/// Reads `column = value, …`.
pub(super) fn assignments<'a>(
    reader: &mut BlockReader<'a>,
    list: Cursor<'a>,
) -> Result<Vec<Assignment>, Unknown> {
    reader.expression(list)?;
    let read = |item: Cursor<'_>| {
        // MySQL assigns one column, perhaps with `:=` and a table's name. PostgreSQL may assign a list, `(a, b) = …`, or a part
        // of a column, as in `c.field` and `c[1]`. The column is the first token there.
        let sign = item.top_level().find(|at| item.is_punct(*at, b'='))?;
        let target_end = if item.follows_punct(sign, b':') { sign - 1 } else { sign };
        let target = item.before(target_end);
        let columns = match (item.dialect(), target.tuple()) {
            (Dialect::MySql, _) if target.is_dotted_name() => vec![target.skip(target.len() - 1)],
            (Dialect::MySql, _) => return None,
            (Dialect::Postgres, Some(columns)) => columns,
            (Dialect::Postgres, None) => vec![target],
        };
        let value = item.skip(sign + 1);
        let is_complete = !value.is_empty() && columns.iter().all(|column| column.is_name(0));
        let columns = columns.iter().map(|column| column.span().start).collect();
        is_complete.then(|| Assignment { target: target.span(), columns, value: value.span() })
    };
    let unknown = |item| Unknown::at(item, "an assignment that is not column = value");
    list.items().into_iter().map(|item| read(item).ok_or_else(|| unknown(item))).collect()
}

/// Reads `FOR strength [OF table, …] [NOWAIT | SKIP LOCKED | WAIT n]`, or the same with `LOCK IN SHARE MODE`.
fn lock_clause(tokens: Cursor<'_>) -> Result<LockClause, Unknown> {
    // The number is the count of keywords before the options, as 4 for `FOR NO KEY UPDATE`.
    let (strength, mut at) = match &tokens.spelling(1).to_ascii_uppercase()[..] {
        b"UPDATE" => (LockStrength::Update, 2),
        b"NO" if tokens.is(3, "UPDATE") => (LockStrength::Update, 4),
        b"SHARE" => (LockStrength::Share, 2),
        b"IN" if tokens.is(3, "MODE") => (LockStrength::Share, 4),
        b"KEY" => (LockStrength::KeyShare, 3),
        _ => return Err(Unknown::at(tokens, "a malformed locking clause")),
    };

    // The first table follows OF, and each further one a comma.
    let mut tables = Vec::new();
    let mut has_next = tokens.is(at, "OF");
    while has_next && tokens.is_name(at + 1) {
        tables.push(tokens.dotted_name(at + 1).span());
        at = tokens.end_of_name(at + 1) + 1;
        has_next = tokens.is_punct(at, b',');
    }
    let option = tokens.skip(at);
    let wait = match option.len() {
        0 => LockWait::Wait,
        1 if option.is(0, "NOWAIT") => LockWait::NoWait,
        2 if option.is_phrase(0, "SKIP LOCKED") => LockWait::SkipLocked,
        2 if option.is(0, "WAIT") => LockWait::Wait,
        _ => return Err(Unknown::at(option, "an unknown option of a locking clause")),
    };
    Ok(LockClause { span: tokens.span(), strength, tables, wait })
}
