//! Analysis of locking reads: SELECT … FOR UPDATE and the weaker modes. If the SQL shows which tables are
//! locked, extra columns after the client's own identify the locked rows.

use super::{
    analyze::{Columns, Tokens, sent},
    derived::Derived,
    fragment::Rewrite,
    index_values::KeyParts,
    select::{Item, Select},
};
use std::ops::Range;

/// A read that locks the rows it returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Locking {
    /// The locked tables: each name as written, and the name or alias that qualifies its columns.
    pub tables: Vec<(Range<usize>, Range<usize>)>,
    /// FOR UPDATE or FOR NO KEY UPDATE.
    pub exclusive: bool,
    /// FOR KEY SHARE, which does not conflict with FOR NO KEY UPDATE.
    pub weak: bool,
    /// SKIP LOCKED.
    pub skips: bool,
    /// Neither NOWAIT nor SKIP LOCKED.
    pub waits: bool,
    /// It calls functions that may write.
    pub calls: bool,
    /// Where FROM begins.
    from: usize,
    /// Its select list is empty.
    bare: bool,
    pub(super) derived: Option<Derived>,
}

/// Whether a read locks rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Locks {
    None,
    /// It locks rows that cannot be determined.
    Unclear,
    /// It locks rows of these tables.
    Of(Locking),
}

impl Locking {
    /// Gives the statement four extra columns per table: the named table, the row's table or partition, the
    /// row, and an empty one. `keys` limits a table's rows to their key parts.
    pub fn rewrite(&self, sql: &str, extra: Columns, keys: &[Option<KeyParts<'_>>]) -> Rewrite {
        let (mut columns, mut edits) = (Vec::new(), Vec::new());
        for (at, (table, reference)) in self.tables.iter().enumerate() {
            let (name, row) = (&sql[table.clone()], &sql[reference.clone()]);
            let (oid, image) = (
                format!("{row}.tableoid::pg_catalog.text"),
                sent(row, keys.get(at).and_then(Option::as_ref)),
            );
            let values = match self.derived.as_ref().filter(|derived| at < derived.tables) {
                None => format!("{oid}, {image}"),
                Some(Derived { alias, from, .. }) => {
                    edits.push((
                        *from..*from,
                        format!(", {oid} AS \"atone oid {at}\", {image} AS \"atone row {at}\" "),
                    ));
                    format!("{0}.\"atone oid {at}\", {0}.\"atone row {at}\"", &sql[alias.clone()])
                }
            };
            columns.push(format!("{}, {values}, ''", extra.named_table(name)));
        }
        let comma = if self.bare { "" } else { ", " };
        edits.push((self.from..self.from, format!("{comma}{} ", columns.join(", "))));
        edits.extend(self.derived.iter().flat_map(|derived| derived.edits.iter().cloned()));
        edits.sort_by_key(|(range, _)| range.start);
        Rewrite { edits, ends_with_edit: false }
    }
}

impl Tokens<'_> {
    pub(super) fn locks(&self) -> Locks {
        match (0..self.tokens.len()).filter(|at| self.is_locking_clause(*at)).count() {
            0 => Locks::None,
            clauses => self.locking(clauses).map_or(Locks::Unclear, Locks::Of),
        }
    }

    /// The clauses must be those of the statement itself and of one derived table.
    fn locking(&self, count: usize) -> Option<Locking> {
        let outer = self.select()?;
        let mut locked: Vec<&Item> =
            outer.clause.iter().flat_map(|clause| &clause.locks).map(|at| &outer.items[*at]).collect();
        let has_clause = |item: &Item| {
            item.query.clone().is_some_and(|mut query| query.any(|at| self.is_locking_clause(at)))
        };
        let derived = outer
            .items
            .iter()
            .find(|item| item.query.is_some() && (locked.contains(item) || has_clause(item)));
        let (mut tables, mut rewritten, mut inner_clause) = (Vec::new(), None, None);
        if let Some(item) = derived {
            let tokens = Tokens { sql: self.sql, tokens: &self.tokens[item.query.clone()?] };
            let inner: Select = tokens.select()?;
            let whole = locked.contains(&item);
            let covers =
                |at: &usize| whole || inner.clause.as_ref().is_some_and(|clause| clause.locks.contains(at));
            tables = (0..inner.items.len())
                .filter(covers)
                .map(|at| tokens.spans(&inner.items[at]))
                .collect::<Option<_>>()?;
            rewritten =
                Some(Derived { tables: tables.len(), ..self.derived(&outer, item, (&tokens, &inner))? });
            locked.retain(|other| *other != item);
            inner_clause = inner.clause;
        }
        for item in locked {
            tables.push(self.spans(item)?);
        }
        let clauses: Vec<_> = outer.clause.iter().chain(&inner_clause).collect();
        if clauses.len() != count || outer.clause.is_none() && self.may_group(&outer) {
            return None;
        }
        Some(Locking {
            tables,
            exclusive: clauses.iter().any(|clause| clause.exclusive),
            weak: clauses.iter().all(|clause| clause.weak),
            skips: clauses.iter().any(|clause| clause.skips),
            waits: clauses.iter().all(|clause| clause.waits),
            calls: false,
            from: self.tokens[outer.from].start,
            bare: outer.from == 1,
            derived: rewritten,
        })
    }

