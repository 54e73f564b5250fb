//! Chooses the unique index that identifies a table's rows, and the other indexes to lock.
//!
//! Every unique value of a written row gets a global lock. Otherwise another transaction could take the value of a deleted row,
//! and the undo could not insert that row again. So values that an index considers equal must give the same lock key.
//!
//! Where equality is not bytewise, the lock is coarser than necessary. Text (with a nondeterministic collation, or citext in
//! arrays and domains) is locked by the server's hash. Any other such column is left out of the lock key, as are columns that an
//! exclusion constraint does not compare with `=`.
//!
//! * A column's *form* is the rule that gives its equal values the same bytes (`super::forms`). For example, the numerics `1.0`
//!   and `1.00` get the same *canonical* bytes. `forms` has one form for each *stored* column, which here means one that is not
//!   generated, or `None` where no such rule is known. `described` has all columns, also the generated ones.
//! * A *derived* key is an index whose lock key is not simply made of stored columns, such as one on an expression.
//! * `index_value` makes the name under which the server's result for an expression is looked up (`super::index_values`).

use super::columns::{Described, type_in_full};
use atone_sql::table::{ColumnKind, Derived, DerivedPart, Key, KeyPart, Locked, Table};
use atone_undo_log::images::postgres::{Form, index_value};
use tokio_postgres::{Error, Row};

/// Every column of every unique index and exclusion constraint, of the table and of single partitions. A partition's index takes
/// the name of its parent index, so that a write through the parent and one to the partition take the same lock. `$1` is the
/// table's OID, and the caller prefixes `tree`, which lists the table with its partitions.
///
/// `generate_series` is wrapped in an array, because the planner expects 1,000 rows from a bare one, and would scan whole
/// catalogs for them.
///
/// The aliases are `i` for the index, `k.at` for the position of a part, `a` for its table column, `y` for its type, `l` for its
/// collation, and `o` for its equality operator. That operator is an exclusion constraint's own (`conexclop`), and otherwise
/// strategy 3 of the B-tree operator class. The fields of `Index` and `Part` explain the result's columns.
///
/// * `is_bytewise`: B-tree support function 4 (`p`) says whether equal values have equal bytes. An exclusion constraint usually
///   has another kind of index, so for it there is a list of such types.
/// * `has_builtin_equality` is false for `citext`, `hstore` and `ltree`, which come from extensions with their own `=`.
/// * `typsend = 0` means that a type has no binary format.
/// * An index that is not `indisready`, as early in CREATE INDEX CONCURRENTLY, gets no entries from writes yet. It is left out if
///   it has expressions, which the server does not evaluate until then either.
///
/// The table's own indexes come first, beginning with the primary key.
pub(super) const QUERY: &str = "SELECT i.indexrelid AS index_oid, coalesce(root.relname, x.relname) AS index_name, \
    i.indrelid = $1 AND i.indisvalid AND i.indimmediate AND i.indpred IS NULL AS covers_all_rows, a.attname AS column_name, \
    coalesce(p.amproc = 'btequalimage'::regproc OR ((p.amproc = 'btvarstrequalimage'::regproc \
        OR i.indisexclusion AND a.atttypid = ANY ('{bool,int2,int4,int8,text,varchar,date,uuid}'::regtype[])) \
        AND coalesce(l.collisdeterministic, true)), false) AS is_bytewise, \
    coalesce(l.collisdeterministic, true) AS is_deterministic, \
    coalesce(o.oprnamespace = 'pg_catalog'::regnamespace AND o.oprname = '=' AND NOT EXISTS (SELECT FROM pg_type y \
        WHERE y.oid = a.atttypid AND y.typname IN ('citext', 'hstore', 'ltree')), false) AS has_builtin_equality, \
    coalesce(o.oprname = '=' AND o.oprleft = a.atttypid AND o.oprright = a.atttypid \
        AND o.oprnamespace = (SELECT y.typnamespace FROM pg_type y WHERE y.oid = a.atttypid), false) AS has_own_equality, \
    coalesce(to_jsonb(i) ->> 'indnullsnotdistinct' = 'true', false) AS nulls_equal, i.indpred IS NOT NULL AS is_partial, \
    CASE WHEN y.typsend <> 0 THEN y.oid ELSE 0 END AS type_oid, yn.nspname AS type_schema, y.typname AS type_name, \
    i.indisexclusion AS is_exclusion, l.oid IS NOT NULL AS is_collated, NOT i.indimmediate AS is_deferrable \
    FROM tree t JOIN pg_index i ON i.indrelid = t.oid AND (i.indisunique OR i.indisexclusion) AND i.indislive \
    JOIN pg_class x ON x.oid = i.indexrelid LEFT JOIN pg_class root ON root.oid = pg_partition_root(x.oid) \
    CROSS JOIN LATERAL unnest(ARRAY(SELECT generate_series(0, i.indnkeyatts - 1))) AS k(at) \
    LEFT JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[k.at] AND a.attnum > 0 \
    JOIN pg_attribute v ON v.attrelid = i.indexrelid AND v.attnum = k.at + 1 \
    JOIN pg_type y ON y.oid = v.atttypid JOIN pg_namespace yn ON yn.oid = y.typnamespace \
    LEFT JOIN pg_opclass c ON c.oid = i.indclass[k.at] \
    LEFT JOIN pg_amproc p ON p.amprocfamily = c.opcfamily AND p.amproclefttype = c.opcintype \
        AND p.amprocrighttype = c.opcintype AND p.amprocnum = 4 \
    LEFT JOIN pg_amop e ON e.amopfamily = c.opcfamily AND e.amoplefttype = c.opcintype \
        AND e.amoprighttype = c.opcintype AND e.amopstrategy = 3 \
    LEFT JOIN pg_constraint z ON z.conrelid = i.indrelid AND z.conindid = i.indexrelid AND z.contype <> 'f' \
    LEFT JOIN pg_operator o ON o.oid = coalesce(z.conexclop[k.at + 1], e.amopopr) \
    LEFT JOIN pg_collation l ON l.oid = i.indcollation[k.at] \
    WHERE (i.indrelid = $1 OR NOT x.relispartition) AND (i.indisready OR i.indexprs IS NULL) \
    ORDER BY i.indrelid = $1 DESC, i.indisprimary DESC, index_name, i.indexrelid, k.at";

