//! The tables that an uncaptured statement may write: those that it names, and those reached through views,
//! routines, triggers and foreign keys. The result over-approximates.
//!
//! The *footprint* is a graph of all tables, views, routines and triggers of the server. The search is by name only: each word of
//! a statement or body that names an object counts as a use of it. A statement's *reach* is the set of tables that it may write.
//! Its *searches* are the conditions by which it, or code that it runs, chooses rows.
//!
//! An *uncaptured* statement is one whose rows the proxy does not read, such as a `CALL`. It must wait for the global locks on
//! all tables in its reach. `Names` are the words of a statement or body, in lower case. Its `qualifiers` are those before a dot.
//! `Code` is the analysed form of a statement or body, from which `StoredCode` derives the searches.

use super::stored_code::{self, Declarations};
use super::writers::is_number;
use super::{
    definitions::{Definitions, Listed},
    foreign_keys::{self, Link},
    writers::locks,
};
use crate::{Reach, Tables};
use atone_sql::mysql::{
    analyze::{Names, may_commit, names_in, variables_in},
    sql::SqlMode,
};
use atone_sql::stored_code::{Code, OwnSearches, Searches, StoredCode};
use mysql_async::{Conn, prelude::Queryable};
use std::collections::{BTreeMap, BTreeSet};

/// The name of a table, view or routine, in lower case.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ObjectName {
    schema: String,
    name: String,
}

impl ObjectName {
    /// Both arguments must be in lower case already.
    fn new(schema: &str, name: &str) -> Self {
        Self { schema: schema.to_owned(), name: name.to_owned() }
    }

    fn lowercase(schema: &str, name: &str) -> Self {
        Self { schema: schema.to_lowercase(), name: name.to_lowercase() }
    }
}

/// An object that a search of the graph visits.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Visit {
    object: ObjectName,
    /// Its rows may gain foreign-key references, as by an INSERT or UPDATE.
    may_gain_references: bool,
}

/// The names and user variables in a definition, or None if it cannot be read.
type Body = Option<Names>;

/// The dependency graph of all user tables.
#[derive(Debug, Default)]
pub(crate) struct Footprint {
    /// The tables with each lower-case name, as lock keys name them.
    tables: BTreeMap<ObjectName, BTreeSet<String>>,
    /// Views and routines by name, triggers by table.
    bodies: BTreeMap<ObjectName, Vec<Body>>,
    /// The same bodies in analysed form, which gives their searches.
    stored_code: StoredCode,
    /// The children of each table with cascading foreign keys.
    children: BTreeMap<ObjectName, Vec<ObjectName>>,
    /// The tables that each table references.
    parents: BTreeMap<ObjectName, Vec<ObjectName>>,
    /// Procedures of any schema that may end the local transaction, directly or through a call.
    committing: BTreeSet<String>,
    /// Routines and views of any schema that contain a locking read, directly or indirectly.
    locking: BTreeSet<String>,
}

/// Keywords of dynamic SQL.
const DYNAMIC: [&str; 2] = ["execute", "prepare"];

impl Footprint {
    /// The tables that a statement with these names may write. `schema` is the session's default, in lower case. The result also
    /// has the parents to which written rows may gain foreign-key references. If the statement only `deletes`, such references
    /// can come only from triggers and routines.
    pub(crate) fn reach(&self, names: &Names, schema: Option<&str>, deletes: bool) -> Reach {
        let Some(objects) = self.objects_named(names, schema) else { return Reach::Everything };
        let mut to_visit =
            Vec::from_iter(objects.into_iter().map(|object| Visit { object, may_gain_references: !deletes }));
        let mut seen = BTreeSet::new();
        let mut found = Tables::default();
        while let Some(visit) = to_visit.pop() {
            if !seen.insert(visit.clone()) {
                continue;
            }
            let Visit { object, may_gain_references } = visit;
            found.written.extend(self.catalog_spellings(&object));
            if may_gain_references {
                let parents = self.parents.get(&object).into_iter().flatten();
                found.referred.extend(parents.flat_map(|parent| self.catalog_spellings(parent)));
            }
            for child in self.children.get(&object).into_iter().flatten() {
                to_visit.push(Visit { object: child.clone(), may_gain_references });
            }
            for body in self.bodies.get(&object).into_iter().flatten() {
                let Some(body) = body else { return Reach::Everything };
                let Some(used) = self.objects_named(body, Some(&object.schema)) else {
                    return Reach::Everything;
                };
                // A body may insert or update, whatever the statement does.
                to_visit.extend(used.into_iter().map(|object| Visit { object, may_gain_references: true }));
            }
        }
        Reach::Tables(found)
    }

