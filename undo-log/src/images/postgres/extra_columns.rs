//! The extra columns by which a write or locking read returns the images of its rows.
//!
//! For example, `UPDATE t SET n = 0` gets a RETURNING clause with the table's OID and each row as a binary record in hexadecimal.
//! The proxy removes those columns before the client gets the result.
//!
//! `KeyParts` lists the columns and index expressions of a table's keys. Where it is given, only those are returned in place of
//! the whole row. `sent` gives the SQL expression for the record in either case.
//!
//! A `Rewrite` is a list of edits to the statement's text. With `ends_with_edit`, the semicolons and comments after the last edit
//! are dropped. A table's `reference` is the alias or name that qualifies its columns in the statement.

use super::index_values::{KeyParts, sent};
use atone_sql::postgres::{Locking, Rewrite, Write, derived::Derived};

/// Which extra columns a rewritten statement returns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Columns {
    /// The server can return the old version of a row, as PostgreSQL 18 can.
    pub old_rows: bool,
    /// The first extra column has more than the table's OID. The statement's [`STAMP`] and the session's timeout for global
    /// locks, `atone.lock_wait`, follow it, each after a space.
    pub stamp: bool,
}

/// The stamp of a prepared statement: when the server last analysed it, in hexadecimal. It is NULL if that was in the current
/// transaction.
///
/// The server evaluates `'now'` when it analyses a statement, and it analyses a prepared one again after any change to the definition of
/// its tables. So while a statement returns the same stamp, its tables are unchanged. A stamp from the current transaction
/// could come again after a second analysis, and is therefore withheld.
pub const STAMP: &str = "pg_catalog.encode(pg_catalog.timestamptz_send(nullif('now'::pg_catalog.timestamptz, pg_catalog.now())), 'hex')";

impl Columns {
    /// The first extra column: the OID of the table that this name means in the session. `$atone$` is a dollar quote around the
    /// name. The spaces keep a `$` in the name from running into that quote, and the cast to `regclass` ignores them.
    fn named_table(self, name: &str) -> String {
        let oid = format!("$atone$ {name} $atone$::pg_catalog.regclass::pg_catalog.oid");
        if !self.stamp {
            return format!("{oid}::pg_catalog.text");
        }
        format!(
            "pg_catalog.concat({oid}, ' ', {STAMP}, ' ', pg_catalog.current_setting('atone.lock_wait', true))"
        )
    }
}

/// Gives a write four extra columns: the table that it names, the row's own table or partition, the row, and the old row. The old
/// row is NULL for an inserted row, and empty if it is not available. `keys` limits each row to its key parts.
///
/// A client's RETURNING stays in place, and the columns are appended to it, so that the positions in the server's errors still
/// fit the client's text.
pub fn rewrite_write(write: &Write, sql: &str, columns: Columns, keys: Option<&KeyParts<'_>>) -> Rewrite {
    let table = columns.named_table(&sql[write.table.clone()]);
    let row = &sql[write.reference.clone()];
    let before = sent("\"atone old\"", keys);
    // The old row needs a `WITH (OLD AS …)` directly after RETURNING, so it is available only in a clause that the proxy adds.
    // Only a write that assigns columns has an old row that differs from the returned one.
    let (clause, old) = if write.returning {
        (",", "''")
    } else if columns.old_rows && !write.assigned.is_empty() {
        (" RETURNING WITH (OLD AS \"atone old\")", before.as_str())
    } else {
        (" RETURNING", "''")
    };
    let added = format!("{clause} {table}, {row}.tableoid::pg_catalog.text, {}, {old}", sent(row, keys));
    Rewrite { edits: vec![(write.end..write.end, added)], ends_with_edit: true }
}

