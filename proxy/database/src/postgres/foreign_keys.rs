//! Reads the foreign keys from and to a table, and works out how their values are locked. A key's *child* is the table that has
//! it, and its *parent* is the table that it references. Both derive the same lock from the same catalog row.
//!
//! A row that starts to reference a parent takes a shared global lock on the referenced value, and the parent's deletion takes it
//! exclusively. So both tables must compute the same bytes for that value. A *plain* key takes them from the row's image. A
//! *derived* key needs a cast or the server's help. A *lock name* is a table's name in lock keys.
//!
//! A column's *form* is the rule that gives its equal values the same bytes (`super::forms`). A list of `forms` has one for each
//! stored column, or `None` where no such rule is known. A column is *stored* unless it is generated.

use super::partition_tree::TREE;
use crate::{ForeignKeys, Parent, Reference};
use atone_sql::table::{
    self, ANY_VALUE, Column, ColumnKind, Derived, DerivedPart, Locked, Table, referenced_key,
};
use atone_undo_log::images::postgres::{Field, Form};
use tokio_postgres::{Error, Row, types::Type};

/// Builds a query with one row per column pair of each foreign key that has the table `$1`, or one of its partitions, on one
/// side. `here` is the column of `pg_constraint` for that side, and `there` the one for the other side. `and` is a further
/// condition.
///
/// `TREE` defines `tree`, which has the OIDs of the table and all its partitions. The actions `c`, `n` and `d` are CASCADE, SET
/// NULL and SET DEFAULT.
///
/// The table's partitions add only their own keys (`conparentid = 0`), and not their copies of the table's keys. Keys that are
/// `NOT ENFORCED` are left out. Older releases lack the column `conenforced`, so it is read from the row as JSON. `OFFSET 0`
/// keeps the server from converting every foreign key of the database that way.
fn query(here: &str, there: &str, and: &str) -> String {
    format!(
        "{TREE} SELECT f.oid AS key_oid, o.oid AS other_oid, n.nspname AS other_schema, o.relname AS other_name, \
            format('%s.%s', rn.nspname, r.relname) AS other_locked_as, f.{here} = $1 AS covers_all_rows, \
            f.confdeltype IN ('c', 'n', 'd') AS on_delete, f.confupdtype IN ('c', 'n', 'd') AS on_update, \
            f.confdeltype IN ('n', 'd') AS sets_null, \
            NOT EXISTS (SELECT FROM pg_collation WHERE oid IN (ca.attcollation, pa.attcollation) AND NOT collisdeterministic) \
                AS is_deterministic, \
            ca.attname AS child_name, ca.atttypid AS child_type, ca.attgenerated <> '' AS child_is_generated, \
            (SELECT typbasetype FROM pg_type WHERE oid = ca.atttypid) AS child_base_type, \
            pa.attname AS parent_name, pa.atttypid AS parent_type, pa.attgenerated <> '' AS parent_is_generated, \
            (SELECT typbasetype FROM pg_type WHERE oid = pa.atttypid) AS parent_base_type \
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

/// The query for foreign keys that reference the table. The partitions of a referencing table each have a copy of its key, and
/// those copies are left out.
pub(super) fn children() -> String {
    let first = "AND NOT EXISTS (SELECT FROM pg_constraint p WHERE p.oid = f.conparentid AND p.confrelid = f.confrelid)";
    query("confrelid", "conrelid", first)
}

/// The foreign keys from and to one table.
#[derive(Default)]
pub(super) struct AllForeignKeys {
    /// The foreign keys that apply to all of the table's rows.
    pub keys: ForeignKeys,
    /// A DELETE or UPDATE of this table may write the rows that reference it, as by CASCADE or SET NULL.
    pub cascades: bool,
    /// All foreign keys, as they are locked. They include those of single partitions, which are treated as applying to all rows.
    links: Vec<Link>,
}

/// A foreign key as it is locked.
struct Link {
    /// The referenced table's lock name. None if this table is the referenced one.
    parent: Option<String>,
    pairs: Vec<Pair>,
}

/// One referencing column, and the column that it references.
struct Pair {
    child: End,
    parent: End,
    /// Neither column has a nondeterministic collation.
    deterministic: bool,
}

/// One column of a `Pair`.
struct End {
    name: String,
    /// The OID of its type.
    kind: u32,
    /// The base type of a domain, or else the type itself.
    base: u32,
    generated: bool,
}

/// The scalar types of most foreign keys: bool, bytea, the integers, text, oid, character, varchar, date,
/// timestamp, timestamptz, numeric and uuid.
const SIMPLE: [u32; 14] = [16, 17, 20, 21, 23, 25, 26, PADDED, 1043, 1082, 1114, 1184, 1700, 2950];
/// The OID of `character(n)`, whose trailing spaces do not count.
const PADDED: u32 = 1042;
/// The OIDs of `int8`, `int2` and `int4`.
const INTEGERS: [u32; 3] = [20, 21, 23];

/// Whether equal values of the two types have the same canonical bytes.
fn alike(child: u32, parent: u32) -> bool {
    // The second family is `text`, `character` and `varchar`.
    let families = [INTEGERS, [25, PADDED, 1043]];
    child == parent || families.iter().any(|all| all.contains(&child) && all.contains(&parent))
}

impl End {
    /// Reads the columns whose names begin with `side`, which is `child` or `parent`.
    fn read(row: &Row, side: &str) -> Result<Self, Error> {
        let kind = row.try_get(&*format!("{side}_type"))?;
        let base = row.try_get(&*format!("{side}_base_type"))?;
        Ok(Self {
            name: row.try_get(&*format!("{side}_name"))?,
            kind,
            base: if base == 0 { kind } else { base },
            generated: row.try_get(&*format!("{side}_is_generated"))?,
        })
    }
}

impl Pair {
    fn read(row: &Row) -> Result<Self, Error> {
        let deterministic = row.try_get("is_deterministic")?;
        Ok(Self { child: End::read(row, "child")?, parent: End::read(row, "parent")?, deterministic })
    }

    /// Whether both columns are in their tables' images and are compared as their own types.
    fn is_plain(&self) -> bool {
        let Self { child, parent, deterministic } = self;

        // The referenced `character(n)` ignores trailing spaces, but the bytes of a referencing `text` keep them.
        let pads = parent.kind == PADDED && child.kind != PADDED;
        *deterministic && !child.generated && !parent.generated && alike(child.kind, parent.kind) && !pads
    }

    /// The type as which the values of `own`, which is one of the two columns, get their lock key. `None` if it is not known that
    /// equal values of both columns then have the same bytes.
    fn compared_as(&self, own: &End) -> Option<Type> {
        let (child, parent) = (self.child.base, self.parent.base);

        // The types can be compared if they are alike, or if an integer references a `numeric`.
        let meet = alike(child, parent) || INTEGERS.contains(&child) && parent == Type::NUMERIC.oid();
        let known = self.deterministic && meet && SIMPLE.contains(&own.base);

        // A referenced `character(n)` ignores trailing spaces, so both sides are compared as that type.
        Type::from_oid(if self.parent.base == PADDED { PADDED } else { own.base }).filter(|_| known)
    }
}

impl Link {
    /// This table's column of a pair.
    fn own<'p>(&self, pair: &'p Pair) -> &'p End {
        if self.parent.is_some() { &pair.child } else { &pair.parent }
    }

    /// The key for its lock, if it is plain: the row's image has the right bytes for all its columns. `referenced_key` sorts the
    /// columns by their names in the parent, and its `false` keeps the case of those names.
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
        // The key sorts the columns by their names in the parent, so that both sides agree. Its parts are indexes into `pairs`.
        let key =
            referenced_key(self.pairs.iter().map(|pair| pair.parent.name.clone()).zip(0..).collect(), false);
        let part = |pair: &Pair| {
            let kind = pair.compared_as(self.own(pair)).unwrap_or(Type::BYTEA);
            let kind = Some(ColumnKind::Postgres(format!("pg_catalog.{}", kind.name())));
            DerivedPart { value: self.own(pair).name.clone(), kind, prefix: None }
        };

        // If a column cannot be compared, `ANY_VALUE` makes all values of the key share one lock.
        let exact = self.pairs.iter().all(|pair| pair.compared_as(self.own(pair)).is_some());
        Derived {
            name: key.name + if exact { "" } else { ANY_VALUE },
            // The parent locks a value when it appears or disappears. The child takes a shared lock on it in the parent's table.
            locked: self.parent.as_deref().map_or(Locked::WhenChanged, |to| Locked::InParent(to.into())),
            parts: key.parts.iter().map(|at| part(&self.pairs[at.column])).collect(),
            // Only a partial index has a `condition`. `from` names the columns whose change may change the key's value.
            condition: None,
            from: self.pairs.iter().map(|pair| self.own(pair).name.to_lowercase()).collect(),
            // `timed` says that the server may change one of the columns by itself, although the statement does not assign it.
            timed: self.pairs.iter().any(|pair| self.own(pair).generated),
        }
    }
}

