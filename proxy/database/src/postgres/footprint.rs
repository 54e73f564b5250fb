//! The tables that a statement may write, for statements that cannot be checked afterwards. An example is a CALL of a procedure
//! that commits. The proxy *fences* these tables before it runs the statement, which keeps global transactions out of them.
//!
//! The search follows the statement's words through every object that they may name. For `CALL pay()`, the word `pay` reaches
//! that procedure and adds the words of its body. If `orders` is among them, it reaches that table, and then the table's trigger
//! functions, until no further object is reached. Routine bodies can be in any language, so nothing is parsed, and strings and
//! comments count too. The result over-approximates.
//!
//! The result is the statement's *reach*. A *lock name* is a table's name in lock keys, which for a partition is that of its
//! root. The objects that users have created have OIDs from 16384 on.

use super::Postgres;
use super::owner_function::others_functions;
use crate::{BackendError, Reach, Tables};
use atone_protocol::dyn_future;
use std::collections::BTreeSet;
use tokio_postgres::{Error, Row, types::Type};

/// The WITH queries that the queries below share.
///
/// * `rel` has the users' tables and views. `locked` is the lock name of a table, and `space` the OID of its schema.
/// * `named` has those relations and the users' routines, with the schema and name by which SQL would name them.
/// * `routine` has routines with their bodies. `others_functions!` is `pg_proc` without the proxies' own temporary functions. A
///   compiled procedure has no readable body, and may write and commit anything. So it gets the body `EXECUTE COMMIT`, which has
///   the words that stand for both.
const WITH: &str = concat!(
    "WITH rel AS (SELECT c.oid, c.relnamespace AS space, c.relname AS name, \
        CASE WHEN c.relkind IN ('r', 'p') THEN n.nspname || '.' || r.relname END AS locked \
        FROM pg_class c JOIN pg_class r ON r.oid = coalesce(pg_partition_root(c.oid), c.oid) \
        JOIN pg_namespace n ON n.oid = r.relnamespace \
        WHERE c.oid >= 16384 AND c.relkind IN ('r', 'p', 'v') AND c.relpersistence <> 't'), \
    named AS (SELECT oid, space, name FROM rel UNION ALL SELECT oid, pronamespace, proname FROM pg_proc WHERE oid >= 16384), \
    routine AS (SELECT p.*, CASE WHEN p.prokind = 'p' AND l.lanname IN ('c', 'internal') THEN 'EXECUTE COMMIT' ELSE p.prosrc END AS body \
        FROM ",
    others_functions!(),
    " p JOIN pg_language l ON l.oid = p.prolang)"
);

/// The procedures, with their bodies.
///
/// This query and the next three return the columns of a `CatalogObject`: schema, name, written table, referenced table, and the
/// text to follow. One object may have several rows.
const PROCEDURES: &str = "SELECT pronamespace, proname, NULL, NULL, body FROM routine WHERE prokind = 'p'";

/// The objects for `Follow::Writes`: tables, routine bodies, foreign keys, and the targets of triggers, cascades, inheritance,
/// views, rules, defaults and SQL-standard bodies. The subquery `way` has those targets as pairs: a statement that reaches the
/// object `here` also gets the name of the object `there`.
///
/// A routine's `proconfig` has its SET clauses, whose `search_path` may name further schemas. The actions `c`, `n` and `d` of a
/// foreign key are CASCADE, SET NULL and SET DEFAULT, all of which write the child table. In `pg_depend`, the dependent object is
/// a view's or table's rule (`w`), a default (`e`) or a routine, and the first two stand for their relation.
const WRITES: &str = "SELECT space, name, locked, NULL, '' FROM rel \
    UNION ALL SELECT pronamespace, proname, NULL, NULL, concat(body, ' ', proconfig) FROM routine WHERE oid >= 16384 \
    UNION ALL SELECT c.space, c.name, NULL, p.locked, '' FROM pg_constraint k JOIN rel c ON c.oid = k.conrelid \
        JOIN rel p ON p.oid = k.confrelid \
    UNION ALL SELECT a.space, a.name, NULL, NULL, concat(b.space::regnamespace, ' ', b.name) FROM ( \
        SELECT tgrelid, tgfoid FROM pg_trigger WHERE NOT tgisinternal \
        UNION SELECT confrelid, conrelid FROM pg_constraint WHERE confupdtype IN ('c', 'n', 'd') OR confdeltype IN ('c', 'n', 'd') \
        UNION SELECT inhparent, inhrelid FROM pg_inherits \
        UNION SELECT coalesce(w.ev_class, e.adrelid, d.objid), d.refobjid FROM pg_depend d \
            LEFT JOIN pg_rewrite w ON d.classid = 'pg_rewrite'::regclass AND w.oid = d.objid \
            LEFT JOIN pg_attrdef e ON d.classid = 'pg_attrdef'::regclass AND e.oid = d.objid \
            WHERE d.objid >= 16384 AND d.classid IN ('pg_rewrite'::regclass, 'pg_attrdef'::regclass, 'pg_proc'::regclass) \
        ) way (here, there) JOIN named a ON a.oid = way.here JOIN named b ON b.oid = way.there";