    /// The words and user variables of the views, routines and triggers that a statement with these names may reach. None if
    /// they cannot be determined.
    pub(crate) fn words_reached(&self, names: &Names, schema: Option<&str>) -> Option<BTreeSet<String>> {
        let bodies = self.bodies_reached(names, schema)?.into_iter().flat_map(|object| &self.bodies[&object]);
        Some(bodies.flatten().flat_map(|body| &body.all).cloned().collect())
    }

    /// The searches of a statement with these names, and of the routines and triggers that it may reach. `own` says whether the
    /// searches in the statement's own text are wanted too.
    pub(crate) fn searches_reached(
        &self,
        names: &Names,
        schema: Option<&str>,
        statement: &Code,
        own: OwnSearches,
    ) -> Searches {
        let Some(reached) = self.bodies_reached(names, schema) else { return Searches::Everywhere };

        let is_reached = |schema: &str, name: &str| reached.contains(&ObjectName::new(schema, name));
        // Only PostgreSQL has a search path.
        let search_path = None;
        self.stored_code.reach(statement, own, &is_reached, search_path)
    }

    /// Like [`Self::searches_reached`], for the rows that the statement and its code may return or copy.
    pub(crate) fn reads_reached(&self, names: &Names, schema: Option<&str>, statement: &Code) -> Searches {
        let Some(reached) = self.bodies_reached(names, schema) else { return Searches::Everywhere };
        let is_reached = |schema: &str, name: &str| reached.contains(&ObjectName::new(schema, name));
        let search_path = None;
        self.stored_code.reads(statement, &is_reached, search_path).searches
    }

    /// The views, routines and tables with triggers that these names may reach. `None` if a body is unreadable or has dynamic
    /// SQL. Foreign keys are not followed, because a cascade fires no trigger.
    fn bodies_reached(&self, names: &Names, schema: Option<&str>) -> Option<BTreeSet<ObjectName>> {
        let mut seen = BTreeSet::new();
        let mut to_visit = self.objects_named(names, schema)?;
        while let Some(object) = to_visit.pop() {
            let Some(bodies) = self.bodies.get(&object) else { continue };
            if !seen.insert(object.clone()) {
                continue;
            }
            for body in bodies {
                to_visit.extend(self.objects_named(body.as_ref()?, Some(&object.schema))?);
            }
        }
        Some(seen)
    }

    /// Whether a statement with these names may call a procedure that commits.
    pub(crate) fn commits(&self, names: &Names) -> bool {
        // `execute_prepared_stmt` is the only procedure in `sys` that runs arbitrary SQL.
        names.all.iter().any(|name| self.committing.contains(name) || name == "execute_prepared_stmt")
    }

    /// Whether the statement, or anything that it calls, may run a locking read.
    pub(crate) fn locks(&self, names: &Names) -> bool {
        locks(names) || names.all.iter().any(|name| self.locking.contains(name))
    }

    /// The tables with this lower-case name, as the catalog spells them.
    fn catalog_spellings(&self, object: &ObjectName) -> impl Iterator<Item = String> {
        self.tables.get(object).into_iter().flatten().cloned()
    }