/// Parses the results of [`children`] and [`parents`].
pub(super) fn read(children: &[Row], parents: &[Row]) -> Result<AllForeignKeys, Error> {
    let mut all = AllForeignKeys::default();
    let key_oid = |row: &Row| row.try_get::<_, u32>("key_oid").ok();
    for (rows, is_own) in [(children, false), (parents, true)] {
        // A foreign key has one row for each of its columns.
        for rows in rows.chunk_by(|one, next| key_oid(one) == key_oid(next)) {
            let pairs = rows.iter().map(Pair::read).collect::<Result<Vec<_>, _>>()?;
            let columns =
                pairs.iter().map(|pair| (pair.child.name.clone(), pair.parent.name.clone())).collect();
            let row = &rows[0];
            let other = (row.try_get("other_schema")?, row.try_get("other_name")?);
            let oid = row.try_get("other_oid")?;
            let on_delete = row.try_get("on_delete")?;
            let on_update = row.try_get("on_update")?;

            // A foreign key of a single partition does not cover all rows. It is locked, but is not listed in `keys`.
            let covers_all_rows = row.try_get("covers_all_rows")?;
            if covers_all_rows && is_own {
                all.keys.parents.push(Parent { table: other, oid, columns });
            } else if covers_all_rows {
                let sets_null = row.try_get("sets_null")?;
                all.keys.children.push(Reference {
                    child: other,
                    oid,
                    columns,
                    on_delete,
                    sets_null,
                    on_update,
                });
            }
            all.cascades |= !is_own && (on_delete || on_update);
            all.links.push(Link { parent: is_own.then_some(row.try_get("other_locked_as")?), pairs });
        }
    }
    Ok(all)
}

impl AllForeignKeys {
    /// Whether the table has a column in a foreign key whose type is not `SIMPLE`. Its form must then be read from the catalog.
    /// `fields` gives each column's type, with its index in `columns`.
    pub(super) fn unclear(&self, columns: &[Column], fields: &[Field]) -> bool {
        let mut all = self.links.iter().flat_map(|link| link.pairs.iter().map(|pair| link.own(pair)));
        let simple = |at| fields.iter().any(|f| f.column == Some(at) && SIMPLE.contains(&f.kind));
        all.any(|own| place(columns, &own.name).is_some_and(|at| !simple(at)))
    }

    /// The lock names of the referenced tables.
    pub(super) fn parents_locked_as(&self) -> Vec<String> {
        self.links.iter().filter_map(|link| link.parent.clone()).collect()
    }

    /// Adds the referencing and referenced keys to the table. One that is not plain becomes a derived key.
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

/// The index of the stored column with this name.
fn place(columns: &[Column], name: &str) -> Option<usize> {
    columns.iter().position(|column| column.name == name)
}
