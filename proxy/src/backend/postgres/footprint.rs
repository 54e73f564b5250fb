//! What a statement may reach that cannot be asked about at its end, by its words and those of all that they may be the names of.
//! Bodies are in any language, so that nothing is parsed, and strings and comments count too: rather too many tables than one too few.

use super::Postgres;
use crate::backend::{BackendError, Reach, Tables};
use std::collections::BTreeSet;
use tokio_postgres::{Error, Row, types::Type};

/// `rel`: relations of users, with the name under which their rows are locked. `named`: these and routines, as a text would name them.
/// `routine`: with their bodies; a compiled procedure has none to read, and may write and commit anything.
const WITH: &str = "WITH rel AS (SELECT c.oid, c.relnamespace AS space, c.relname AS name, \
        CASE WHEN c.relkind IN ('r', 'p') THEN n.nspname || '.' || r.relname END AS locked \
        FROM pg_class c JOIN pg_class r ON r.oid = coalesce(pg_partition_root(c.oid), c.oid) \
        JOIN pg_namespace n ON n.oid = r.relnamespace \
        WHERE c.oid >= 16384 AND c.relkind IN ('r', 'p', 'v') AND c.relpersistence <> 't'), \
    named AS (SELECT oid, space, name FROM rel UNION ALL SELECT oid, pronamespace, proname FROM pg_proc WHERE oid >= 16384), \
    routine AS (SELECT p.*, CASE WHEN p.prokind = 'p' AND l.lanname IN ('c', 'internal') THEN 'EXECUTE COMMIT' ELSE p.prosrc END AS body \
        FROM pg_proc p JOIN pg_language l ON l.oid = p.prolang)";

/// Each of these tells of things: schema, name, the table that it stands for, one that it refers to, and a text that it leads to.
const PROCEDURES: &str = "SELECT pronamespace, proname, NULL, NULL, body FROM routine WHERE prokind = 'p'";

/// Bodies of routines; and where triggers, cascades, heirs, views, rules, defaults and bodies in SQL lead.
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

/// Tables by their own names, those of their unique indexes, and those of their columns' types or the elements of these.
const PARTS: &str = "SELECT space, name, locked, NULL, '' FROM rel \
    UNION ALL SELECT t.space, x.relname, t.locked, NULL, '' FROM rel t \
        JOIN pg_index i ON i.indrelid = t.oid AND (i.indisunique OR i.indisexclusion) JOIN pg_class x ON x.oid = i.indexrelid \
    UNION ALL SELECT e.typnamespace, e.typname, t.locked, NULL, '' FROM rel t \
        JOIN pg_attribute a ON a.attrelid = t.oid AND a.atttypid >= 16384 JOIN pg_type y ON y.oid = a.atttypid \
        JOIN pg_type e ON e.oid IN (y.oid, y.typelem, y.typbasetype)";

const SCHEMAS: &str =
    "SELECT space, n.nspname, locked, NULL, '' FROM rel JOIN pg_namespace n ON n.oid = space";

/// How the words of a statement lead to tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Follow {
    /// To all that running it may write.
    Writes,
    /// To those that are, or have, what it names.
    Parts,
    /// To all of the schemas that it names.
    Schemas,
}

type Words = BTreeSet<String>;

/// Something in the catalogue.
pub(super) struct Thing {
    schema: Words,
    /// Its schema has the name of a role, and may be the `$user` of a search path.
    personal: bool,
    name: Words,
    written: Option<String>,
    referred: Option<String>,
    leads_to: Words,
}

impl Postgres {
    /// May this CALL or DO end the local transaction that it runs in? By the procedures of a moment ago, if it calls one of these.
    pub async fn commits(&self, text: &str) -> Result<bool, BackendError> {
        let called = text.split_once('(').and_then(|(head, _)| each_word(head).last());
        let missing = |all: &Vec<Thing>| {
            called
                .iter()
                .filter(|name| !all.iter().any(|thing| thing.name.contains(*name)))
                .cloned()
                .collect()
        };
        let procedures =
            self.catalogue.procedures.get(false, missing, async || self.things(PROCEDURES).await);
        let (said, _) = follow(&procedures.await?, text, None);
        Ok(said.contains("commit") || said.contains("rollback"))
    }