/// The parts of these indexes that the server must compute. The second column, a position, says what the SQL in the third is:
///
/// * NULL: the predicate of a partial index.
/// * 0 to 99: the expression at that position of the index.
/// * 100 and above: the hash of a collated part. For example, 102 is the hash of the part at position 2 (see `HASH`).
/// * -1: the non-default collation of a column. The first column then names that column, and not an index.
///
/// The fourth column marks expressions that may fail, for rows of child tables or rows that an invalid index has not seen. The
/// last column is the partition constraint.
///
/// Deparsing an expression locks the table, which the client's own session may have locked. So the query sets a short
/// `lock_timeout`, and fails instead of hanging. The `set_config` stands in the condition of a CASE, so that it runs before the
/// deparsing.
pub(super) const EXPRESSIONS: &str = "SELECT coalesce(root.relname, x.relname), k.at, \
    CASE WHEN set_config('lock_timeout', '100ms', true) IS NOT NULL THEN CASE WHEN k.at IS NULL \
        THEN pg_get_expr(i.indpred, i.indrelid) WHEN k.at < 100 THEN pg_get_indexdef(i.indexrelid, k.at + 1, false) \
        ELSE format('CASE WHEN (%1$s) IS NOT NULL THEN pg_catalog.hash_array_extended(ARRAY[(%1$s) COLLATE %2$s], 0) END', \
            pg_get_indexdef(i.indexrelid, k.at - 99, false), i.indcollation[k.at - 100]::regcollation) END END, \
    t.relkind = 'r' AND t.relhassubclass OR NOT i.indisvalid, \
    CASE WHEN t.oid <> $1 AND set_config('lock_timeout', '100ms', true) IS NOT NULL THEN pg_get_partition_constraintdef(t.oid) END \
    FROM tree JOIN pg_index i ON i.indrelid = tree.oid JOIN pg_class t ON t.oid = i.indrelid \
    JOIN pg_class x ON x.oid = i.indexrelid LEFT JOIN pg_class root ON root.oid = pg_partition_root(x.oid) \
    CROSS JOIN LATERAL (SELECT NULL::int4 WHERE i.indpred IS NOT NULL UNION ALL \
        SELECT at FROM generate_series(0, i.indnkeyatts - 1) AS s(at) WHERE i.indkey[at] = 0 UNION ALL \
        SELECT at + 100 FROM generate_series(0, i.indnkeyatts - 1) AS s(at) WHERE i.indcollation[at] <> 0) k(at) \
    WHERE (i.indrelid = $1 OR NOT x.relispartition) AND (i.indisunique OR i.indisexclusion) AND i.indislive \
    UNION ALL SELECT a.attname, -1, quote_ident(n.nspname) || '.' || quote_ident(l.collname), false, NULL \
    FROM pg_attribute a JOIN pg_type y ON y.oid = a.atttypid JOIN pg_collation l ON l.oid = a.attcollation \
    JOIN pg_namespace n ON n.oid = l.collnamespace \
    WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped AND a.attcollation <> y.typcollation";

