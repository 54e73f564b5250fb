//! Analysis of locking reads: SELECT … FOR UPDATE and the weaker modes. If the SQL shows which tables are
//! locked, extra columns after the client's own identify the locked rows.
//!
//! A *source* is a table or derived table in a FROM clause, and a *block* is one SELECT (`crate::outline`). Positions are byte
//! offsets into the statement.

use super::{
    derived::{Derived, derived},
    functions::may_call_writer,
    write::quotable,
};
use crate::outline::{Block, ClauseKind, LockStrength, LockWait, Outline, Source, SourceKind, Verb};
use std::ops::Range;

/// A read that locks the rows it returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Locking {
    /// The locked tables: each name as written, and the name or alias that qualifies its columns.
    pub tables: Vec<(Range<usize>, Range<usize>)>,
    /// FOR UPDATE or FOR NO KEY UPDATE.
    pub exclusive: bool,
    /// Its only lock is FOR KEY SHARE, which does not conflict with FOR NO KEY UPDATE.
    pub weak: bool,
    /// SKIP LOCKED.
    pub skips: bool,
    /// Neither NOWAIT nor SKIP LOCKED.
    pub waits: bool,
    /// It calls functions that may write.
    pub calls: bool,
    /// Where FROM begins.
    pub from: usize,
    /// Its select list is empty.
    pub bare: bool,
    /// The derived table whose rows it locks, if any. The extra columns are then added inside that table. So this has edits that
    /// spell out an outer `*`, which would give them to the client.
    pub derived: Option<Derived>,
}

/// Analyzes a query with locking clauses. Returns `None` if its locked rows cannot be identified. The only clauses that are
/// understood are the outer query's and that of one derived table.
pub(super) fn locking(outline: &Outline<'_>) -> Option<Locking> {
    // Parentheses around the statement do not matter, since it only gets further columns.
    let outer = plain_select(outline, &outline.part(&outline.statement()?.span).unwrapped().span())?;

    // The sources that the outer clause locks: those after OF, or else all. There are none without a clause.
    let mut locked = outline.locked_sources(outer)?;
    let mut clauses = Vec::from_iter(&outer.locking);

    // Find a derived table with locked rows. It is replaced in `locked` by its own tables. They are put first, so that their
    // number, `Derived::tables`, tells them from the outer query's.
    let has_locks = |source: &&Source| match &source.kind {
        SourceKind::Derived(query) => {
            let blocks = outline.blocks_in(query).unwrap_or_default();
            locked.contains(source) || blocks.iter().any(|block| !block.locking.is_empty())
        }
        SourceKind::Table(_) | SourceKind::Function => false,
    };
    let mut rewritten = None;
    if let Some(source @ Source { kind: SourceKind::Derived(query), .. }) =
        outer.sources.iter().find(has_locks)
    {
        let inner = plain_select(outline, query)?;
        // An outer clause that covers the derived table locks all of its tables. Otherwise the inner clause decides.
        let tables = if locked.contains(&source) {
            inner.sources.iter().collect()
        } else {
            outline.locked_sources(inner)?
        };
        rewritten = Some(Derived { tables: tables.len(), ..derived(outline, outer, source, inner)? });
        locked.retain(|other| *other != source);
        locked.splice(..0, tables);
        clauses.extend(&inner.locking);
    }
    // Give up if another subquery has a locking clause. Also give up if the outer query may group its rows, because it could then
    // not return the extra columns. A query with a locking clause of its own needs no such test, since the server refuses
    // grouping there.
    if clauses.len() != outline.locking_clauses() || outer.locking.is_empty() && may_group(outline, outer) {
        return None;
    }

    // Describe the read. Where it has two clauses, the stronger lock counts.
    let spans = |source: &Source| {
        let name = quotable(outline.part(source.table()?))?;
        Some((name.bytes(), outline.cursor().one(source.reference()?).bytes()))
    };
    Some(Locking {
        tables: locked.into_iter().map(spans).collect::<Option<_>>()?,
        exclusive: clauses.iter().any(|clause| clause.strength == LockStrength::Update),
        weak: clauses.iter().all(|clause| clause.strength == LockStrength::KeyShare),
        skips: clauses.iter().any(|clause| clause.wait == LockWait::SkipLocked),
        waits: clauses.iter().all(|clause| clause.wait == LockWait::Wait),
        calls: may_call_writer(outline.cursor()),
        from: outline.bytes(&outer.clause(ClauseKind::From)?.span).start,
        bare: outer.results.is_empty(),
        derived: rewritten,
    })
}