    /// What a statement may reach now, in a session with this search path; in any schema, if that is not known.
    pub async fn reach(&self, text: &str, path: Option<&str>, how: Follow) -> Result<Reach, BackendError> {
        let query = match how {
            Follow::Writes => WRITES,
            Follow::Parts => PARTS,
            Follow::Schemas => SCHEMAS,
        };
        let (said, tables) = follow(&self.things(query).await?, text, path);
        let builds = said.contains("format") || text.contains("||");
        let dynamic = (how == Follow::Writes || builds) && said.contains("execute");
        Ok(if dynamic { Reach::Everything } else { Reach::Tables(tables) })
    }

    /// A text that reaches as far as a call of the function of this number: everywhere, if only its maker sees it yet.
    pub async fn call_of(&self, oid: u32) -> Result<String, BackendError> {
        let query = "SELECT concat(pronamespace::regnamespace, ' ', proname) FROM pg_proc WHERE oid = $1";
        let (mut session, _) = self.question().await?;
        let rows = session.query(query, &[(&oid, Type::OID)]).await?;
        session.answered(rows.first().map_or_else(|| Ok("EXECUTE".into()), |row| row.try_get(0)))
    }

    async fn things(&self, query: &str) -> Result<Vec<Thing>, BackendError> {
        let query = format!(
            "{WITH} SELECT n.nspname, n.nspname IN (SELECT rolname FROM pg_roles), t.name, t.written, t.referred, t.body \
             FROM ({query}) t (space, name, written, referred, body) JOIN pg_namespace n ON n.oid = t.space"
        );
        let (mut session, _) = self.question().await?;
        let rows = session.query(&query, &[]).await?;
        let thing = |row: &Row| {
            Ok::<_, Error>(Thing {
                schema: words(row.try_get(0)?),
                personal: row.try_get(1)?,
                name: words(row.try_get(2)?),
                written: row.try_get(3)?,
                referred: row.try_get(4)?,
                leads_to: words(row.try_get(5)?),
            })
        };
        session.answered(rows.iter().map(thing).collect())
    }
}

/// All words that a text leads to, and the tables on the way.
fn follow(things: &[Thing], text: &str, path: Option<&str>) -> (Words, Tables) {
    let (mut said, mut tables, path) = (words(text), Tables::default(), path.map(words));
    // It came in another encoding.
    let garbled = text.contains(char::REPLACEMENT_CHARACTER);
    let mut left: Vec<&Thing> = things.iter().collect();
    loop {
        let on_path = |thing: &Thing| {
            path.as_ref()
                .is_none_or(|path| thing.schema.is_subset(path) || thing.personal && path.contains("user"))
        };
        // A routine may set another one.
        let found =
            |thing: &Thing| on_path(thing) || thing.schema.is_subset(&said) || said.contains("set_config");
        let says = |word: &String| said.contains(word) || garbled && !word.is_ascii();
        let named: Vec<&Thing> =
            left.extract_if(.., |thing| thing.name.iter().all(says) && found(thing)).collect();
        if named.is_empty() {
            return (said, tables);
        }
        for thing in named {
            said.extend(thing.leads_to.iter().cloned());
            tables.written.extend(thing.written.clone());
            tables.referred.extend(thing.referred.clone());
        }
    }
}

fn each_word(text: &str) -> impl Iterator<Item = String> {
    let words = text.split(|c: char| c.is_ascii() && !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| !word.is_empty()).map(str::to_ascii_lowercase)
}

/// But for that of ON COMMIT DROP, which commits nothing.
fn words(text: &str) -> Words {
    each_word(&text.to_ascii_lowercase().replace(" on commit ", " ")).collect()
}