/// In [`EXPRESSIONS`], the hash of a position is listed at that position plus this offset. No index has so
/// many columns.
const HASH: usize = 100;

/// A unique index.
pub(super) struct Index {
    oid: u32,
    name: String,
    /// The index covers every row at all times: it is valid, not partial and not deferrable.
    covers_all_rows: bool,
    /// NULLS NOT DISTINCT.
    nulls_equal: bool,
    partial: bool,
    deferrable: bool,
    /// The index backs an exclusion constraint.
    is_exclusion: bool,
    parts: Vec<Part>,
}

/// One column or expression of an index.
struct Part {
    /// None for an expression.
    column: Option<String>,
    /// Equal values have equal bytes under the index's operator class.
    is_bytewise: bool,
    /// The part has no collation under which different strings may be equal.
    deterministic: bool,
    /// The part is text, or contains text.
    collated: bool,
    /// The index's `=` is built in, so it needs no search path.
    has_builtin_equality: bool,
    /// The index's `=` is in the schema of the column's type.
    has_own_equality: bool,
    /// The type's OID, or 0 if it has no binary format.
    type_oid: u32,
    /// The type's name for a cast.
    type_name: String,
}

/// Parses the result of `QUERY`, which has one row for each part of an index.
pub(super) fn read(rows: &[Row]) -> Result<Vec<Index>, Error> {
    let mut indexes: Vec<Index> = Vec::new();
    for row in rows {
        let oid = row.try_get("index_oid")?;
        if indexes.last().is_none_or(|last| last.oid != oid) {
            indexes.push(Index {
                oid,
                name: row.try_get("index_name")?,
                covers_all_rows: row.try_get("covers_all_rows")?,
                nulls_equal: row.try_get("nulls_equal")?,
                partial: row.try_get("is_partial")?,
                deferrable: row.try_get("is_deferrable")?,
                is_exclusion: row.try_get("is_exclusion")?,
                parts: Vec::new(),
            });
        }
        let type_name = type_in_full(row.try_get("type_schema")?, row.try_get("type_name")?);
        let part = Part {
            column: row.try_get("column_name")?,
            is_bytewise: row.try_get("is_bytewise")?,
            deterministic: row.try_get("is_deterministic")?,
            collated: row.try_get("is_collated")?,
            has_builtin_equality: row.try_get("has_builtin_equality")?,
            has_own_equality: row.try_get("has_own_equality")?,
            type_oid: row.try_get("type_oid")?,
            type_name,
        };
        if let Some(last) = indexes.last_mut() {
            last.parts.push(part);
        }
    }
    Ok(indexes)
}

