//! The list of what a *plain* PostgreSQL table may have: the types and properties with which an undo is known to work. A test of
//! the undo on generated tables covers all of it.
//!
//! A table that has more is either refused, or each local commit first tries a part of its undo (`super::rehearsal`). `Unlisted`
//! records what such a table has. The query `TYPES` finds the first case below, and judges a type by its *send function*, which
//! writes its binary form. The query `PROPERTIES` finds the others. It labels the second case `statements`, the third `storage`,
//! and the last `encoding` or `refusal`.
//!
//! | beyond the list | consequence |
//! |---|---|
//! | A type, by its send function | Each commit has the server give the old values back. |
//! | A publication with conditions, or an owner without a right | Each commit has the server plan the undo's statements. |
//! | An index method, or a flag of the catalog that is set | Each commit inserts the old rows into a temporary copy. |
//! | An encoding, a table access method, a kind of constraint or of column | The table is refused. |
//!
//! A *flag* is a boolean column of a catalog row. The flags are found by their type, and not by their names. So a flag that a
//! future release adds is noticed.
//!
//! In the queries, `$1` is the table's OID, and `tree` has the OIDs of the table and its partitions. The caller puts that WITH
//! clause in front. The errors suggest `mode = "auto"`, with which a write that cannot be undone makes an XA branch.

use crate::catalog::entry::Unlisted;
use atone_undo_log::images::postgres::Nesting;
use std::collections::BTreeMap;
use tokio_postgres::{Error, Row};

/// The send functions of the base types that keep every value: what an image has read is stored unchanged when the undo writes it
/// back. These types contain no text.
const EXACT_TYPES: &str = "boolsend int2send int4send int8send float4send float8send numeric_send cash_send oidsend \
    date_send time_send timetz_send timestamp_send timestamptz_send interval_send uuid_send byteasend bit_send varbit_send \
    inet_send cidr_send macaddr_send macaddr8_send point_send lseg_send box_send pg_lsn_send";

/// The send functions of the types that keep every value, and send it as text in UTF-8.
const TEXT_TYPES: &str = "textsend varcharsend bpcharsend namesend charsend enum_send json_send jsonb_send tsvectorsend \
    hstore_send ltree_send";

/// Maximum nesting depth of types.
const DEPTH_LIMIT: usize = 16;

/// One row for each type that the table `$1` uses, directly or as a part of another. The recursive `types` collects their OIDs,
/// and the main query gives the fields of `Type`. `kind` is `pg_type.typtype`, or `a` for an array.
pub(super) const TYPES: &str = "WITH RECURSIVE types (oid, is_part) AS (SELECT atttypid, false FROM pg_attribute \
    WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped \
    UNION SELECT unnest(ARRAY(SELECT p.oid FROM pg_type y CROSS JOIN LATERAL (SELECT y.typbasetype WHERE y.typtype = 'd' \
      UNION ALL SELECT y.typelem WHERE y.typtype = 'b' AND y.typsend = 'array_send'::regproc \
      UNION ALL SELECT rngsubtype FROM pg_range WHERE y.oid IN (rngtypid, rngmultitypid) \
      UNION ALL SELECT atttypid FROM pg_attribute WHERE attrelid = y.typrelid AND attnum > 0 AND NOT attisdropped) p (oid) \
      WHERE y.oid = t.oid)), true FROM types t) \
    SELECT y.oid, CASE WHEN y.typtype = 'b' AND y.typsend = 'array_send'::regproc THEN 'a' ELSE y.typtype::text END AS kind, \
    CASE y.typtype WHEN 'd' THEN ARRAY[y.typbasetype] WHEN 'b' THEN ARRAY[y.typelem] \
      WHEN 'c' THEN ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = y.typrelid AND attnum > 0 AND NOT attisdropped \
        ORDER BY attnum) \
      ELSE ARRAY(SELECT rngsubtype FROM pg_range WHERE y.oid IN (rngtypid, rngmultitypid)) END AS parts, \
    (SELECT prosrc FROM pg_proc WHERE oid = y.typsend) AS send, \
    y.typtype = 'd' AND y.oid = ANY (ARRAY(SELECT oid FROM types WHERE is_part)) \
      AND EXISTS (SELECT FROM pg_constraint WHERE contypid = y.oid AND NOT convalidated) AS may_reject \
    FROM pg_type y WHERE y.oid = ANY (ARRAY(SELECT oid FROM types))";

/// A part of a FROM clause that gives, as `flag.key`, the name of each boolean column that is true in the row `r`. It omits the
/// names in `$listed`.
macro_rules! other_flags {
    ($listed:literal) => {
        concat!(
            "CROSS JOIN LATERAL (SELECT key FROM json_each(to_json(r)) WHERE value::text = 'true' \
             AND key <> ALL (string_to_array('",
            $listed,
            "', ' '))) flag"
        )
    };
}

