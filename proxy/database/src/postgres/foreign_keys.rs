//! The foreign keys from and to a table. Both sides derive the same lock from the same catalog row.

use super::partition_tree::TREE;
use crate::{ForeignKeys, Parent, Reference};
use atone_sql::table::{
    self, ANY_VALUE, Column, ColumnKind, Derived, DerivedPart, Locked, Table, referenced_key,
};
use atone_undo_log::images::postgres::{Field, Form};
use tokio_postgres::{Error, Row, types::Type};

/// One row per column pair of each foreign key whose side `here` is the table or one of its partitions.
/// `OFFSET 0` keeps the server from converting every foreign key of the database to JSON.
fn query(here: &str, there: &str, and: &str) -> String {
    format!(
        "{TREE} SELECT f.oid, n.nspname, o.relname, format('%s.%s', rn.nspname, r.relname), f.{here} = $1, \
            f.confdeltype IN ('c', 'n', 'd'), f.confupdtype IN ('c', 'n', 'd'), \
            NOT EXISTS (SELECT FROM pg_collation WHERE oid IN (ca.attcollation, pa.attcollation) AND NOT collisdeterministic), \
            ca.attname, ca.atttypid, (SELECT typbasetype FROM pg_type WHERE oid = ca.atttypid), ca.attgenerated <> '', \
            pa.attname, pa.atttypid, (SELECT typbasetype FROM pg_type WHERE oid = pa.atttypid), pa.attgenerated <> '', \
            f.confdeltype IN ('n', 'd'), o.oid \
        FROM (SELECT * FROM pg_constraint WHERE contype = 'f' AND {here} = ANY (ARRAY(TABLE tree)) OFFSET 0) f \
        JOIN pg_class o ON o.oid = f.{there} JOIN pg_namespace n ON n.oid = o.relnamespace \
        JOIN pg_class r ON r.oid = coalesce(pg_partition_root(o.oid), o.oid) JOIN pg_namespace rn ON rn.oid = r.relnamespace \
        CROSS JOIN LATERAL unnest(f.conkey, f.confkey) WITH ORDINALITY AS k(child, parent, at) \
        JOIN pg_attribute ca ON ca.attrelid = f.conrelid AND ca.attnum = k.child \
        JOIN pg_attribute pa ON pa.attrelid = f.confrelid AND pa.attnum = k.parent \
        WHERE (f.{here} = $1 OR f.conparentid = 0) \
        AND to_jsonb(f) ->> 'conenforced' IS DISTINCT FROM 'false' {and} ORDER BY f.oid, k.at"
    )
}

/// The query for the table's own foreign keys.
pub(super) fn parents() -> String {
    query("conrelid", "confrelid", "")
}

/// The query for foreign keys that reference the table. Partitions repeat their parent's foreign key, so only
/// the parent's is listed.
pub(super) fn children() -> String {
    let first = "AND NOT EXISTS (SELECT FROM pg_constraint p WHERE p.oid = f.conparentid AND p.confrelid = f.confrelid)";
    query("confrelid", "conrelid", first)
}

#[derive(Default)]
pub(super) struct AllForeignKeys {
    /// Those that apply to all its rows.
    pub keys: ForeignKeys,
    /// At least one cascades to another table.
    pub cascades: bool,
    /// Includes those of single partitions, which are treated as applying to all rows.
    links: Vec<Link>,
}

/// A foreign key as it is locked.
struct Link {
    /// The referenced table's lock name. None if this table is the referenced one.
    parent: Option<String>,
    pairs: Vec<Pair>,
}

struct Pair {
    child: End,
    parent: End,
    /// Neither column has a nondeterministic collation.
    deterministic: bool,
}

struct End {
    name: String,
    kind: u32,
    /// The base type of a domain, or else the type itself.
    base: u32,
    generated: bool,
}

/// The scalar types of most foreign keys: bool, bytea, the integers, text, oid, character, varchar, date,
/// timestamp, timestamptz, numeric and uuid.
const SIMPLE: [u32; 14] = [16, 17, 20, 21, 23, 25, 26, PADDED, 1043, 1082, 1114, 1184, 1700, 2950];
const PADDED: u32 = 1042;
const INTEGERS: [u32; 3] = [20, 21, 23];

/// Whether equal values of the two types have the same canonical bytes.
fn alike(child: u32, parent: u32) -> bool {
    let families = [INTEGERS, [25, PADDED, 1043]];
    child == parent || families.iter().any(|all| all.contains(&child) && all.contains(&parent))
}

impl Pair {
    fn read(row: &Row) -> Result<Self, Error> {
        let end = |at: usize| {
            let (kind, base) = (row.try_get(at + 1)?, row.try_get(at + 2)?);
            let base = if base == 0 { kind } else { base };
            Ok::<_, Error>(End { name: row.try_get(at)?, kind, base, generated: row.try_get(at + 3)? })
        };
        Ok(Self { deterministic: row.try_get(7)?, child: end(8)?, parent: end(12)? })
    }

    /// Whether both columns are in their tables' images and are compared as their own types.
    fn is_plain(&self) -> bool {
        let Self { child, parent, deterministic } = self;
        let pads = parent.kind == PADDED && child.kind != PADDED;
        *deterministic && !child.generated && !parent.generated && alike(child.kind, parent.kind) && !pads
    }