/// The names of the NULLS NOT DISTINCT indexes.
pub(super) fn nulls_equal(indexes: &[Index]) -> Vec<String> {
    indexes.iter().filter(|index| index.nulls_equal).map(|index| index.name.clone()).collect()
}

/// The names of the DEFERRABLE indexes.
pub(super) fn deferrable(indexes: &[Index]) -> Vec<String> {
    indexes.iter().filter(|index| index.deferrable).map(|index| index.name.clone()).collect()
}

/// The derived keys: those of the indexes that are partial, back an exclusion constraint, contain more than stored columns, or
/// are not locked by their plain values.
pub(super) fn derived(indexes: &[Index], forms: &[Option<Form>], described: &[Described]) -> Vec<Derived> {
    indexes.iter().filter_map(|index| derived_key(index, forms, described)).collect()
}

/// The derived key of an index. `None` if the index is an ordinary key of stored columns, which needs none.
fn derived_key(index: &Index, forms: &[Option<Form>], described: &[Described]) -> Option<Derived> {
    let mut is_ordinary_key = !index.partial && !index.is_exclusion;

    // Each part of the index becomes a part of the lock key, or is left out.
    let mut parts = Vec::new();
    for (position, part) in index.parts.iter().enumerate() {
        let column = match &part.column {
            Some(name) => match described.iter().find(|column| column.name == *name) {
                Some(column) => Some(column),
                None => continue,
            },
            None => None,
        };

        // An expression or a generated column is *computed*. It is not in `forms`, so its form follows from its type.
        let stored_position = column.and_then(|column| column.stored);
        let is_computed = stored_position.is_none();
        let form = match stored_position {
            Some(stored_position) => forms[stored_position].clone(),
            None => Form::of_base(part.type_oid, part.is_bytewise && part.type_oid != 0),
        };

        let equal_values_may_differ = !compares(part, form.as_ref());
        let is_unusable_computed_part = is_computed && (form.is_none() || index.is_exclusion);
        let can_lock_value = !equal_values_may_differ && !is_unusable_computed_part;
        if is_computed || !can_lock_value {
            is_ordinary_key = false;
        }

        if can_lock_value {
            // Lock the value of the column, or the server's result for the expression.
            let (value, type_name) = match column {
                Some(column) => (column.name.clone(), column.kind.clone()),
                None => (index_value(&index.name, Some(position)), part.type_name.clone()),
            };
            parts.push(DerivedPart { value, kind: Some(ColumnKind::Postgres(type_name)), prefix: None });
        } else if part.collated && !index.is_exclusion {
            // Text in a unique index is locked by its hash.
            let value = index_value(&index.name, Some(HASH + position));
            let kind = Some(ColumnKind::Postgres("pg_catalog.int8".into()));
            parts.push(DerivedPart { value, kind, prefix: None });
        }
    }
    if is_ordinary_key {
        return None;
    }

    Some(Derived {
        name: index.name.clone(),
        // The value is locked exclusively whenever its row is locked.
        locked: Locked::WithRow,
        parts,
        // A row of a partial index takes the lock only if it meets the predicate.
        condition: index.partial.then(|| index_value(&index.name, None)),
        // The columns that an expression depends on (`from`) are not known. `timed` stands for a value that can change without an
        // assignment to those, so setting it makes every UPDATE count as a possible change.
        from: Vec::new(),
        timed: true,
    })
}