    /// The unknown names, each as `schema.name`: columns, keywords, or objects created since the last load. The cache reloads the
    /// graph when it first meets such a name.
    pub(crate) fn missing(&self, names: &Names, schema: Option<&str>) -> Vec<String> {
        let words: BTreeSet<&String> = names.all.iter().filter(|name| !is_number(name)).collect();
        let mut missing = Vec::new();
        for schema in possible_schemas(names, schema) {
            for name in &words {
                if !self.has(&ObjectName::new(schema, name)) {
                    missing.push(format!("{schema}.{name}"));
                }
            }
        }
        missing
    }

    /// Every object that these names may denote. Each word is tried in the default `schema`, and in each schema that the text
    /// names. `None` if the text may reach objects that it does not name.
    fn objects_named(&self, names: &Names, schema: Option<&str>) -> Option<Vec<ObjectName>> {
        if may_reach_unnamed_objects(names) {
            return None;
        }
        let mut objects = Vec::new();
        for schema in possible_schemas(names, schema) {
            for name in names.all.iter().collect::<BTreeSet<_>>() {
                let object = ObjectName::new(schema, name);
                if self.has(&object) {
                    objects.push(object);
                }
            }
        }
        Some(objects)
    }

    fn has(&self, object: &ObjectName) -> bool {
        self.tables.contains_key(object) || self.bodies.contains_key(object)
    }
}

/// The schemas in which a text may name objects: the default one, and each word before a dot.
fn possible_schemas<'n>(names: &'n Names, default: Option<&'n str>) -> BTreeSet<&'n str> {
    default.into_iter().chain(names.qualifiers.iter().map(String::as_str)).collect()
}

/// Whether a text has dynamic SQL, uses the schema `sys`, or drops a schema.
/// The graph does not have the routines of `sys`, and its `execute_prepared_stmt` runs arbitrary SQL.
fn may_reach_unnamed_objects(names: &Names) -> bool {
    names.all.iter().any(|word| DYNAMIC.contains(&word.as_str()))
        || names.qualifiers.iter().any(|qualifier| qualifier == "sys")
        || names.all.windows(2).any(drops_schema)
}

/// Whether two adjacent words drop a schema, and so affect tables that the statement does not name. `replace` stands
/// for MariaDB's `CREATE OR REPLACE DATABASE`.
fn drops_schema(words: &[String]) -> bool {
    matches!((words[0].as_str(), words[1].as_str()), ("drop" | "replace", "database" | "schema"))
}

/// The SQL condition that a schema belongs to an application, and not to the server.
const IS_USER_SCHEMA: &str = "NOT IN ('sys', 'mysql', 'information_schema', 'performance_schema')";

