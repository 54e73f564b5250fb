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
    child: KeyColumn,
    parent: KeyColumn,
    /// Neither column has a nondeterministic collation.
    deterministic: bool,
}

/// One column of a `Pair`.
struct KeyColumn {
    name: String,
    type_oid: u32,
    /// The OID of a domain's base type, or else that of the type itself.
    base_type: u32,
    generated: bool,
}

/// The scalar types of most foreign keys: bool, bytea, the integers, text, oid, character, varchar, date,
/// timestamp, timestamptz, numeric and uuid.
const SIMPLE: [u32; 14] = [16, 17, 20, 21, 23, 25, 26, PADDED, 1043, 1082, 1114, 1184, 1700, 2950];
/// The OID of `character(n)`, whose trailing spaces do not count.
const PADDED: u32 = 1042;
/// The OIDs of `int8`, `int2` and `int4`.
const INTEGERS: [u32; 3] = [20, 21, 23];
/// The OIDs of `text`, `character` and `varchar`.
const TEXTS: [u32; 3] = [25, PADDED, 1043];

/// Whether equal values of the two types have the same canonical bytes.
fn alike(child: u32, parent: u32) -> bool {
    let families = [INTEGERS, TEXTS];
    child == parent || families.iter().any(|all| all.contains(&child) && all.contains(&parent))
}

impl KeyColumn {
    /// Reads the columns whose names begin with `side`, which is `child` or `parent`.
    fn read(row: &Row, side: &str) -> Result<Self, Error> {
        let type_oid = row.try_get(&*format!("{side}_type"))?;
        let base_type = row.try_get(&*format!("{side}_base_type"))?;
        Ok(Self {
            name: row.try_get(&*format!("{side}_name"))?,
            type_oid,
            base_type: if base_type == 0 { type_oid } else { base_type },
            generated: row.try_get(&*format!("{side}_is_generated"))?,
        })
    }
}

impl Pair {
    fn read(row: &Row) -> Result<Self, Error> {
        let deterministic = row.try_get("is_deterministic")?;
        Ok(Self {
            child: KeyColumn::read(row, "child")?,
            parent: KeyColumn::read(row, "parent")?,
            deterministic,
        })
    }

    /// Whether both columns are in their tables' images and are compared as their own types.
    fn is_plain(&self) -> bool {
        let Self { child, parent, deterministic } = self;

        // The referenced `character(n)` ignores trailing spaces, but the bytes of a referencing `text` keep them.
        let only_parent_is_padded = parent.type_oid == PADDED && child.type_oid != PADDED;
        let are_stored = !child.generated && !parent.generated;
        *deterministic && are_stored && alike(child.type_oid, parent.type_oid) && !only_parent_is_padded
    }

    /// The type as which the values of `own`, which is one of the two columns, get their lock key. `None` if it is not known that
    /// equal values of both columns then have the same bytes.
    fn compared_as(&self, own: &KeyColumn) -> Option<Type> {
        let child = self.child.base_type;
        let parent = self.parent.base_type;
        // Across a foreign key, every whole number gets the same eight bytes, whether it is an integer or a `numeric`.
        let integer_references_numeric = INTEGERS.contains(&child) && parent == Type::NUMERIC.oid();
        let are_comparable = alike(child, parent) || integer_references_numeric;
        if !self.deterministic || !are_comparable || !SIMPLE.contains(&own.base_type) {
            return None;
        }

        // A referenced `character(n)` ignores trailing spaces, so both sides are compared as that type.
        Type::from_oid(if parent == PADDED { PADDED } else { own.base_type })
    }
}

impl Link {
    /// This table's column of a pair.
    fn own<'p>(&self, pair: &'p Pair) -> &'p KeyColumn {
        if self.parent.is_some() { &pair.child } else { &pair.parent }
    }

    /// The key for its lock, if it is plain: the row's image has the right bytes for all its columns. `referenced_key` sorts the
    /// columns by their names in the parent, and its `false` keeps the case of those names.
    fn plain(&self, columns: &[Column], forms: &[Option<Form>]) -> Option<table::Key> {
        let mut key_columns = Vec::new();
        for pair in &self.pairs {
            let at = place(columns, &self.own(pair).name)?;
            if !pair.is_plain() || forms[at].is_none() {
                return None;
            }
            key_columns.push((pair.parent.name.clone(), at));
        }
        Some(referenced_key(key_columns, false))
    }

    /// The lock for a foreign key on generated columns, domains, or types that only the server can compare.
    fn derived(&self) -> Derived {
        // The key sorts the columns by their names in the parent, so that both sides agree. Its parts are indexes into `pairs`.
        let key =
            referenced_key(self.pairs.iter().map(|pair| pair.parent.name.clone()).zip(0..).collect(), false);
        let part = |pair: &Pair| {
            // A column that cannot be compared is taken as raw bytes, which only show whether its value has changed.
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
    for (rows, table_is_child) in [(children, false), (parents, true)] {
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
            if covers_all_rows && table_is_child {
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
            if !table_is_child && (on_delete || on_update) {
                all.cascades = true;
            }
            all.links.push(Link { parent: table_is_child.then_some(row.try_get("other_locked_as")?), pairs });
        }
    }
    Ok(all)
}

impl AllForeignKeys {
    /// Whether the table has a column in a foreign key whose type is not `SIMPLE`. Its form must then be read from the catalog.
    /// `fields` gives each column's type, with its index in `columns`.
    pub(super) fn unclear(&self, columns: &[Column], fields: &[Field]) -> bool {
        let has_simple_type =
            |at| fields.iter().any(|field| field.column == Some(at) && SIMPLE.contains(&field.kind));
        for link in &self.links {
            for pair in &link.pairs {
                if let Some(at) = place(columns, &link.own(pair).name)
                    && !has_simple_type(at)
                {
                    return true;
                }
            }
        }
        false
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