    /// The type as which one column is compared with the other, if known.
    fn compared_as(&self, own: &End) -> Option<Type> {
        let (child, parent) = (self.child.base, self.parent.base);
        let meet = alike(child, parent) || INTEGERS.contains(&child) && parent == Type::NUMERIC.oid();
        let known = self.deterministic && meet && SIMPLE.contains(&own.base);
        Type::from_oid(if self.parent.base == PADDED { PADDED } else { own.base }).filter(|_| known)
    }
}

impl Link {
    /// This table's column of a pair.
    fn own<'p>(&self, pair: &'p Pair) -> &'p End {
        if self.parent.is_some() { &pair.child } else { &pair.parent }
    }

    fn plain(&self, columns: &[Column], forms: &[Option<Form>]) -> Option<table::Key> {
        let pair = |pair: &Pair| {
            let at =
                place(columns, &self.own(pair).name).filter(|at| pair.is_plain() && forms[*at].is_some())?;
            Some((pair.parent.name.clone(), at))
        };
        Some(referenced_key(self.pairs.iter().map(pair).collect::<Option<_>>()?, false))
    }

    /// The lock for a foreign key on generated columns, domains, or types that only the server can compare.
    fn derived(&self) -> Derived {
        let key =
            referenced_key(self.pairs.iter().map(|pair| pair.parent.name.clone()).zip(0..).collect(), false);
        let part = |pair: &Pair| {
            let kind = pair.compared_as(self.own(pair)).unwrap_or(Type::BYTEA);
            let kind = Some(ColumnKind::Postgres(format!("pg_catalog.{}", kind.name())));
            DerivedPart { value: self.own(pair).name.clone(), kind, prefix: None }
        };
        let exact = self.pairs.iter().all(|pair| pair.compared_as(self.own(pair)).is_some());
        Derived {
            name: key.name + if exact { "" } else { ANY_VALUE },
            locked: self.parent.as_deref().map_or(Locked::WhenChanged, |to| Locked::InParent(to.into())),
            parts: key.parts.iter().map(|at| part(&self.pairs[at.column])).collect(),
            condition: None,
            from: self.pairs.iter().map(|pair| self.own(pair).name.to_lowercase()).collect(),
            timed: self.pairs.iter().any(|pair| self.own(pair).generated),
        }
    }
}

/// Parses the results of [`children`] and [`parents`].
pub(super) fn read(children: &[Row], parents: &[Row]) -> Result<AllForeignKeys, Error> {
    let mut across = AllForeignKeys::default();
    let number = |row: &Row| row.try_get::<_, u32>(0).ok();
    for (rows, own) in [(children, false), (parents, true)] {
        for rows in rows.chunk_by(|a, b| number(a) == number(b)) {
            let (row, pairs) = (&rows[0], rows.iter().map(Pair::read).collect::<Result<Vec<_>, _>>()?);
            let columns =
                pairs.iter().map(|pair| (pair.child.name.clone(), pair.parent.name.clone())).collect();
            let (other, of_all_rows) = ((row.try_get(1)?, row.try_get(2)?), row.try_get(4)?);
            let (on_delete, on_update, oid) = (row.try_get(5)?, row.try_get(6)?, row.try_get(17)?);
            match (of_all_rows, own) {
                (true, true) => across.keys.parents.push(Parent { table: other, oid, columns }),
                (true, false) => {
                    let sets_null = row.try_get(16)?;
                    across.keys.children.push(Reference {
                        child: other,
                        oid,
                        columns,
                        on_delete,
                        sets_null,
                        on_update,
                    })
                }
                (false, _) => {}
            }
            across.cascades |= !own && (on_delete || on_update);
            across.links.push(Link { parent: own.then_some(row.try_get(3)?), pairs });
        }
    }
    Ok(across)
}

impl AllForeignKeys {
    /// Whether a column's comparison rules must be read from the catalog.
    pub(super) fn unclear(&self, columns: &[Column], fields: &[Field]) -> bool {
        let mut all = self.links.iter().flat_map(|link| link.pairs.iter().map(|pair| link.own(pair)));
        let simple = |at| fields.iter().any(|f| f.column == Some(at) && SIMPLE.contains(&f.kind));
        all.any(|own| place(columns, &own.name).is_some_and(|at| !simple(at)))
    }

    /// The lock names of the referenced tables.
    pub(super) fn parents_locked_as(&self) -> Vec<String> {
        self.links.iter().filter_map(|link| link.parent.clone()).collect()
    }

    /// Adds the referencing and referenced keys to the table.
    pub(super) fn link(&self, table: &mut Table, forms: &[Option<Form>]) {
        for link in &self.links {
            match (link.plain(&table.columns, forms), link.parent.as_deref()) {
                (Some(key), Some(parent)) => table.parents.push(table::Parent { table: parent.into(), key }),
                (Some(key), None) => table.referenced.push(key),
                (None, _) => table.derived.push(link.derived()),
            }
        }
        table.referenced.sort_by(|a, b| a.name.cmp(&b.name));
        table.referenced.dedup();
        table.parents.dedup();
        table.derived.dedup();
    }
}

fn place(columns: &[Column], name: &str) -> Option<usize> {
    columns.iter().position(|column| column.name == name)
}