/// The block of these tokens, if they are one SELECT from tables and derived tables, with at most one locking clause.
fn plain_select<'o>(outline: &'o Outline<'_>, query: &Range<usize>) -> Option<&'o Block> {
    let block = outline.block_of(query).ok()??;
    let is_plain = |source: &Source| {
        let has_options = source.is_lateral || source.is_partial || source.renames_columns;
        source.kind != SourceKind::Function && source.reference().is_some() && !has_options
    };
    let is_select = block.verb == Verb::Select && !block.sources.is_empty() && block.locking.len() <= 1;
    (is_select && block.sources.iter().all(is_plain)).then_some(block)
}

/// Whether a query may merge rows, so that it cannot return further columns. Any call may be an aggregate.
fn may_group(outline: &Outline<'_>, block: &Block) -> bool {
    let ordering = block.start_of(&[ClauseKind::OrderBy])..block.span.end;
    let mut computing = block.results.iter().cloned().chain([ordering]).flatten();
    outline.part(&block.modifiers).has("DISTINCT")
        || block.first_clause(&[ClauseKind::GroupBy, ClauseKind::Having]).is_some()
        || computing.any(|at| outline.cursor().is_punct(at, b'('))
}

#[cfg(test)]
mod tests {
    use crate::postgres::{Class, classify};

    #[test]
    fn wait_policy_is_reported() {
        let of = |sql: &str| match classify(sql.as_bytes(), true) {
            Class::Locking(Some(l)) => (l.exclusive, l.weak, l.skips, l.waits),
            other => panic!("{sql}: {other:?}"),
        };
        assert_eq!(of("SELECT * FROM t FOR UPDATE"), (true, false, false, true));
        assert_eq!(of("SELECT * FROM t FOR UPDATE LIMIT 1"), (true, false, false, true));
        assert_eq!(of("SELECT * FROM t FOR UPDATE NOWAIT LIMIT 1"), (true, false, false, false));
        assert_eq!(of("SELECT * FROM t FOR NO KEY UPDATE SKIP LOCKED LIMIT 1"), (true, false, true, false));
        assert_eq!(of("SELECT * FROM t FOR SHARE OF t SKIP LOCKED"), (false, false, true, false));
        assert_eq!(of("SELECT * FROM t FOR KEY SHARE SKIP LOCKED"), (false, true, true, false));
        assert_eq!(of("SELECT skip FROM locked FOR SHARE"), (false, false, false, true));
    }

    #[test]
    fn ambiguous_reads_are_unclear() {
        for sql in [
            "SELECT count(*) FROM (SELECT * FROM t FOR UPDATE) x",
            "SELECT DISTINCT a FROM (SELECT * FROM t FOR UPDATE) x",
            "SELECT to_json(x) FROM (SELECT * FROM t) x FOR UPDATE",
            "SELECT x.* FROM (SELECT a + 1 FROM t) x FOR UPDATE",
            "SELECT * FROM (SELECT * FROM t) x JOIN u USING (id) FOR UPDATE",
            "SELECT 1 FROM (SELECT 1 FROM t) x, (SELECT 1 FROM u) y FOR UPDATE",
            "SELECT 1 FROM (SELECT 1 FROM (SELECT 1 FROM t FOR UPDATE) y) x",
            "SELECT 1 FROM t WHERE a IN (SELECT 1 FROM u FOR UPDATE)",
            "SELECT * FROM f() FOR UPDATE",
            "SELECT * FROM t, LATERAL (SELECT 1) x FOR UPDATE",
            "WITH x AS (SELECT 1) SELECT * FROM x FOR UPDATE",
            "SELECT * FROM a, b FOR UPDATE OF a FOR SHARE OF b",
            "SELECT * FROM a FOR UPDATE OF b",
            "SELECT * FROM t TABLESAMPLE SYSTEM (10) FOR UPDATE",
            "(SELECT * FROM t) FOR UPDATE",
            "SELECT 1 FOR UPDATE",
        ] {
            assert_eq!(classify(sql.as_bytes(), true), Class::Locking(None), "{sql}");
        }
        for sql in [
            "SELECT substring(a for 3) FROM t",
            "SELECT 'for update' FROM t",
            "SELECT * FROM t -- FOR UPDATE",
        ] {
            assert_eq!(classify(sql.as_bytes(), true), Class::Read, "{sql}");
        }
    }
}