/// The names of those of the table's derived keys that have every part of their index, and no hash in place of one. Two rows
/// share such a lock key only if the index itself takes their values for equal.
pub(super) fn exact(indexes: &[Index], table: &Table) -> Vec<String> {
    let is_exact = |key: &&Derived| {
        let index = indexes.iter().find(|index| index.name == key.name && !index.is_exclusion);
        let is_hash =
            |(at, part): (usize, &DerivedPart)| part.value == index_value(&key.name, Some(HASH + at));
        index.is_some_and(|index| index.parts.len() == key.parts.len())
            && !key.parts.iter().enumerate().any(is_hash)
    };
    table.derived.iter().filter(is_exact).map(|key| key.name.clone()).collect()
}

/// Whether the columns' forms must be read from the catalog, or the `forms` that are known without a query suffice. The catalog
/// is needed if an index has a stored column whose known form does not give equal values the same bytes (`compares`). It can help
/// only if that column's `=` is built in or belongs to its type.
pub(super) fn unclear(indexes: &[Index], forms: &[Option<Form>], described: &[Described]) -> bool {
    indexes.iter().flat_map(|index| &index.parts).any(|part| {
        let found = described.iter().find(|d| Some(&d.name) == part.column.as_ref());
        let form = found.and_then(|found| forms.get(found.stored?));
        let has_known_equality = part.has_builtin_equality || part.has_own_equality;
        form.is_some_and(|form| has_known_equality && !compares(part, form.as_ref()))
    })
}

/// The key that identifies rows, and the other unique keys. That key is the first index that covers every row and has no nullable
/// column. Without one, the whole row identifies them. The error says why the table cannot be captured: it has no stored column,
/// or its only candidates have columns that cannot be compared.
pub(super) fn choose(
    indexes: &[Index],
    forms: &[Option<Form>],
    described: &[Described],
) -> Result<(Key, Vec<Key>), String> {
    let mut reasons = Vec::new();
    let mut chosen = None;
    let mut uniques = Vec::new();
    for index in indexes {
        match stored_key(index, forms, described) {
            // A partial index or an exclusion constraint cannot identify rows. [`derived`] locks its values.
            Ok(_) if index.partial || index.is_exclusion => {}
            Ok(StoredKey { key, not_null }) if chosen.is_none() && index.covers_all_rows && not_null => {
                chosen = Some(key)
            }
            Ok(StoredKey { key, .. }) => uniques.push(key),
            // This index could not identify rows anyway, so it is no reason for a refusal. [`derived`] locks its values too.
            Err(_) if !index.covers_all_rows || index.parts.iter().any(|part| part.column.is_none()) => {}
            Err(why) => reasons.push(format!("{}: {why}", index.name)),
        }
    }
    match chosen {
        Some(key) => Ok((key, uniques)),
        None if forms.is_empty() => Err("it has no stored column. Add a primary key".into()),
        None if reasons.is_empty() => Ok((Key::whole_row(), uniques)),
        None => Err(format!(
            "it has no key that identifies rows exactly ({}). Add a unique NOT NULL column of another type",
            reasons.join("; ")
        )),
    }
}

/// A key that consists of stored columns.
struct StoredKey {
    key: Key,
    /// None of the columns can be NULL.
    not_null: bool,
}

/// The index as a key of stored columns. The error says why it is no such key.
fn stored_key(index: &Index, forms: &[Option<Form>], described: &[Described]) -> Result<StoredKey, String> {
    let mut parts = Vec::new();
    let mut not_null = true;
    for part in &index.parts {
        let name = part.column.as_ref().ok_or("an expression")?;
        let found = described.iter().find(|d| d.name == *name);
        let found = found.ok_or_else(|| format!("column {name} does not exist"))?;
        let column = found.stored.ok_or_else(|| format!("column {name} is generated"))?;
        not_null &= found.not_null;
        if !compares(part, forms[column].as_ref()) {
            return Err(format!("values of column {name} can be equal without being identical"));
        }
        parts.push(KeyPart { column, prefix: None });
    }
    Ok(StoredKey { key: Key { name: index.name.clone(), parts }, not_null })
}

