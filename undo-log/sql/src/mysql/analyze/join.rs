//! The tables of a multi-table UPDATE or DELETE, such as `UPDATE a JOIN b ON … SET b.n = 1`.
//!
//! The statement may change any of them, so the proxy needs each table's name, and the text by which a query can refer to its
//! columns.

use super::names::TableName;
use crate::{
    outline::{Block, Outline},
    unsupported::Unsupported,
};
use std::ops::Range;

/// The tables of a multi-table UPDATE or DELETE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join {
    /// The tables and views. Derived tables are omitted, because they cannot be written.
    pub sources: Vec<Source>,
    /// DELETE: the names or aliases of its targets.
    pub deleted: Vec<String>,
}

/// A table in a join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// Its name.
    pub name: TableName,
    /// Its alias, or its name without the schema.
    pub alias: String,
    /// The bytes of the statement that qualify its columns: the alias, or else the name as it is written.
    pub reference: Range<usize>,
}

/// The tables of an UPDATE or DELETE. `common` are the names that its WITH clause defines.
pub(super) fn tables(outline: &Outline<'_>, block: &Block, common: &[String]) -> Result<Join, Unsupported> {
    let mut sources = Vec::new();
    for source in &block.sources {
        let Some((name, reference)) = source.table().zip(source.full_reference()) else { continue };
        let name = TableName::of_target(outline.part(name))?;

        // A common table expression is no table, and cannot be written.
        if name.schema.is_none() && common.iter().any(|defined| defined.eq_ignore_ascii_case(&name.name)) {
            continue;
        }
        let alias = outline.part(&reference).last_name().unwrap_or_default();
        sources.push(Source { name, alias, reference: outline.bytes(&reference) });
    }
    Ok(Join { sources, deleted: block.deleted.iter().filter_map(|at| outline.cursor().name(*at)).collect() })
}

#[cfg(test)]
mod tests {
    use crate::mysql::{analyze::analyze_write, sql::SqlMode};

    #[test]
    fn the_tables_of_a_join_are_found() {
        for (sql, sources, deleted) in [
            ("UPDATE b JOIN s.a ON (a.id = b.a, 1) SET b.n = 1", "b=b s.a=a", ""),
            ("UPDATE a x USE INDEX FOR JOIN (i, j), `b` AS y SET n = 1", "a=x b=y", ""),
            ("UPDATE (a LEFT OUTER JOIN b USING (id)) JOIN (SELECT 1 FROM c) d SET n = 1", "a=a b=b", ""),
            ("UPDATE ((SELECT 1 FROM c) d JOIN a ON a.set = LEFT(1, 2)) SET n = 1", "a=a", ""),
            ("WITH c AS (SELECT 1), d (x) AS (SELECT 2) UPDATE a, c, d SET n = 1", "a=a", ""),
            ("DELETE r.*, s.q FROM r PARTITION (p0) STRAIGHT_JOIN s.q WHERE 1", "r=r s.q=q", "r q"),
            ("DELETE FROM x USING a x JOIN b USING (id)", "a=x b=b", "x"),
        ] {
            let join = analyze_write(sql.as_bytes(), SqlMode::default()).unwrap().join.unwrap();
            let found: Vec<String> = join.sources.iter().map(|s| format!("{}={}", s.name, s.alias)).collect();
            assert_eq!((found.join(" "), join.deleted.join(" ")), (sources.into(), deleted.into()), "{sql}");
        }
    }

    #[test]
    fn one_table_is_no_join() {
        for (sql, target) in [
            ("DELETE c FROM comment c WHERE c.id = 1", "comment c"),
            (
                "UPDATE LOW_PRIORITY t FORCE INDEX FOR ORDER BY (i) SET a = 1",
                "t FORCE INDEX FOR ORDER BY (i)",
            ),
            ("DELETE QUICK FROM t PARTITION (p0, p1) LIMIT 1", "t PARTITION (p0, p1)"),
        ] {
            let write = analyze_write(sql.as_bytes(), SqlMode::default()).unwrap();
            assert_eq!((&sql[write.target], write.join), (target, None), "{sql}");
        }
    }
}
