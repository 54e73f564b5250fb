//! Finds the blocks of a text: those of its statements, set operations and WITH clauses, and the subqueries in its expressions.
//!
//! A query in parentheses is put on a list and read later, so that no nesting can exhaust the stack. Each token is looked at a
//! fixed number of times.
//!
//! A *block* is one SELECT, TABLE, VALUES or write.
//!
//! `Unknown` is the error for syntax that is not understood. A list of words, as in `is(at, "A B")`, means any one of them.
//! `is_phrase` wants them in sequence. For a parenthesis that opens at `at`, `inside(at)` is its content, and `next(at)` is the
//! token after its end.

use super::{
    Block, ClauseKind, LockClause, Statement, StatementKind, Unknown, Verb,
    clauses::{self, is_locking_clause},
    insert,
    statement::{QUERIES, WRITES, WithClause, runs_everywhere, with_clause},
};
use crate::token::{Cursor, Dialect, TokenList};

const SET_OPERATORS: &str = "UNION EXCEPT INTERSECT";
/// Commands that use no table, except through their subqueries and the routines that they call.
const WITHOUT_TABLES: &str = "ABORT BEGIN CALL CLOSE COMMIT DEALLOCATE DISCARD DO END EXECUTE FETCH HELP KILL LISTEN MOVE NOTIFY \
    RELEASE RESET ROLLBACK SAVEPOINT SET SHOW START UNLISTEN USE XA";
/// Commands that may end with a query or a write.
const PREFIXES: &str = "DECLARE DESC DESCRIBE EXPLAIN PREPARE";

/// The blocks of a text, and the token index of each common table expression's name.
type Found = (Result<Vec<Block>, Unknown>, Vec<usize>);

/// Collects the blocks of one text.
#[derive(Default)]
pub(super) struct BlockReader<'a> {
    /// The queries and writes that are still to be read, each with the locking clauses after its parentheses.
    pending: Vec<(Cursor<'a>, Vec<LockClause>)>,
    blocks: Vec<Block>,
    common_tables: Vec<usize>,
}

impl<'a> BlockReader<'a> {
    /// The blocks of a client's statements.
    pub(super) fn of_statements(list: &'a TokenList<'_>, statements: &[Statement]) -> Found {
        Self::run(list, |reader| {
            for statement in statements {
                let tokens = list.cursor().part(statement.span.clone());
                match statement.kind {
                    StatementKind::Query | StatementKind::Write => reader.add_query(tokens),
                    StatementKind::Command => reader.command(tokens)?,
                }
            }
            Ok(())
        })
    }

    /// The blocks in one statement of a routine's body.
    pub(super) fn of_routine(list: &'a TokenList<'_>) -> Found {
        // PL/pgSQL's `FOR row IN query LOOP` is followed by a statement, without a semicolon.
        let all = list.cursor();
        let parts = all.split(all.top_level().filter(|at| all.is(*at, "LOOP")));
        Self::run(list, |reader| parts.into_iter().try_for_each(|part| reader.prefixed(part)))
    }

    /// Lets `begin` note the outermost queries, and then reads those and all within them.
    fn run(list: &'a TokenList<'_>, begin: impl FnOnce(&mut Self) -> Result<(), Unknown>) -> Found {
        let mut reader = Self::default();
        let read = check_tokens(list).and_then(|()| begin(&mut reader)).and_then(|()| reader.read_pending());
        reader.blocks.sort_unstable_by_key(|block| block.span.start);
        reader.common_tables.sort_unstable();
        (read.map(|()| reader.blocks), reader.common_tables)
    }

    fn read_pending(&mut self) -> Result<(), Unknown> {
        while let Some((tokens, locking)) = self.pending.pop() {
            self.query(tokens, locking)?;
        }
        Ok(())
    }

    /// Notes a query or write, which is read later.
    pub(super) fn add_query(&mut self, tokens: Cursor<'a>) {
        self.pending.push((tokens, Vec::new()));
    }

    /// Finds the subqueries of an expression, or of a list of expressions.
    pub(super) fn expression(&mut self, tokens: Cursor<'a>) -> Result<(), Unknown> {
        let mut at = 0;
        while at < tokens.len() {
            if let Some(inner) = tokens.inside(at).filter(|inner| is_subquery(*inner)) {
                self.add_query(inner);
                at = tokens.next(at);
                continue;
            }
            // Outside a subquery's parentheses, these words mean that the structure was misread. After `AS` they are only an
            // alias.
            let is_stray = tokens.is(at, "SELECT TABLE UNION JOIN") || is_locking_clause(tokens, at);
            if is_stray && !tokens.follows(at, "AS") {
                return Err(Unknown::at(tokens.skip(at), "a query in an unexpected place"));
            }
            at += 1;
        }
        Ok(())
    }

