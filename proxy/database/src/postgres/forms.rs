//! Reads from the catalog how a table's column types compare. Needed only for tables with a unique index
//! whose equality is not bytewise.
//!
//! Keys have a canonical form, computed the way the server compares each type. A name is not enough to recognize an extension's
//! type, so its comparison function must match too. `citext` values are put in lower case by the server. Text under a
//! non-deterministic collation has no canonical form, only a hash that different values may share. That can serve as a lock, but
//! cannot identify a row (`super::keys`).
//!
//! A column's *form* is the rule that gives its equal values the same bytes in a lock key. For example, the `numeric` values 1.0
//! and 1.00 are equal, but their binary forms differ.
//!
//! `Form::Plain` means that the bytes are used as they are. The form of a container, such as `Form::Array`, holds the forms of
//! its components. `Form::of_base` knows the built-in types, and `Form::of_extension` the types of citext, hstore and ltree.

use atone_undo_log::images::postgres::{Field, Form};
use std::collections::BTreeMap;
use tokio_postgres::{Error, Row};

/// The column types of the table `$1`, and their component types. A base type is `sure` if its default operator class compares
/// bytewise. A container type is `sure` if it uses only deterministic collations and default operator classes.
///
/// B-tree support function 4 is `equalimage`, which says that equal values have equal bytes. `varchar` and `cidr` have no
/// operator class of their own, and use those of `text` and `inet`. Function 1 is the comparison, by which the types of the
/// extensions citext, hstore and ltree are recognized.
pub(super) const QUERY: &str = "WITH RECURSIVE types(oid) AS (SELECT a.atttypid FROM pg_attribute a \
    WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped \
    UNION SELECT p.oid FROM types t JOIN pg_type y ON y.oid = t.oid CROSS JOIN LATERAL \
    (SELECT y.typbasetype WHERE y.typtype = 'd' UNION ALL \
    SELECT y.typelem WHERE y.typsubscript = 'array_subscript_handler'::regproc UNION ALL \
    SELECT r.rngsubtype FROM pg_range r WHERE y.oid IN (r.rngtypid, r.rngmultitypid) UNION ALL \
    SELECT a.atttypid FROM pg_attribute a \
    WHERE y.typtype = 'c' AND a.attrelid = y.typrelid AND a.attnum > 0 AND NOT a.attisdropped) p(oid)) \
    SELECT y.oid, CASE WHEN y.typsubscript = 'array_subscript_handler'::regproc THEN 'a' ELSE y.typtype::text END AS kind, \
    CASE WHEN y.typsubscript = 'array_subscript_handler'::regproc THEN ARRAY[y.typelem] \
        WHEN y.typtype = 'd' THEN ARRAY[y.typbasetype] \
        WHEN y.typtype IN ('r', 'm') THEN ARRAY(SELECT r.rngsubtype FROM pg_range r WHERE y.oid IN (r.rngtypid, r.rngmultitypid)) \
        ELSE ARRAY(SELECT a.atttypid FROM pg_attribute a WHERE y.typtype = 'c' AND a.attrelid = y.typrelid \
            AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum) END AS parts, \
    CASE WHEN y.typtype = 'b' THEN EXISTS (SELECT FROM pg_opclass c JOIN pg_am m ON m.oid = c.opcmethod AND m.amname = 'btree' \
            JOIN pg_amproc p ON p.amprocfamily = c.opcfamily AND p.amproclefttype = c.opcintype \
            AND p.amprocrighttype = c.opcintype AND p.amprocnum = 4 \
            WHERE c.opcdefault AND p.amproc IN ('btequalimage'::regproc, 'btvarstrequalimage'::regproc) \
            AND c.opcintype = CASE y.oid WHEN 'varchar'::regtype THEN 'text'::regtype \
                WHEN 'cidr'::regtype THEN 'inet'::regtype ELSE y.oid END) \
        WHEN y.typtype IN ('r', 'm') THEN NOT EXISTS (SELECT FROM pg_range r JOIN pg_opclass c ON c.oid = r.rngsubopc \
            LEFT JOIN pg_collation l ON l.oid = r.rngcollation \
            WHERE y.oid IN (r.rngtypid, r.rngmultitypid) AND NOT (c.opcdefault AND coalesce(l.collisdeterministic, true))) \
        ELSE NOT EXISTS (SELECT FROM pg_attribute a JOIN pg_collation l ON l.oid = a.attcollation \
            WHERE y.typtype = 'c' AND a.attrelid = y.typrelid AND NOT l.collisdeterministic) END AS is_sure, \
    p.prosrc AS compare_function, p.probin AS library \
    FROM types t JOIN pg_type y ON y.oid = t.oid \
    LEFT JOIN pg_opclass c ON y.typtype = 'b' AND y.typname IN ('citext', 'hstore', 'ltree') AND c.opcdefault \
        AND c.opcintype = y.oid AND c.opcmethod = (SELECT oid FROM pg_am WHERE amname = 'btree') \
    LEFT JOIN pg_amproc s ON s.amprocfamily = c.opcfamily AND s.amproclefttype = y.oid AND s.amprocrighttype = y.oid \
        AND s.amprocnum = 1 LEFT JOIN pg_proc p ON p.oid = s.amproc";