/// Reads the whole graph from the catalog.
pub(super) async fn read(
    conn: &mut Conn,
    definitions: &Definitions,
    mariadb: bool,
) -> Result<Footprint, mysql_async::Error> {
    let mut graph = Footprint::default();

    // List the routines and tables.
    let objects: Vec<(bool, String, String)> = conn
        .query(format!(
            "SELECT FALSE, ROUTINE_SCHEMA, ROUTINE_NAME FROM information_schema.ROUTINES WHERE ROUTINE_SCHEMA {IS_USER_SCHEMA} \
             UNION ALL SELECT TRUE, TABLE_SCHEMA, TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA {IS_USER_SCHEMA}"
        ))
        .await?;
    let listed =
        BTreeSet::from_iter(objects.iter().map(|(_, schema, name)| ObjectName::lowercase(schema, name)));
    for (_, schema, table) in objects.into_iter().filter(|(is_table, ..)| *is_table) {
        let full = format!("{schema}.{table}");
        graph.tables.entry(ObjectName::lowercase(&schema, &table)).or_default().insert(full);
    }

    // Read the bodies. A row has the kind, the schema, the owner, the object's own name, its time of creation, its text, and a
    // trigger's timing and event. The *owner* is the name by which a statement reaches the body: the table for a trigger, and
    // otherwise the object itself. On MySQL `ROUTINE_TYPE` is an ENUM, which `CONCAT` turns into plain text like the other kinds.
    type BodyRow = (String, String, String, String, Option<String>, Option<String>, String);
    let bodies: Vec<BodyRow> = conn
        .query(format!(
            "SELECT 'VIEW', TABLE_SCHEMA, TABLE_NAME, TABLE_NAME, NULL, VIEW_DEFINITION, '' \
             FROM information_schema.VIEWS WHERE TABLE_SCHEMA {IS_USER_SCHEMA} \
             UNION ALL SELECT CONCAT(ROUTINE_TYPE), ROUTINE_SCHEMA, ROUTINE_NAME, ROUTINE_NAME, CAST(CREATED AS CHAR), ROUTINE_DEFINITION, '' \
             FROM information_schema.ROUTINES WHERE ROUTINE_SCHEMA {IS_USER_SCHEMA} \
             UNION ALL SELECT 'TRIGGER', TRIGGER_SCHEMA, EVENT_OBJECT_TABLE, TRIGGER_NAME, CAST(CREATED AS CHAR), ACTION_STATEMENT, \
             CONCAT(ACTION_TIMING, ' ', EVENT_MANIPULATION) \
             FROM information_schema.TRIGGERS WHERE TRIGGER_SCHEMA {IS_USER_SCHEMA}"
        ))
        .await?;

    // Analyse each body. `declared` has what a body does not show: a routine's parameters, and the columns of a trigger's table.
    let declared = Declarations::read(conn).await?;

    // The procedures that have no commit of their own, but may call a procedure that has.
    let mut procedures = Vec::new();
    // The views and routines, which may have or reach a locking read.
    let mut readers = Vec::new();
    for (kind, schema, owner, name, created, shown, timing_and_event) in bodies {
        let object = ObjectName::lowercase(&schema, &owner);
        let (text, mode) = if kind == "VIEW" {
            // The server prints a view's text itself, with backslash escapes, so the default `sql_mode` reads it.
            (shown.unwrap_or_default(), SqlMode::default())
        } else {
            // `definitions` gives the body as it was written, with its `sql_mode`. The text is empty if the server does not show
            // it.
            let listed = Listed { kind: kind.clone(), schema: schema.clone(), name, created, shown };
            definitions.body(conn, listed).await?.map(|body| (body.text, body.mode)).unwrap_or_default()
        };
        let body = names_of(&text, mode).filter(|_| !text.is_empty());
        let commits = || may_commit(text.as_bytes(), mode) == Some(true);
        match &body {
            // The server lets none of these commit. A procedure that cannot be read may.
            _ if ["VIEW", "FUNCTION", "TRIGGER"].contains(&&*kind) => {}
            Some(names) if !commits() => procedures.push((object.name.clone(), names.clone())),
            Some(_) | None => {
                graph.committing.insert(object.name.clone());
            }
        }
        if kind != "TRIGGER"
            && let Some(names) = &body
        {
            readers.push((object.name.clone(), names.clone()));
        }
        let definition = match kind.as_str() {
            "VIEW" => stored_code::view(&text),
            "TRIGGER" => declared.trigger(&schema, &owner, &timing_and_event, &text, mode),
            _ => declared.routine(&schema, &owner, &kind, &text, mode),
        };
        graph.stored_code.add(&schema, &owner, definition);
        // An object that is newer than the list may use tables that are not on it. It is left out, so `missing` reports its name,
        // and the graph is read again.
        if listed.contains(&object) {
            graph.bodies.entry(object).or_default().push(body);
        }
    }

    // A procedure also commits if it calls one that does. Likewise a locking read passes to all that use its routine or view.
    while let Some(at) = procedures.iter().position(|(_, names)| graph.commits(names)) {
        let (name, _) = procedures.swap_remove(at);
        graph.committing.insert(name);
    }
    loop {
        let found: Vec<_> = readers.extract_if(.., |(_, names)| graph.locks(names)).collect();
        if found.is_empty() {
            break;
        }
        graph.locking.extend(found.into_iter().map(|(name, _)| name));
    }

    // Add the foreign keys. `writes` says that a change of the parent writes the child, as by CASCADE or SET NULL.
    for Link { child: (child_schema, child_name), parent: (parent_schema, parent_name), writes } in
        foreign_keys::links(conn, mariadb).await?
    {
        let child = ObjectName::lowercase(&child_schema, &child_name);
        let parent = ObjectName::lowercase(&parent_schema, &parent_name);
        graph.parents.entry(child.clone()).or_default().push(parent.clone());
        if writes {
            graph.children.entry(parent).or_default().push(child);
        }
    }
    Ok(graph)
}