/// The objects for `Follow::Parts`: tables by their own name, their unique indexes' names, and the names of their column or
/// element types.
const PARTS: &str = "SELECT space, name, locked, NULL, '' FROM rel \
    UNION ALL SELECT t.space, x.relname, t.locked, NULL, '' FROM rel t \
        JOIN pg_index i ON i.indrelid = t.oid AND (i.indisunique OR i.indisexclusion) JOIN pg_class x ON x.oid = i.indexrelid \
    UNION ALL SELECT e.typnamespace, e.typname, t.locked, NULL, '' FROM rel t \
        JOIN pg_attribute a ON a.attrelid = t.oid AND a.atttypid >= 16384 JOIN pg_type y ON y.oid = a.atttypid \
        JOIN pg_type e ON e.oid IN (y.oid, y.typelem, y.typbasetype)";

/// The objects for `Follow::Schemas`: each table under the name of its schema.
const SCHEMAS: &str =
    "SELECT space, n.nspname, locked, NULL, '' FROM rel JOIN pg_namespace n ON n.oid = space";

/// How the words of a statement lead to tables. `Writes` is for a statement that runs code. The other two are for DDL on a table,
/// index or type, and on a schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Follow {
    /// All tables that running it may write.
    Writes,
    /// The tables that it names, or that have an index or type that it names.
    Parts,
    /// All tables in the schemas that it names.
    Schemas,
}

type WordSet = BTreeSet<String>;

/// A table, routine or other object that a statement's words may name. Its names are split into words, as the statement is.
pub(super) struct CatalogObject {
    schema: WordSet,
    /// Its schema is named after a role, so it may be the `$user` of a search path.
    personal: bool,
    name: WordSet,
    /// The lock name of the table that is written if the object is reached.
    written: Option<String>,
    /// The lock name of a table that its foreign key references. A write may make a row refer to a parent there, so it must not
    /// rely on a parent that an undo could remove.
    referred: Option<String>,
    /// The words that are reached through it, such as those of its body.
    leads_to: WordSet,
}

impl Postgres {
    /// Whether this CALL or DO may end its local transaction. That is so if the word `commit` or `rollback` is in its text, or in
    /// a procedure that it reaches.
    #[dyn_future]
    pub async fn commits(&self, text: &str) -> Result<bool, BackendError> {
        // The called name is the last word before the first parenthesis. The list of procedures is cached. It is loaded again if
        // it has expired, or if `missing` returns a name that the cache has not been asked for before.
        let called = text.split_once('(').and_then(|(head, _)| each_word(head).last());
        let missing = |all: &Vec<CatalogObject>| {
            called
                .iter()
                .filter(|name| !all.iter().any(|object| object.name.contains(*name)))
                .cloned()
                .collect()
        };
        let force_reload = false;
        let procedures =
            self.catalog.procedures.get(force_reload, missing, async || self.objects(PROCEDURES).await);
        let (seen_words, _) = follow(&procedures.await?, text, None);
        Ok(seen_words.contains("commit") || seen_words.contains("rollback"))
    }

