//! Names through which a read may write or lock rows: stored functions, packages, views that call them, and
//! views with a locking clause.
//!
//! A statement such as `SELECT next_id()` looks like a plain read, but may write. The proxy compares the statement's words
//! (`Names`) with this list to find out.
//!
//! `Names` has three lists, all in lower case: `called` are the names before a parenthesis, `qualifiers` those before a dot, and
//! `all` is every word. A MariaDB package is listed among the functions, and a statement uses it as a qualifier.

use super::definitions::{Body, Definitions, Listed};
use atone_sql::mysql::analyze::CodeEffects;
use atone_sql::mysql::{
    analyze::{Names, names_in},
    sql::SqlMode,
};
use mysql_async::{Conn, prelude::Queryable};
use std::collections::BTreeSet;

/// The names, in lower case, from all user schemas.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Writers {
    functions: BTreeSet<String>,
    /// The schema and name of each function. Only here does the schema keep its case.
    qualified: BTreeSet<(String, String)>,
    /// The views that may call a stored function, with their schemas.
    views: Views,
    /// The views that have a locking clause or use a view with one.
    locking: Views,
    /// The names of those functions and views that only compute or read.
    harmless: BTreeSet<String>,
    /// The server is MariaDB 12.3 or later, where a routine looks for others by the search path that it was created with. A call
    /// without a schema may then mean a function in any schema.
    pub(super) has_paths: bool,
}

/// The schema and name of each view.
type Views = BTreeSet<(String, String)>;

/// A row of [`ROUTINES`]: the schema, the name, the time of creation, the definition, and whether it has a path.
type RoutineRow = (String, String, Option<String>, Option<String>, bool);

/// Lists the stored functions and packages. Only MariaDB 12.3.1 and later run the version comment, which makes `has_path` 1.
const ROUTINES: &str = "SELECT ROUTINE_SCHEMA, LOWER(ROUTINE_NAME), CAST(CREATED AS CHAR), IF(ROUTINE_TYPE = 'FUNCTION', ROUTINE_DEFINITION, NULL), \
    0 /*M!120301 + 1 */ AS has_path FROM information_schema.ROUTINES \
    WHERE ROUTINE_TYPE <> 'PROCEDURE' AND ROUTINE_SCHEMA NOT IN ('sys', 'mysql', 'information_schema', 'performance_schema')";
const VIEWS: &str = "SELECT LOWER(TABLE_SCHEMA), LOWER(TABLE_NAME), VIEW_DEFINITION FROM information_schema.VIEWS \
    WHERE TABLE_SCHEMA NOT IN ('sys', 'mysql', 'information_schema', 'performance_schema')";

impl Writers {
    /// The first name in a statement that is or calls a stored function which may write. It is like [`Self::mentioned`], without
    /// the functions and views that only compute or read.
    pub fn writing(&self, names: &Names, schema: Option<&str>) -> Option<String> {
        self.mentioned(names, schema)?;
        let without_harmless =
            |all: &[String]| all.iter().filter(|name| !self.harmless.contains(*name)).cloned().collect();
        let remaining = Names {
            called: without_harmless(&names.called),
            qualifiers: names.qualifiers.clone(),
            all: without_harmless(&names.all),
        };
        self.mentioned(&remaining, schema).map(str::to_owned)
    }

    /// Like [`Self::writing`], for views and packages only. The caller analyses the bodies of the functions that the statement
    /// calls directly, but not of those behind a view or in a package.
    pub fn writing_indirectly(&self, names: &Names, schema: Option<&str>) -> Option<String> {
        self.writing(&Names { called: Vec::new(), ..names.clone() }, schema)
    }

    /// The schema and name of each stored function that these names may call. `schema` is the default, in lower case.
    pub(super) fn functions_called(&self, names: &Names, schema: &str) -> Vec<(String, String)> {
        let reaches = |function_schema: String| {
            self.has_paths || function_schema == schema || names.qualifiers.contains(&function_schema)
        };
        let called = self.qualified.iter().filter(|(function_schema, name)| {
            names.called.contains(name) && reaches(function_schema.to_lowercase())
        });
        called.cloned().collect()
    }