/// Maximum nesting depth of types.
const DEPTH_LIMIT: usize = 16;

struct Type {
    /// Its `typtype`: `b`ase, `e`num, `d`omain, `r`ange, `m`ultirange or `c`omposite. An array has `a`.
    kind: String,
    /// The OIDs of its component types: a domain's base type, an array's element, a range's subtype, or a composite's fields.
    parts: Vec<u32>,
    /// For a base type: equal values have equal bytes. For a container: it compares its components in their default way, under
    /// deterministic collations.
    sure: bool,
    /// Set for a known extension type.
    extension: Option<Form>,
}

/// The form of each stored column. None if equal values may differ in an unknown way.
pub(super) fn read(rows: &[Row], fields: &[Field]) -> Result<Vec<Option<Form>>, Error> {
    let mut types = BTreeMap::new();
    for row in rows {
        let function: Option<&str> = row.try_get("compare_function")?;
        let library: Option<&str> = row.try_get("library")?;
        let extension = function.zip(library).and_then(|(f, l)| Form::of_extension(f, l));
        let kind = Type {
            kind: row.try_get("kind")?,
            parts: row.try_get("parts")?,
            sure: row.try_get("is_sure")?,
            extension,
        };
        types.insert(row.try_get::<_, u32>("oid")?, kind);
    }
    // Extension types are recognized only at the top level, not in containers or domains. There they have no form, so the column
    // gets `None`.
    let extension = |oid: u32| types.get(&oid).and_then(|kind| kind.extension.clone());
    Ok(stored(fields).map(|oid| extension(oid).or_else(|| form(oid, &types, DEPTH_LIMIT))).collect())
}

/// The form of each stored column as far as it is known without a query. A type without a special form is assumed to compare
/// bytewise (`true`). The caller uses `read` instead if a key has a column for which that may be wrong.
pub(super) fn known(fields: &[Field]) -> Vec<Option<Form>> {
    stored(fields).map(|oid| Form::of_base(oid, true)).collect()
}

/// The type OIDs of the columns that are not generated.
fn stored(fields: &[Field]) -> impl Iterator<Item = u32> {
    fields.iter().filter(|field| field.column.is_some()).map(|field| field.kind)
}

/// The form of a type, built from those of its components. `None` if it or a component has no known form, or if it is nested
/// deeper than `depth`.
fn form(oid: u32, types: &BTreeMap<u32, Type>, depth: usize) -> Option<Form> {
    let depth = depth.checked_sub(1)?;
    let found = types.get(&oid)?;
    let mut parts = found.parts.iter().map(|part| form(*part, types, depth));
    match (found.kind.as_str(), found.sure) {
        ("b", sure) => Form::of_base(oid, sure),
        ("e", _) => Some(Form::Plain),
        ("d", _) => parts.next()?,
        ("a", _) => Some(Form::Array(Box::new(parts.next()??))),
        ("r", true) => Some(Form::Range(Box::new(parts.next()??))),
        ("m", true) => Some(Form::Multirange(Box::new(parts.next()??))),
        ("c", true) => Some(Form::Record(parts.collect::<Option<_>>()?)),
        _ => None,
    }
}