    /// The byte ranges of a table's name and qualifier. `None` for a derived table.
    fn spans(&self, item: &Item) -> Option<(Range<usize>, Range<usize>)> {
        let name = self.tokens[item.name.start].start..self.tokens[item.name.end - 1].end;
        let quotable = !self.sql[name.clone()].windows(7).any(|text| text == b"$atone$");
        (item.query.is_none() && quotable).then(|| (name, self.tokens[item.reference].span()))
    }
}

#[cfg(test)]
mod tests {
    use crate::postgres::{Class, Columns, classify};

    fn respelled(sql: &str) -> Option<String> {
        match classify(sql.as_bytes(), true) {
            Class::Locking(locking) => {
                Some(locking?.rewrite(sql, Columns::default(), &[]).apply_to_template(sql))
            }
            other => panic!("{sql}: {other:?}"),
        }
    }

    #[test]
    fn locked_tables_are_reported() {
        let row = |name: &str, row: &str| {
            format!(
                "$atone$ {name} $atone$::pg_catalog.regclass::pg_catalog.oid::pg_catalog.text, {row}.tableoid::pg_catalog.text, \
                 pg_catalog.encode(pg_catalog.record_send({row}.*), 'hex'), ''"
            )
        };
        for (sql, before, tables, after) in [
            ("SELECT * FROM t FOR UPDATE", "SELECT * , ", vec![("t", "t")], " FROM t FOR UPDATE"),
            ("SELECT FROM t for share", "SELECT ", vec![("t", "t")], " FROM t for share"),
            (
                "SELECT a IS DISTINCT FROM b FROM s.\"T\" AS x, ONLY u WHERE x.a = (SELECT 1 FROM z) ORDER BY 1 LIMIT 2 FOR NO KEY UPDATE SKIP LOCKED",
                "SELECT a IS DISTINCT FROM b , ",
                vec![("s.\"T\"", "x"), ("u", "u")],
                " FROM s.\"T\" AS x, ONLY u WHERE x.a = (SELECT 1 FROM z) ORDER BY 1 LIMIT 2 FOR NO KEY UPDATE SKIP LOCKED",
            ),
            (
                "SELECT 1 FROM a LEFT JOIN b ON a.x = b.x JOIN c USING (y) WHERE true FOR UPDATE OF a, C",
                "SELECT 1 , ",
                vec![("a", "a"), ("c", "c")],
                " FROM a LEFT JOIN b ON a.x = b.x JOIN c USING (y) WHERE true FOR UPDATE OF a, C",
            ),
        ] {
            let rows: Vec<String> = tables.iter().map(|(name, reference)| row(name, reference)).collect();
            let expected = format!("{before}{}{after}", rows.join(", "));
            assert_eq!(respelled(sql), Some(expected), "{sql}");
        }
    }

    #[test]
    fn a_derived_table_passes_its_rows_up_without_showing_them() {
        let rewritten = respelled(
            "SELECT x.*, c.n FROM (SELECT t.a, 1 AS b FROM t LIMIT 1 FOR UPDATE) x LEFT JOIN c ON true",
        );
        let expected = "SELECT  x.a, x.b , c.n , $atone$ t $atone$::pg_catalog.regclass::pg_catalog.oid::pg_catalog.text, \
            x.\"atone oid 0\", x.\"atone row 0\", '' FROM (SELECT t.a, 1 AS b , t.tableoid::pg_catalog.text AS \"atone oid 0\", \
            pg_catalog.encode(pg_catalog.record_send(t.*), 'hex') AS \"atone row 0\" FROM t LIMIT 1 FOR UPDATE) x LEFT JOIN c ON true";
        assert_eq!(rewritten.as_deref(), Some(expected));
    }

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
            "(SELECT * FROM t FOR UPDATE)",
            "SELECT 1 FOR UPDATE",
        ] {
            assert_eq!(respelled(sql), None, "{sql}");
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