    /// The first name in a statement that is or calls a stored function; `schema` is the session's default, in lower case.
    pub fn mentioned<'n>(&self, names: &'n Names, schema: Option<&str>) -> Option<&'n str> {
        let mut called = names.called.iter().chain(&names.qualifiers);
        let function = called.find(|n| self.functions.contains(*n));
        function.map(String::as_str).or_else(|| view_among(&self.views, names, schema))
    }

    /// The first name that is a view with FOR UPDATE or LOCK IN SHARE MODE.
    pub fn locking<'n>(&self, names: &'n Names, schema: Option<&str>) -> Option<&'n str> {
        view_among(&self.locking, names, schema)
    }

    fn all_views(&self) -> impl Iterator<Item = &(String, String)> {
        self.views.iter().chain(&self.locking)
    }

    /// The names in a statement that this list does not know. The cache reloads the list when it first meets such a name. It may
    /// be an unlisted native function, a table, a column, a keyword, or an object created since the last load. While no view
    /// calls a function or locks rows, only calls are considered. A background task then looks for the first such view
    /// (`MySql::refresh_side_effects`).
    pub(crate) fn missing(&self, names: &Names, schema: Option<&str>) -> Vec<String> {
        let called = names.called.iter().filter(|name| !self.functions.contains(*name)).cloned();
        let possible_views = names.all.iter().filter(|name| self.has_views() && !is_number(name));
        called.chain(possible_views.filter_map(|word| self.missing_view(word, names, schema))).collect()
    }

    /// The entry of `missing` for a word that may be an unlisted view. It has a dot, which tells it from an unknown call. It is
    /// `.name` if no listed view has this name, and `schema.name` if only views that the statement cannot reach have it, since
    /// the default `schema` may have got one too.
    ///
    /// `None` if the word names a listed view that the statement can reach. Without a default schema, a view in any schema
    /// counts.
    fn missing_view(&self, word: &str, names: &Names, schema: Option<&str>) -> Option<String> {
        let schemas_with_view =
            || self.all_views().filter(|(_, view)| view == word).map(|(schema, _)| schema);
        if schemas_with_view().next().is_none() {
            return Some(format!(".{word}"));
        }
        let default_schema = schema?;
        let is_reached =
            schemas_with_view().any(|schema| schema == default_schema || names.qualifiers.contains(schema));
        if is_reached { None } else { Some(format!("{default_schema}.{word}")) }
    }

    /// Whether the statement may mention a view that calls a function or locks rows, under any default schema.
    pub fn named(&self, names: &Names) -> bool {
        self.all_views().any(|(_, view)| names.all.contains(view))
    }

    /// Whether any view calls a function or locks rows.
    pub(crate) fn has_views(&self) -> bool {
        !self.views.is_empty() || !self.locking.is_empty()
    }

    /// Adds the views that call a stored function or lock rows, directly or through other views. Each comes with its schema and
    /// name, and with the names in its definition if that can be read.
    fn add_views(&mut self, views: &[((String, String), Option<Names>)]) {
        loop {
            // A view that is added may bring in the views that use it, so repeat until a round adds none.
            let before = self.all_views().count();
            for (view, names) in views {
                let (schema, _) = view;
                // A hidden or unreadable definition may call anything.
                let may_call =
                    names.as_ref().is_none_or(|names| self.mentioned(names, Some(schema)).is_some());
                if may_call && !self.functions.is_empty() {
                    self.views.insert(view.clone());
                }
                if let Some(names) = names
                    && (locks(names) || self.locking(names, Some(schema)).is_some())
                {
                    self.locking.insert(view.clone());
                }
            }
            if self.all_views().count() == before {
                return;
            }
        }
    }
}

/// The first of these names that is one of the views, in the default `schema` or in one that the statement names.
fn view_among<'n>(views: &Views, names: &'n Names, schema: Option<&str>) -> Option<&'n str> {
    if views.is_empty() {
        return None;
    }
    let is_reachable =
        |view_schema: &String| schema == Some(view_schema) || names.qualifiers.contains(view_schema);
    let is_view =
        |word: &&String| views.iter().any(|(view_schema, view)| view == *word && is_reachable(view_schema));
    names.all.iter().find(is_view).map(String::as_str)
}

/// Whether the names include FOR UPDATE, FOR SHARE or LOCK IN SHARE MODE.
pub(super) fn locks(names: &Names) -> bool {
    let mut pairs = names.all.windows(2).map(|pair| (pair[0].as_str(), pair[1].as_str()));
    pairs.any(|pair| matches!(pair, ("for", "update" | "share") | ("share", "mode")))
}