/// Whether the index considers values of this part equal exactly when their canonical bytes are. That needs the `=` which the
/// form imitates, and not that of some other operator class.
fn compares(part: &Part, form: Option<&Form>) -> bool {
    match form {
        // The bytes are used as they are, so the index must compare bytewise.
        None | Some(Form::Plain) => part.has_builtin_equality && part.is_bytewise,
        // These forms imitate the built-in `=`, and no collation is involved.
        Some(Form::Numeric | Form::Float | Form::Interval | Form::Json) => part.has_builtin_equality,
        // These may contain text, which a nondeterministic collation would compare in another way.
        Some(Form::Padded | Form::Array(_) | Form::Range(_) | Form::Multirange(_) | Form::Record(_)) => {
            part.has_builtin_equality && part.deterministic
        }
        // The types of extensions (hstore, ltree, citext) bring their own `=`.
        Some(Form::Sent | Form::Folded) => part.has_own_equality && part.deterministic,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(name: &str, whole: bool, parts: &[(Option<&str>, bool)]) -> Index {
        let part = |(column, image): &(Option<&str>, bool)| Part {
            column: column.map(str::to_owned),
            is_bytewise: *image,
            deterministic: true,
            collated: true,
            has_builtin_equality: true,
            has_own_equality: false,
            type_oid: 25,
            type_name: "pg_catalog.text".into(),
        };
        let parts = parts.iter().map(part).collect();
        Index {
            oid: 1,
            name: name.into(),
            covers_all_rows: whole,
            nulls_equal: false,
            partial: name == "partial",
            deferrable: false,
            is_exclusion: false,
            parts,
        }
    }

    fn check(indexes: &[Index]) -> Result<(String, Vec<String>), String> {
        let columns = ["id", "code", "place", "maybe"];
        let forms = [Some(Form::Plain), Some(Form::Padded), None, Some(Form::Plain)];
        let described = |(at, column): (usize, &&str)| Described {
            name: (*column).to_owned(),
            stored: Some(at),
            not_null: *column != "maybe",
            default: None,
            kind: String::new(),
        };
        let mut described: Vec<Described> = columns.iter().enumerate().map(described).collect();
        described.push(Described {
            name: "sum".into(),
            stored: None,
            not_null: true,
            default: None,
            kind: String::new(),
        });
        choose(indexes, &forms, &described)
            .map(|(key, uniques)| (key.name, uniques.into_iter().map(|k| k.name).collect()))
    }

    #[test]
    fn the_first_key_that_names_rows_is_chosen_and_the_others_are_locked() {
        let all = [
            index("lower", true, &[(None, true)]),
            index("partial", false, &[(Some("id"), true)]),
            index("nulls", true, &[(Some("maybe"), true)]),
            index("generated", true, &[(Some("sum"), true)]),
            index("code", true, &[(Some("code"), false)]),
            index("id", true, &[(Some("id"), true)]),
        ];
        let names = |list: &[&str]| list.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        assert_eq!(check(&all), Ok(("code".into(), names(&["nulls", "id"]))));
        let described = |name: &str, stored| Described {
            name: name.into(),
            stored,
            not_null: true,
            default: None,
            kind: "pg_catalog.text".into(),
        };
        let forms = [Some(Form::Plain)];
        let derived = derived(&all, &forms, &[described("id", Some(0)), described("sum", None)]);
        let summary = derived.iter().map(|index| (index.name.as_str(), index.condition.is_some()));
        assert_eq!(summary.collect::<Vec<_>>(), [("lower", false), ("partial", true), ("generated", false)]);
    }

    #[test]
    fn unusable_keys_are_explained() {
        let why = check(&[index("place", true, &[(Some("place"), false)])]).unwrap_err();
        assert!(why.contains("place: values of column place can be equal"), "{why}");
    }

    #[test]
    fn without_a_key_of_columns_the_whole_row_is_the_key() {
        assert_eq!(check(&[]).unwrap().0, "whole row");
        assert_eq!(check(&[index("lower", true, &[(None, true)])]).unwrap().0, "whole row");
    }
}