/// The foreign keys to the tables in `tree` that make every DELETE of a parent fail. The server runs their action as the owner of
/// the child table, who may have revoked its own right for that action.
///
/// The action must read the child's rows. `confdeltype` is `c` for ON DELETE CASCADE, which then deletes them. The other actions
/// update or lock them, which needs the right to UPDATE.
macro_rules! powerless_children {
    () => {
        "FROM tree JOIN pg_constraint r ON r.contype = 'f' AND r.confrelid = tree.oid JOIN pg_class c ON c.oid = r.conrelid \
         WHERE NOT (has_any_column_privilege(c.relowner, c.oid, 'SELECT') AND CASE r.confdeltype \
           WHEN 'c' THEN has_table_privilege(c.relowner, c.oid, 'DELETE') ELSE has_any_column_privilege(c.relowner, c.oid, 'UPDATE') END)"
    };
}

/// The names of the child tables of such foreign keys.
pub(super) const POWERLESS_CHILDREN: &str = concat!("SELECT c.relname::text ", powerless_children!());

/// One row for each thing that the tables in `tree` have beyond the list. The first column is its consequence: `statements`,
/// `storage`, `refusal`, or `encoding`, which is a refusal if a column may have text. The second is a text that can follow "it
/// has", or the encoding's name.
///
/// The encodings that are listed convert each character to UTF-8 and back. The lists in `other_flags!` are the known flags, with
/// which a table is still plain.
///
/// A publication can make the server reject every UPDATE and DELETE of a table, and so an undo. That happens if its row filter
/// (`prqual`), its column list (`prattrs`) or a generated column does not fit the table's replica identity. The query only finds
/// the tables where that may be so, including those whose replica identity is an index (`i`). Planning the undo's statements then
/// shows whether it is.
pub(super) const PROPERTIES: &str = concat!(
    "SELECT 'encoding', getdatabaseencoding()::text WHERE getdatabaseencoding() NOT IN ('UTF8',  'EUC_CN', 'EUC_KR') \
     AND getdatabaseencoding() !~ '^(LATIN([1-9]|10)|WIN(125[0-8]|866|874)|ISO_8859_[5-8]|KOI8[RU])$' \
     UNION ALL SELECT 'refusal', 'the access method ' || m.amname FROM tree JOIN pg_class c USING (oid) \
       JOIN pg_am m ON m.oid = c.relam WHERE m.amhandler <> 'heap_tableam_handler'::regproc \
     UNION ALL SELECT 'refusal', 'the constraint ' || r.conname || ', of a kind that is not listed' FROM tree \
       JOIN pg_constraint r ON r.conrelid = tree.oid WHERE r.contype NOT IN ('c', 'f', 'n', 'p', 'u', 't', 'x') \
     UNION ALL SELECT 'refusal', 'the foreign key ' || r.conname || ' with ' || flag.key FROM tree \
       JOIN pg_constraint r ON r.contype = 'f' AND tree.oid IN (r.conrelid, r.confrelid) ",
    other_flags!("condeferrable condeferred conenforced convalidated conislocal connoinherit"),
    " UNION ALL SELECT 'refusal', 'the column ' || attname || ', generated in a way that is not listed' FROM pg_attribute \
       WHERE attrelid = $1 AND (attgenerated NOT IN ('', 's', 'v') OR attidentity NOT IN ('', 'a', 'd')) \
     UNION ALL SELECT 'storage', 'an index of the method ' || m.amname FROM tree JOIN pg_index i ON i.indrelid = tree.oid \
       JOIN pg_class c ON c.oid = i.indexrelid JOIN pg_am m ON m.oid = c.relam \
       WHERE m.amname NOT IN ('btree', 'hash', 'gin', 'gist', 'spgist', 'brin') \
     UNION ALL SELECT 'storage', 'a constraint with ' || flag.key FROM pg_constraint r ",
    other_flags!("condeferrable condeferred conenforced convalidated conislocal connoinherit"),
    " WHERE r.conrelid = $1 UNION ALL SELECT 'storage', 'an index with ' || flag.key FROM pg_index r ",
    other_flags!(
        "indisunique indnullsnotdistinct indisprimary indisexclusion indimmediate indisclustered indisvalid indcheckxmin \
         indisready indislive indisreplident"
    ),
    " WHERE r.indrelid = $1 UNION ALL SELECT 'storage', 'a column with ' || flag.key FROM pg_attribute r ",
    other_flags!("attbyval attnotnull atthasdef atthasmissing attisdropped attislocal"),
    " WHERE r.attrelid = $1 AND r.attnum > 0 UNION ALL SELECT 'storage', flag.key FROM pg_class r ",
    other_flags!(
        "relhasindex relhasrules relhastriggers relhassubclass relrowsecurity relforcerowsecurity relispopulated relispartition"
    ),
    " WHERE r.oid = $1 \
     UNION ALL SELECT 'statements', 'a publication with conditions or generated columns' FROM tree JOIN pg_class c USING (oid) \
       WHERE EXISTS (SELECT FROM pg_publication_rel WHERE (prqual IS NOT NULL OR prattrs IS NOT NULL) \
         AND (prrelid = c.oid OR prrelid IN (SELECT pg_partition_ancestors(c.oid)))) \
       OR EXISTS (SELECT FROM pg_publication) AND (c.relreplident = 'i' \
         OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> '')) \
     UNION ALL SELECT 'statements', 'an owner without the right to ' || verb FROM pg_class, unnest('{INSERT,UPDATE,DELETE}'::text[]) verb \
       WHERE oid = $1 AND NOT has_table_privilege(relowner, oid, verb) \
     UNION ALL SELECT 'statements', 'a child table whose owner lacks a right' ",
    powerless_children!()
);