    /// Reads a statement that is neither a query nor a write.
    fn command(&mut self, tokens: Cursor<'a>) -> Result<(), Unknown> {
        if tokens.is(0, "SHOW") {
            // Only the WHERE clause of a SHOW may have a subquery. The words before it are skipped, so that the TABLE in `SHOW
            // CREATE TABLE` is not taken for the start of a query.
            self.expression(tokens.skip(tokens.find("WHERE").unwrap_or(tokens.len())))
        } else if tokens.is_phrase(0, "SET STATEMENT") && !tokens.is_punct(2, b'=') {
            // The accepted forms of MariaDB's `SET STATEMENT … FOR` were removed when the text was split into statements. With
            // `=`, this would only assign a variable named `statement`.
            Err(Unknown::at(tokens.skip(2), "SET STATEMENT with anything but a timeout or a row limit"))
        } else if tokens.is_empty() || tokens.is(0, WITHOUT_TABLES) && !tokens.is_phrase(0, "BEGIN NOT") {
            // MariaDB's `BEGIN NOT ATOMIC` opens a block of statements, so it is not among these.
            self.expression(tokens)
        } else if tokens.is(0, PREFIXES) || tokens.is(0, "ANALYZE") && tokens.has("SELECT UPDATE DELETE") {
            self.prefixed(tokens.skip(1))
        } else if tokens.is(0, "COPY") {
            self.copy(tokens)
        } else {
            Err(Unknown::at(tokens, "a statement that is neither a query nor a write"))
        }
    }

    /// Reads tokens that may end with a query or a write, such as `c CURSOR FOR SELECT …`.
    fn prefixed(&mut self, tokens: Cursor<'a>) -> Result<(), Unknown> {
        // A query or write begins at its verb, at a WITH clause, or at a parenthesis as in `(SELECT …) UNION …`. `INSERT(…)` and
        // `REPLACE(…)` are string functions.
        let begins = |at: &usize| {
            let is_function = tokens.is(*at, "INSERT REPLACE") && tokens.is_punct(at + 1, b'(');
            let is_verb = tokens.is(*at, QUERIES) || tokens.is(*at, WRITES) || tokens.is(*at, "PERFORM");
            let is_with = tokens.is(*at, "WITH") && with_clause(tokens.skip(*at)).is_some();
            let is_operand = tokens.is_punct(*at, b'(') && continues_query(tokens.skip(tokens.next(*at)));
            (is_verb && !is_function) || is_with || is_operand
        };
        let start = tokens.top_level().find(begins).unwrap_or(tokens.len());
        if start < tokens.len() {
            self.add_query(tokens.skip(start));
        }
        self.expression(tokens.before(start))
    }

    /// Reads `COPY (statement) TO …` or `COPY table [(columns)] TO …`.
    fn copy(&mut self, tokens: Cursor<'a>) -> Result<(), Unknown> {
        if let Some(statement) = tokens.inside(1) {
            self.add_query(statement);
            return Ok(());
        }

        // `COPY table TO` reads like `TABLE table`, so its tokens up to the column list are read as such a block.
        let direction = tokens.find("TO FROM").filter(|at| tokens.is(*at, "TO"));
        let direction = direction.ok_or_else(|| Unknown::at(tokens, "a COPY into a table"))?;
        let end = tokens.top_level().take_while(|at| *at < direction).find(|at| tokens.is_punct(*at, b'('));
        let block = clauses::block(self, Verb::Table, tokens.before(end.unwrap_or(direction)))?;
        self.blocks.push(block);
        Ok(())
    }

    /// Reads `[WITH …] operand [UNION operand …]`, or a write. `locking` applies to its last operand.
    fn query(&mut self, mut tokens: Cursor<'a>, mut locking: Vec<LockClause>) -> Result<(), Unknown> {
        if tokens.is(0, "WITH") {
            let malformed = || Unknown::at(tokens.skip(1), "a malformed WITH clause");
            let WithClause { tables, rest } = with_clause(tokens).ok_or_else(malformed)?;
            for (name, statement) in tables {
                self.common_tables.push(name);
                self.add_query(statement);
            }
            tokens = rest;
        }

        // The query of an INSERT may have set operators of its own.
        let is_insert = tokens.is(0, "INSERT REPLACE");
        let is_operator =
            |at: &usize| tokens.is(*at, SET_OPERATORS) && !tokens.follows(*at, "AS") && !is_insert;
        let operands = tokens.split(tokens.top_level().filter(is_operator));
        let last = operands.len() - 1;
        for (index, mut operand) in operands.into_iter().enumerate() {
            if index > 0 && operand.is(0, "ALL DISTINCT") {
                operand = operand.skip(1);
            }
            let locking = if index == last { std::mem::take(&mut locking) } else { Vec::new() };
            let is_operand = last > 0;
            self.operand(operand, is_operand, locking)?;
        }
        Ok(())
    }