    /// The tables that a statement may reach under this search path, or in any schema if the path is unknown.
    #[dyn_future]
    pub async fn reach(&self, text: &str, path: Option<&str>, how: Follow) -> Result<Reach, BackendError> {
        let query = match how {
            Follow::Writes => WRITES,
            Follow::Parts => PARTS,
            Follow::Schemas => SCHEMAS,
        };
        let (seen_words, tables) = follow(&self.objects(query).await?, text, path);

        // Dynamic SQL may name any table. For `Follow::Writes`, any EXECUTE counts as that, since a routine may run a text from
        // its arguments or from a table. For DDL it counts only if the text may also be built, with `format` or `||`. An EXECUTE
        // of one plain string has its names among `seen_words` already, since strings are searched too.
        let may_build_sql = seen_words.contains("format") || text.contains("||");
        let has_dynamic_sql = (how == Follow::Writes || may_build_sql) && seen_words.contains("execute");
        Ok(if has_dynamic_sql { Reach::Everything } else { Reach::Tables(tables) })
    }

    /// A text with the same reach as a call of the function with this OID. If the service account cannot see the function,
    /// because it is not yet committed, the text is `EXECUTE`, which reaches everything.
    #[dyn_future]
    pub async fn call_of(&self, oid: u32) -> Result<String, BackendError> {
        let query = "SELECT concat(pronamespace::regnamespace, ' ', proname) FROM pg_proc WHERE oid = $1";
        let (mut session, _) = self.query_connection().await?;
        let rows = session.query(query, &[(&oid, Type::OID)]).await?;
        session.finish(rows.first().map_or_else(|| Ok("EXECUTE".into()), |row| row.try_get(0)))
    }

    /// Runs one of the four queries above. `finish` converts an error of the driver.
    async fn objects(&self, query: &str) -> Result<Vec<CatalogObject>, BackendError> {
        let query = format!(
            "{WITH} SELECT n.nspname AS schema, n.nspname IN (SELECT rolname FROM pg_roles) AS is_personal, t.name, t.written, t.referred, t.body \
             FROM ({query}) t (space, name, written, referred, body) JOIN pg_namespace n ON n.oid = t.space"
        );
        let (mut session, _) = self.query_connection().await?;
        let rows = session.query(&query, &[]).await?;
        let object = |row: &Row| {
            Ok::<_, Error>(CatalogObject {
                schema: words(row.try_get("schema")?),
                personal: row.try_get("is_personal")?,
                name: words(row.try_get("name")?),
                written: row.try_get("written")?,
                referred: row.try_get("referred")?,
                leads_to: words(row.try_get("body")?),
            })
        };
        session.finish(rows.iter().map(object).collect())
    }
}

/// All words reachable from a text, and the tables found on the way.
fn follow(objects: &[CatalogObject], text: &str, path: Option<&str>) -> (WordSet, Tables) {
    let mut seen_words = words(text);
    let mut tables = Tables::default();
    let path = path.map(words);

    // A replacement character shows that the text was in a different encoding. Any name that is not ASCII may then be in it.
    let garbled = text.contains(char::REPLACEMENT_CHARACTER);
    let mut unreached: Vec<&CatalogObject> = objects.iter().collect();
    let is_on_path = |object: &CatalogObject| match &path {
        Some(path) => object.schema.is_subset(path) || (object.personal && path.contains("user")),
        None => true,
    };
    loop {
        // An object can be found if its schema is on the search path or among the words. A routine may also change the search
        // path, with `set_config`.
        let can_be_found = |object: &CatalogObject| {
            is_on_path(object) || object.schema.is_subset(&seen_words) || seen_words.contains("set_config")
        };
        let is_seen = |word: &String| seen_words.contains(word) || (garbled && !word.is_ascii());

        // Take out the objects whose names have been seen. Their words may reach further ones in the next round.
        let reached: Vec<&CatalogObject> = unreached
            .extract_if(.., |object| object.name.iter().all(is_seen) && can_be_found(object))
            .collect();
        if reached.is_empty() {
            return (seen_words, tables);
        }
        for object in reached {
            seen_words.extend(object.leads_to.iter().cloned());
            tables.written.extend(object.written.clone());
            tables.referred.extend(object.referred.clone());
        }
    }
}

fn each_word(text: &str) -> impl Iterator<Item = String> {
    let words = text.split(|c: char| c.is_ascii() && !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| !word.is_empty()).map(str::to_ascii_lowercase)
}

/// The words of a text in lower case. It drops the COMMIT of ON COMMIT DROP, which commits nothing.
fn words(text: &str) -> WordSet {
    each_word(&text.to_ascii_lowercase().replace(" on commit ", " ")).collect()
}