/// A row of [`TYPES`].
struct Type {
    kind: String,
    /// The OIDs of the types that it is made of: an array's element, a domain's base, a range's subtype, or a composite's fields.
    parts: Vec<u32>,
    /// The name of its send function.
    send: Option<String>,
    /// It is a domain inside another type, and has a NOT VALID constraint. An old value may violate that, so that the server
    /// would reject it in the undo. A domain that is a column's own type has a separate check (`super::committed`).
    may_reject: bool,
}

/// The types of one table, with their parts.
pub(super) struct Types(BTreeMap<u32, Type>);

impl Types {
    pub(super) fn read(rows: &[Row]) -> Result<Self, Error> {
        let read = |row: &Row| {
            let found = Type {
                kind: row.try_get("kind")?,
                parts: row.try_get("parts")?,
                send: row.try_get("send")?,
                may_reject: row.try_get("may_reject")?,
            };
            Ok((row.try_get("oid")?, found))
        };
        rows.iter().map(read).collect::<Result<_, _>>().map(Self)
    }

    /// Whether a type is made only of base types whose send function is in one of these lists. `depth` counts the levels above
    /// it.
    fn consists_of(&self, oid: u32, functions: &[&str], depth: usize) -> bool {
        let Some(found) = self.0.get(&oid).filter(|found| depth < DEPTH_LIMIT && !found.may_reject) else {
            return false;
        };
        let is_listed =
            |send: &String| functions.iter().any(|list| list.split_whitespace().any(|listed| listed == send));
        let has_listed_parts =
            || found.parts.iter().all(|part| self.consists_of(*part, functions, depth + 1));
        match found.kind.as_str() {
            // A base type or an enum.
            "b" | "e" => found.send.as_ref().is_some_and(is_listed),
            // An array, a composite type or a domain.
            "a" | "c" | "d" => has_listed_parts(),
            // A range or multirange. Its bounds must contain no arrays, because the proxy does not normalize arrays there.
            "r" | "m" => {
                has_listed_parts() && found.parts.iter().all(|part| self.nesting(*part) == Nesting::None)
            }
            _ => false,
        }
    }

    /// Where the values of a type have arrays. The proxy must know that to normalize the arrays in a row image.
    pub(super) fn nesting(&self, oid: u32) -> Nesting {
        let Some(found) = self.0.get(&oid) else { return Nesting::None };
        // The recursion ends, because no type can contain itself.
        let mut parts = found.parts.iter().map(|part| self.nesting(*part));
        match found.kind.as_str() {
            "a" => Nesting::Array(Box::new(parts.next().unwrap_or_default())),
            "d" => parts.next().unwrap_or_default(),
            "c" if parts.clone().any(|part| part != Nesting::None) => Nesting::Record(parts.collect()),
            _ => Nesting::None,
        }
    }

    /// What a table has beyond the list. `columns` has the name and type of each stored column, and `properties` the rows of
    /// [`PROPERTIES`].
    pub(super) fn unlisted(&self, columns: &[(&str, u32)], properties: &[Row]) -> Result<Unlisted, Error> {
        let mut unlisted = Unlisted::default();
        let others = columns.iter().filter(|(_, oid)| !self.consists_of(*oid, &[EXACT_TYPES, TEXT_TYPES], 0));
        unlisted.columns.extend(others.map(|(name, _)| (*name).to_owned()));
        for row in properties {
            let what: String = row.try_get(1)?;
            match row.try_get(0)? {
                // An unlisted encoding matters only if a column may contain text.
                "encoding" => {
                    let text = columns.iter().find(|(_, oid)| !self.consists_of(*oid, &[EXACT_TYPES], 0));
                    let why = |(name, _): &(&str, u32)| {
                        format!(
                            "its column {name} may have text, which the database's encoding {what} may not get back from UTF-8 \
                             unchanged. Use a database in UTF8, or set mode = \"auto\""
                        )
                    };
                    unlisted.refusal = unlisted.refusal.or(text.map(why));
                }
                "statements" => unlisted.statements = Some(what),
                "storage" => unlisted.storage = Some(what),
                _ => {
                    unlisted.refusal = Some(format!(
                        "it has {what}, whose effect on an undo is not known. Set mode = \"auto\""
                    ))
                }
            }
        }
        Ok(unlisted)
    }
}

/// Whether a base type or enum with this send function is on the list.
pub(super) fn is_plain_type(send: &str) -> bool {
    EXACT_TYPES.split_whitespace().chain(TEXT_TYPES.split_whitespace()).any(|listed| listed == send)
}