/// Loads the names. Reading views can be slow, so it is skipped unless there are functions, or `may_lock` says that a view may
/// have a locking clause. `definitions` supplies the functions' bodies.
pub(super) async fn read(
    conn: &mut Conn,
    definitions: &Definitions,
    may_lock: bool,
) -> Result<Writers, mysql_async::Error> {
    let functions: Vec<RoutineRow> = conn.query(ROUTINES).await?;
    let mut writers = Writers {
        has_paths: functions.iter().any(|(.., has_path)| *has_path),
        functions: functions.iter().map(|(_, name, ..)| name.clone()).collect(),
        qualified: functions.iter().map(|(schema, name, ..)| (schema.clone(), name.clone())).collect(),
        ..Writers::default()
    };

    // Collect the functions and views with what they use.
    let without_effects = |body: Body| {
        let effects = CodeEffects::under(&body.text, body.mode).ok()?;
        (effects.written.is_empty() && !effects.has_state).then_some(effects.names)
    };
    let mut objects = Vec::new();
    for (schema, name, created, shown, _) in functions {
        // `shown` is the body in `information_schema`, or `None` if the service account may not see it.
        let listed = Listed { kind: "FUNCTION".to_owned(), schema, name: name.clone(), created, shown };
        let uses = definitions.body(conn, listed).await?.and_then(without_effects);
        objects.push(StoredObject { name, uses });
    }
    if may_lock || !writers.functions.is_empty() {
        let views: Vec<(String, String, Option<String>)> = conn.query(VIEWS).await?;
        let read = |text: Option<String>| {
            text.filter(|t| !t.is_empty()).and_then(|t| names_in(t.as_bytes(), SqlMode::default()))
        };
        let views: Vec<_> =
            views.into_iter().map(|(schema, name, text)| ((schema, name), read(text))).collect();
        writers.add_views(&views);
        let used = views
            .into_iter()
            .filter(|(view, _)| writers.views.contains(view) || writers.locking.contains(view));
        objects.extend(
            used.map(|((_, name), names)| StoredObject { name, uses: names.filter(|names| !locks(names)) }),
        );
    }
    writers.harmless = harmless(objects);
    Ok(writers)
}

/// A function or view.
struct StoredObject {
    name: String,
    /// The names in its body. `None` if the body cannot be read, or has effects of its own. Those are writes, locks, and the use
    /// of user variables or sequences.
    uses: Option<Names>,
}

/// The names of the objects that have no effects, and use none that has. Schemas are ignored, so one harmful object spoils all of
/// its name.
fn harmless(mut objects: Vec<StoredObject>) -> BTreeSet<String> {
    let mut harmful = BTreeSet::new();
    loop {
        let is_harmful = |object: &mut StoredObject| {
            let Some(uses) = &object.uses else { return true };
            harmful.contains(&object.name) || uses.all.iter().any(|used| harmful.contains(used))
        };
        let found = Vec::from_iter(objects.extract_if(.., is_harmful).map(|object| object.name));
        if found.is_empty() {
            return objects.into_iter().map(|object| object.name).collect();
        }
        harmful.extend(found);
    }
}

/// Whether a word is a number. `Names` lists numbers too, because in some positions the server reads them as names.
pub(super) fn is_number(name: &str) -> bool {
    let number = name.starts_with("0x") || name.starts_with("0b") || name.parse::<f64>().is_ok();
    number && name.starts_with(|c: char| c.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(sql: &str) -> Names {
        names_in(sql.as_bytes(), SqlMode::default()).unwrap()
    }

    #[test]
    fn views_of_views_are_followed() {
        let mut writers = Writers { functions: ["f".to_owned()].into(), ..Writers::default() };
        let named = |name: &str| ("shop".to_owned(), name.to_owned());
        let view = |name: &str, text: &str| (named(name), Some(names(text)));
        writers.add_views(&[
            view("c", "select * from `b`"),
            view("b", "select `shop`.`f`(1) AS x"),
            view("plain", "select f from t"),
            (named("hidden"), None),
        ]);
        for (sql, found) in [
            ("SELECT F (1)", Some("f")),
            ("SELECT `f`.g()", Some("f")),
            ("SELECT * FROM shop.C", Some("c")),
            ("SELECT * FROM hidden", Some("hidden")),
            ("SELECT c FROM other.plain", None),
            ("SELECT f FROM plain", None),
        ] {
            let schema = if sql.contains("other") { None } else { Some("shop") };
            assert_eq!(writers.mentioned(&names(sql), schema), found, "{sql}");
        }
    }
}