/// The words and user variables of a body. `None` if it cannot be lexed.
fn names_of(text: &str, mode: SqlMode) -> Option<Names> {
    let mut names = names_in(text.as_bytes(), mode)?;
    names.all.extend(variables_in(text.as_bytes(), mode));
    Some(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(sql: &str) -> Names {
        names_in(sql.as_bytes(), SqlMode::default()).unwrap()
    }

    #[test]
    fn a_definition_is_read_in_its_sql_mode() {
        let mode = super::super::definitions::lexer_mode("ANSI_QUOTES,NO_BACKSLASH_ESCAPES");
        let found = names_of("BEGIN UPDATE \"t\" SET v = 'a\\'; UPDATE u SET v = 'b'; END", mode).unwrap();
        assert!(["t", "u"].iter().all(|name| found.all.contains(&(*name).to_owned())), "{found:?}");
    }

    #[test]
    fn dependencies_are_followed() {
        let mut all = Footprint::default();
        let object = |name: &str| ObjectName::new("shop", name);
        for table in ["T", "parent", "child", "log", "other"] {
            all.tables.insert(object(&table.to_lowercase()), [format!("shop.{table}")].into());
        }
        all.children.insert(object("parent"), vec![object("child")]);
        all.parents.insert(object("child"), vec![object("parent")]);
        all.parents.insert(object("log"), vec![object("other")]);
        all.bodies.insert(object("child"), vec![Some(names("BEGIN INSERT INTO log VALUES (1); END"))]);
        all.bodies.insert(object("vw"), vec![Some(names("select * from `shop`.`parent`"))]);
        all.bodies.insert(object("p"), vec![Some(names("UPDATE t SET v = 1"))]);
        all.bodies.insert(object("loops"), vec![Some(names("CALL loops(); CALL p()"))]);
        all.bodies.insert(object("hidden"), vec![None]);
        all.bodies.insert(object("dynamic"), vec![Some(names("PREPARE s FROM @x; EXECUTE s"))]);
        for (sql, found) in [
            ("REPLACE INTO t VALUES (1)", Some("shop.T")),
            ("UPDATE vw SET a = 1", Some("shop.child shop.log shop.parent > shop.other shop.parent")),
            ("REPLACE INTO log VALUES (1)", Some("shop.log > shop.other")),
            ("DELETE FROM parent LIMIT 1", Some("shop.child shop.log shop.parent > shop.other")),
            ("DELETE FROM log LIMIT 1", Some("shop.log")),
            ("CALL p()", Some("shop.T")),
            ("CALL shop.loops()", Some("shop.T")),
            ("CALL hidden()", None),
            ("CALL dynamic()", None),
            ("CALL sys.table_exists('a', 'b', @x)", None),
            ("INSERT INTO nowhere SELECT 1", Some("")),
        ] {
            let expected = match found {
                Some(found) => {
                    let tables = |names: &str| names.split_whitespace().map(str::to_owned).collect();
                    let (written, referred) = found.split_once('>').unwrap_or((found, ""));
                    Reach::Tables(Tables { written: tables(written), referred: tables(referred) })
                }
                None => Reach::Everything,
            };
            let schema = if sql.contains("shop.") { None } else { Some("shop") };
            let deletes = sql.starts_with("DELETE");
            assert_eq!(all.reach(&names(sql), schema, deletes), expected, "{sql}");
        }
    }
}