/// Gives the statement four extra columns per table: the named table, the row's table or partition, the row, and an empty one.
/// The last stands in place of a write's old row. `keys` limits a table's rows to their key parts.
pub fn rewrite_locking_read(
    read: &Locking,
    sql: &str,
    extra: Columns,
    keys: &[Option<KeyParts<'_>>],
) -> Rewrite {
    let mut columns = Vec::new();
    let mut edits = Vec::new();
    for (at, (table, reference)) in read.tables.iter().enumerate() {
        let name = &sql[table.clone()];
        let row = &sql[reference.clone()];
        let mut oid = format!("{row}.tableoid::pg_catalog.text");
        let mut image = sent(row, keys.get(at).and_then(Option::as_ref));
        // The columns of a table inside a derived table are computed there, and passed out under an alias.
        if let Some(Derived { alias, from, tables, .. }) = &read.derived
            && at < *tables
        {
            let inner = format!(", {oid} AS \"atone oid {at}\", {image} AS \"atone row {at}\" ");
            edits.push((*from..*from, inner));
            let alias = &sql[alias.clone()];
            oid = format!("{alias}.\"atone oid {at}\"");
            image = format!("{alias}.\"atone row {at}\"");
        }
        // Without an alias, a column is named after its type or function, and ORDER BY could take it for one of the client's.
        let values = [extra.named_table(name), oid, image, "''".to_owned()];
        columns.extend(values.map(|value| format!("{value} AS \"atone column\"")));
    }

    // The columns go before FROM. A `bare` read has an empty select list, and so needs no comma. A `*` over a derived table would
    // show the extra columns inside that, so `derived.edits` replace it by the original columns.
    let comma = if read.bare { "" } else { ", " };
    edits.push((read.from..read.from, format!("{comma}{} ", columns.join(", "))));
    edits.extend(read.derived.iter().flat_map(|derived| derived.edits.iter().cloned()));
    edits.sort_by_key(|(range, _)| range.start);
    Rewrite { edits, ends_with_edit: false }
}

#[cfg(test)]
mod tests {
    use super::{Columns, KeyParts, rewrite_locking_read, rewrite_write};
    use atone_sql::postgres::{Class, Verb, Write, classify};

    fn rewritten(write: &Write, sql: &str, old_rows: bool, keys: Option<&KeyParts<'_>>) -> String {
        rewrite_write(write, sql, Columns { old_rows, stamp: false }, keys).apply_to_template(sql)
    }

    #[test]
    fn a_write_returns_its_rows() {
        let sql = "DELETE FROM s.\"T\" -- all\n ; ";
        let Class::Write(found) = classify(sql.as_bytes(), true) else { panic!() };
        assert_eq!(found.verb, Verb::Delete);
        assert!(
            rewritten(&found, sql, false, None)
                .starts_with("DELETE FROM s.\"T\" RETURNING $atone$ s.\"T\" $atone$::pg_catalog.regclass")
        );
        assert_eq!(rewritten(&found, sql, true, None), rewritten(&found, sql, false, None));
        let sql = "UPDATE t SET a = 1";
        let Class::Write(found) = classify(sql.as_bytes(), true) else { panic!() };
        assert!(
            rewritten(&found, sql, true, None)
                .contains(" RETURNING WITH (OLD AS \"atone old\") $atone$ t $atone$")
        );
        let keys = KeyParts { columns: vec!["id".to_owned(), "a\"b".to_owned()], others: None };
        let keys = rewritten(&found, sql, true, Some(&keys));
        for row in ["t", "\"atone old\""] {
            assert!(keys.contains(&format!("record_send(ROW({row}.\"id\", {row}.\"a\"\"b\"))")), "{keys}");
        }
        let sql = "UPDATE t SET a = 1 RETURNING a";
        let Class::Write(found) = classify(sql.as_bytes(), true) else { panic!() };
        assert!(
            rewritten(&found, sql, true, None)
                .starts_with("UPDATE t SET a = 1 RETURNING a, $atone$ t $atone$")
        );
    }

    /// The rewritten read, without the aliases of its extra columns.
    fn respelled(sql: &str) -> Option<String> {
        match classify(sql.as_bytes(), true) {
            Class::Locking(locking) => {
                let rewritten =
                    rewrite_locking_read(&locking?, sql, Columns::default(), &[]).apply_to_template(sql);
                Some(rewritten.replace(" AS \"atone column\"", ""))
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
            ("(SELECT * FROM t FOR UPDATE)", "(SELECT * , ", vec![("t", "t")], " FROM t FOR UPDATE)"),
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
}
