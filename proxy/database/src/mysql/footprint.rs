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

/// A schema and a name, in lower case.
type Named = (String, String);
/// The names and user variables in a definition, or None if it cannot be read.
type Body = Option<Names>;

/// The dependency graph of all user tables.
#[derive(Debug, Default)]
pub(crate) struct Footprint {
    /// The tables with each lower-case name, as lock keys name them.
    tables: BTreeMap<Named, BTreeSet<String>>,
    /// Views and routines by name, triggers by table.
    bodies: BTreeMap<Named, Vec<Body>>,
    /// The same bodies in analysed form, which gives their searches.
    stored_code: StoredCode,
    /// The children of each table with cascading foreign keys.
    children: BTreeMap<Named, Vec<Named>>,
    /// The tables that each table references.
    parents: BTreeMap<Named, Vec<Named>>,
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
        // Walk the graph. `open` has the objects still to visit. The flag of each says whether its rows may gain foreign-key
        // references. If so, its parents go into `found.referred`. A body may insert or update, so its objects always have the
        // flag.
        let mut found = Tables::default();
        let mut seen: BTreeSet<(Named, bool)> = BTreeSet::new();
        let mut open: Vec<(Named, bool)> = Vec::new();
        if !self.name(names, schema, !deletes, &mut open) {
            return Reach::Everything;
        }
        while let Some((named, refers)) = open.pop() {
            if !seen.insert((named.clone(), refers)) {
                continue;
            }
            found.written.extend(self.spelt(&named));
            if refers {
                let parents = self.parents.get(&named).into_iter().flatten();
                found.referred.extend(parents.flat_map(|parent| self.spelt(parent)));
            }
            open.extend(self.children.get(&named).into_iter().flatten().map(|child| (child.clone(), refers)));
            for body in self.bodies.get(&named).into_iter().flatten() {
                let known =
                    body.as_ref().is_some_and(|names| self.name(names, Some(&named.0), true, &mut open));
                if !known {
                    return Reach::Everything;
                }
            }
        }
        Reach::Tables(found)
    }

    /// The words and user variables of the views, routines and triggers that a statement with these names may reach. None if
    /// they cannot be determined.
    pub(crate) fn words_reached(&self, names: &Names, schema: Option<&str>) -> Option<BTreeSet<String>> {
        let bodies = self.bodies_reached(names, schema)?.into_iter().flat_map(|named| &self.bodies[&named]);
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

        // The closure says which definitions the statement can reach at all. `None` stands for PostgreSQL's search path, which
        // MySQL lacks.
        self.stored_code.reach(
            statement,
            own,
            &|schema, name| reached.contains(&(schema.to_owned(), name.to_owned())),
            None,
        )
    }

    /// Like [`Self::searches_reached`], for the rows that the statement and its code may return or copy.
    pub(crate) fn reads_reached(&self, names: &Names, schema: Option<&str>, statement: &Code) -> Searches {
        let Some(reached) = self.bodies_reached(names, schema) else { return Searches::Everywhere };
        let may_mean = |schema: &str, name: &str| reached.contains(&(schema.to_owned(), name.to_owned()));
        self.stored_code.reads(statement, &may_mean, None).searches
    }

    /// The views, routines and tables with triggers that these names may reach. `None` if a body is unreadable or has dynamic
    /// SQL.
    fn bodies_reached(&self, names: &Names, schema: Option<&str>) -> Option<BTreeSet<Named>> {
        let (mut seen, mut open) = (BTreeSet::new(), Vec::new());
        self.name(names, schema, true, &mut open).then_some(())?;
        while let Some((named, _)) = open.pop() {
            for body in self.bodies.get(&named).filter(|_| seen.insert(named.clone())).into_iter().flatten() {
                self.name(body.as_ref()?, Some(&named.0), true, &mut open).then_some(())?;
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
    fn spelt(&self, named: &Named) -> impl Iterator<Item = String> {
        self.tables.get(named).into_iter().flatten().cloned()
    }

    /// The unknown names, each as `schema.name`: columns, keywords, or objects created since the last load. The cache reloads the
    /// graph when it first meets such a name.
    pub(crate) fn missing(&self, names: &Names, schema: Option<&str>) -> Vec<String> {
        let schemas = schema.into_iter().chain(names.qualifiers.iter().map(String::as_str));
        let schemas: BTreeSet<&str> = schemas.collect();
        let all: BTreeSet<&String> = names.all.iter().filter(|name| !is_number(name)).collect();
        let pairs = schemas.iter().flat_map(|schema| all.iter().map(move |name| (*schema, *name)));
        let known = |(schema, name): &(&str, &String)| {
            let named = ((*schema).to_owned(), (*name).clone());
            self.tables.contains_key(&named) || self.bodies.contains_key(&named)
        };
        pairs.filter(|pair| !known(pair)).map(|(schema, name)| format!("{schema}.{name}")).collect()
    }

    /// Adds every object that these names may denote to `open`, with the flag `refers`. Each word is tried in the default
    /// `schema`, and in each schema that the text names.
    ///
    /// Returns false if the text may reach objects that it does not name: by dynamic SQL, through the schema `sys`, or by
    /// dropping a schema.
    fn name(&self, names: &Names, schema: Option<&str>, refers: bool, open: &mut Vec<(Named, bool)>) -> bool {
        if names.all.iter().any(|n| DYNAMIC.contains(&n.as_str()))
            || names.qualifiers.iter().any(|q| q == "sys")
            || names.all.windows(2).any(drops_schema)
        {
            return false;
        }
        let schemas = schema.into_iter().chain(names.qualifiers.iter().map(String::as_str));
        for schema in schemas.collect::<BTreeSet<_>>() {
            for name in names.all.iter().collect::<BTreeSet<_>>() {
                let named = (schema.to_owned(), name.clone());
                if self.tables.contains_key(&named) || self.bodies.contains_key(&named) {
                    open.push((named, refers));
                }
            }
        }
        true
    }
}

/// Whether two adjacent words drop a schema, and so affect tables that the statement does not name.
fn drops_schema(words: &[String]) -> bool {
    matches!((words[0].as_str(), words[1].as_str()), ("drop" | "replace", "database" | "schema"))
}

/// The SQL condition that a schema belongs to an application, and not to the server.
const OURS: &str = "NOT IN ('sys', 'mysql', 'information_schema', 'performance_schema')";

/// Reads the whole graph from the catalog.
pub(super) async fn read(
    conn: &mut Conn,
    definitions: &Definitions,
    mariadb: bool,
) -> Result<Footprint, mysql_async::Error> {
    let mut all = Footprint::default();

    // List the routines and tables.
    let objects: Vec<(bool, String, String)> = conn
        .query(format!(
            "SELECT FALSE, ROUTINE_SCHEMA, ROUTINE_NAME FROM information_schema.ROUTINES WHERE ROUTINE_SCHEMA {OURS} \
             UNION ALL SELECT TRUE, TABLE_SCHEMA, TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA {OURS}"
        ))
        .await?;
    let listed = BTreeSet::from_iter(objects.iter().map(|(_, schema, name)| lower(schema, name)));
    for (_, schema, table) in objects.into_iter().filter(|(is_table, ..)| *is_table) {
        let full = format!("{schema}.{table}");
        all.tables.entry(lower(&schema, &table)).or_default().insert(full);
    }

    // Read the bodies. A row has the kind, the schema, the owner, the object's own name, its time of creation, its text, and a
    // trigger's timing and event. The *owner* is the name by which a statement reaches the body: the table for a trigger, and
    // otherwise the object itself.
    type Body = (String, String, String, String, Option<String>, Option<String>, String);
    let bodies: Vec<Body> = conn
        .query(format!(
            "SELECT 'VIEW', TABLE_SCHEMA, TABLE_NAME, TABLE_NAME, NULL, VIEW_DEFINITION, '' \
             FROM information_schema.VIEWS WHERE TABLE_SCHEMA {OURS} \
             UNION ALL SELECT CONCAT(ROUTINE_TYPE), ROUTINE_SCHEMA, ROUTINE_NAME, ROUTINE_NAME, CAST(CREATED AS CHAR), ROUTINE_DEFINITION, '' \
             FROM information_schema.ROUTINES WHERE ROUTINE_SCHEMA {OURS} \
             UNION ALL SELECT 'TRIGGER', TRIGGER_SCHEMA, EVENT_OBJECT_TABLE, TRIGGER_NAME, CAST(CREATED AS CHAR), ACTION_STATEMENT, \
             CONCAT(ACTION_TIMING, ' ', EVENT_MANIPULATION) \
             FROM information_schema.TRIGGERS WHERE TRIGGER_SCHEMA {OURS}"
        ))
        .await?;

    // Analyse each body. `declared` has what a body does not show: a routine's parameters, and the columns of a trigger's table.
    let declared = Declarations::read(conn).await?;

    // Two lists are settled after this loop. `procedures` have no commit of their own, but may call a procedure that has.
    // `readers` are the views and routines, which may have or reach a locking read.
    let (mut procedures, mut readers) = (Vec::new(), Vec::new());
    for (kind, schema, owner, name, created, shown, fired) in bodies {
        let named = lower(&schema, &owner);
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
            Some(names) if !commits() => procedures.push((named.1.clone(), names.clone())),
            Some(_) | None => drop(all.committing.insert(named.1.clone())),
        }
        readers.extend(body.clone().filter(|_| kind != "TRIGGER").map(|names| (named.1.clone(), names)));
        let definition = match kind.as_str() {
            "VIEW" => stored_code::view(&text),
            "TRIGGER" => declared.trigger(&schema, &owner, &fired, &text, mode),
            _ => declared.routine(&schema, &owner, &kind, &text, mode),
        };
        all.stored_code.add(&schema, &owner, definition);
        // An object that is newer than the list may use tables that are not on it. It is left out, so `missing` reports its name,
        // and the graph is read again.
        if listed.contains(&named) {
            all.bodies.entry(named).or_default().push(body);
        }
    }

    // A procedure also commits if it calls one that does. Likewise a locking read passes to all that use its routine or view.
    while let Some(at) = procedures.iter().position(|(_, names)| all.commits(names)) {
        all.committing.insert(procedures.swap_remove(at).0);
    }
    loop {
        let found: Vec<_> = readers.extract_if(.., |(_, names)| all.locks(names)).collect();
        if found.is_empty() {
            break;
        }
        all.locking.extend(found.into_iter().map(|(name, _)| name));
    }

    // Add the foreign keys. `writes` says that a change of the parent writes the child, as by CASCADE or SET NULL.
    for Link { child, parent, writes } in foreign_keys::links(conn, mariadb).await? {
        let (child, parent) = (lower(&child.0, &child.1), lower(&parent.0, &parent.1));
        all.parents.entry(child.clone()).or_default().push(parent.clone());
        if writes {
            all.children.entry(parent).or_default().push(child);
        }
    }
    Ok(all)
}

/// The words and user variables of a body. `None` if it cannot be lexed.
fn names_of(text: &str, mode: SqlMode) -> Option<Names> {
    let mut names = names_in(text.as_bytes(), mode)?;
    names.all.extend(variables_in(text.as_bytes(), mode));
    Some(names)
}

fn lower(schema: &str, name: &str) -> Named {
    (schema.to_lowercase(), name.to_lowercase())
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
        let named = |name: &str| ("shop".to_owned(), name.to_owned());
        for table in ["T", "parent", "child", "log", "other"] {
            all.tables.insert(named(&table.to_lowercase()), [format!("shop.{table}")].into());
        }
        all.children.insert(named("parent"), vec![named("child")]);
        all.parents.insert(named("child"), vec![named("parent")]);
        all.parents.insert(named("log"), vec![named("other")]);
        all.bodies.insert(named("child"), vec![Some(names("BEGIN INSERT INTO log VALUES (1); END"))]);
        all.bodies.insert(named("vw"), vec![Some(names("select * from `shop`.`parent`"))]);
        all.bodies.insert(named("p"), vec![Some(names("UPDATE t SET v = 1"))]);
        all.bodies.insert(named("loops"), vec![Some(names("CALL loops(); CALL p()"))]);
        all.bodies.insert(named("hidden"), vec![None]);
        all.bodies.insert(named("dynamic"), vec![Some(names("PREPARE s FROM @x; EXECUTE s"))]);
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