    /// Reads one block, or a query in parentheses with the clauses after them. `is_operand` says that the tokens stand beside a
    /// set operator. `locking` has the locking clauses that follow enclosing parentheses.
    fn operand(
        &mut self,
        tokens: Cursor<'a>,
        is_operand: bool,
        mut locking: Vec<LockClause>,
    ) -> Result<(), Unknown> {
        if let Some(inner) = tokens.inside(0) {
            // Read the clauses after the parentheses into a scratch block. Only its locking clauses are kept, and passed inward.
            let mut around = Block::new(Verb::Table, tokens.span());
            clauses::last_clauses(self, tokens.skip(tokens.next(0)), &mut around)?;
            locking.extend(around.locking);
            self.pending.push((inner, locking));
            return Ok(());
        }
        let verb = verb_of(tokens).ok_or_else(|| Unknown::at(tokens, "neither a query nor a write"))?;
        if verb.writes() && (is_operand || !locking.is_empty()) {
            return Err(Unknown::at(tokens, "a UNION, EXCEPT, INTERSECT or locking clause after a write"));
        }
        let mut block = match verb {
            Verb::Insert | Verb::Replace => insert::block(self, verb, tokens)?,
            _ => clauses::block(self, verb, tokens)?,
        };
        block.is_operand = is_operand;
        block.locking.extend(locking);
        self.blocks.push(block);
        Ok(())
    }
}

/// Fails if the tokens may not be those that the server sees, or if their parentheses do not match.
fn check_tokens(list: &TokenList<'_>) -> Result<(), Unknown> {
    let all = list.cursor();
    for (at, token) in all.tokens().iter().enumerate().filter(|(_, token)| token.conditional) {
        // The token stands in one of MySQL's version comments (`/*! … */`). The comment's version is in the gap after the
        // previous token, so `runs_everywhere` gets the offset of that gap.
        if !runs_everywhere(all.sql(), all.before(at).bytes().end, token) {
            return Err(Unknown::at(all.skip(at), "a version comment that only some servers run"));
        }
    }
    if list.is_balanced { Ok(()) } else { Err(Unknown::at(all.skip(all.len()), "unbalanced parentheses")) }
}

fn verb_of(tokens: Cursor<'_>) -> Option<Verb> {
    let is_postgres = tokens.dialect() == Dialect::Postgres;
    Some(match &tokens.spelling(0).to_ascii_uppercase()[..] {
        b"SELECT" => Verb::Select,
        b"PERFORM" if is_postgres => Verb::Select,
        b"TABLE" => Verb::Table,
        b"VALUES" => Verb::Values,
        b"INSERT" => Verb::Insert,
        b"REPLACE" if !is_postgres => Verb::Replace,
        b"UPDATE" => Verb::Update,
        b"DELETE" => Verb::Delete,
        b"MERGE" if is_postgres => Verb::Merge,
        _ => return None,
    })
}

/// Whether these tokens can only follow the first operand of a query.
fn continues_query(rest: Cursor<'_>) -> bool {
    use ClauseKind::{Fetch, Limit, Locking, Offset, OrderBy};
    rest.is(0, SET_OPERATORS)
        || matches!(clauses::clause_at(rest, 0, None), Some(OrderBy | Limit | Offset | Fetch | Locking))
}

/// Whether the inside of a parenthesis in an expression must be read as a query.
pub(crate) fn is_subquery(inner: Cursor<'_>) -> bool {
    if inner.is(0, "VALUES") {
        // MySQL also has a function VALUES, so that word begins a query here only with a set operator.
        return inner.find(SET_OPERATORS).is_some();
    }
    if inner.is_punct(0, b'(') {
        // A query may begin with a parenthesis, as `(SELECT 1) ORDER BY 1` does. `string_agg((a) ORDER BY b)` continues in the
        // same way, so the first word must be that of a query too.
        return continues_query(inner.skip(inner.next(0))) && begins_with_query(inner);
    }
    inner.is(0, "SELECT WITH TABLE")
}

/// Whether the inside of a parenthesis in a list of tables is a query, and not a join.
pub(super) fn is_derived_table(inner: Cursor<'_>) -> bool {
    inner.is(0, "WITH") || inner.is(0, QUERIES) || is_subquery(inner)
}

/// Whether the first word after some opening parentheses begins a query.
pub(super) fn begins_with_query(tokens: Cursor<'_>) -> bool {
    // The limit keeps the time linear. Beyond it, a query is assumed, and is `Unknown` if it is none.
    const MAX_PARENTHESES: usize = 32;
    let first = (0..MAX_PARENTHESES).find(|at| !tokens.is_punct(*at, b'('));
    first.is_none_or(|at| tokens.is(at, "WITH") || tokens.is(at, QUERIES))
}
