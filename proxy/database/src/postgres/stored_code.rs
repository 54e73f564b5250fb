//! Reads the views, routines, triggers and policies of a database as [`StoredCode`].
//!
//! The analysis of stored code uses them to find the rows that a statement may choose or read through such an object. Where the
//! server does not give an object's text, the dependencies in `pg_depend` take its place.
//!
//! `StoredCode` maps a name to its `Definition`s. A trigger or policy is filed under the name of its table. `Code` summarizes a
//! body: the rows that it searches, and what it calls or fires. It has these stand-ins for a body that is not parsed:
//!
//! * `Code::using` may use any row of the tables, and call any of the routines, on which the object depends.
//! * `Code::firing` may fire the triggers of a table.
//! * `Code::compiled` is a function in C. It uses no table, but as a trigger it may change its row.
//! * `Code::unreadable` may do anything.
//!
//! In the queries, an OID of 16384 or more means that an object is not built in. `ev_type = '1'` marks the rule that defines a
//! view. `outline(…, true)` parses a text with `standard_conforming_strings` on.

use super::{owner_function::others_functions, pool::Session};
use crate::BackendError;
use atone_sql::{
    condition::ValueType,
    postgres::{code_of_body, may_choose_names, outline},
    stored_code::{Code, Definition, Event, Origin, Parameter, Routine, StoredCode, Timing, Trigger, View},
};
use std::collections::HashMap;
use tokio_postgres::{Error, Row};

/// Further operands for the UNION in the catalog's *fingerprint*, a cheap query whose result shows whether the stored code must
/// be read again (`super::side_effects`). They give the `xmin` of each catalog row on which the queries below depend. Those of
/// functions, rules and partitions are part of the fingerprint already.
///
/// The first operand includes the internal triggers, which stand for foreign keys. Cascades matter only for the users' triggers
/// that they fire, so that operand is empty if there is no such trigger.
macro_rules! stored_code_versions {
    () => {
        "UNION ALL SELECT xmin FROM pg_trigger WHERE EXISTS (SELECT FROM pg_trigger WHERE NOT tgisinternal) \
        UNION ALL SELECT xmin FROM pg_class WHERE oid IN (SELECT tgrelid FROM pg_trigger WHERE NOT tgisinternal) \
        UNION ALL SELECT xmin FROM pg_attribute WHERE attrelid IN (SELECT tgrelid FROM pg_trigger WHERE NOT tgisinternal) \
        UNION ALL SELECT xmin FROM pg_depend WHERE classid = 'pg_attrdef'::regclass AND refclassid = 'pg_proc'::regclass \
        UNION ALL SELECT xmin FROM pg_namespace WHERE oid >= 16384 AND NOT starts_with(nspname, 'pg_') \
        UNION ALL SELECT unnest(ARRAY[(SELECT xmin FROM pg_class WHERE oid = refobjid), \
            (SELECT xmin FROM pg_attribute WHERE attrelid = refobjid AND attnum = refobjsubid)]) FROM pg_depend \
            WHERE classid IN ('pg_rewrite'::regclass, 'pg_proc'::regclass, 'pg_policy'::regclass) AND objid >= 16384 AND refclassid = 'pg_class'::regclass"
    };
}
pub(super) use stored_code_versions;

/// The columns for [`Dependencies`] of the object `o`.
macro_rules! dependencies {
    () => {
        "ARRAY(SELECT oid::regclass::text FROM pg_class WHERE relkind IN ('r', 'p', 'v') AND oid IN (SELECT refobjid FROM pg_depend \
            WHERE classid = o.tableoid AND objid = o.oid AND refclassid = 'pg_class'::regclass AND deptype = 'n') ORDER BY oid) AS qualified, \
        ARRAY(SELECT relname::text FROM pg_class WHERE relkind IN ('r', 'p', 'v') AND oid IN (SELECT refobjid FROM pg_depend \
            WHERE classid = o.tableoid AND objid = o.oid AND refclassid = 'pg_class'::regclass AND deptype = 'n') ORDER BY oid) AS tables, \
        ARRAY(SELECT proname::text FROM pg_proc WHERE oid IN (SELECT refobjid FROM pg_depend \
            WHERE classid = o.tableoid AND objid = o.oid AND refclassid = 'pg_proc'::regclass)) AS routines"
    };
}

/// The text of each view, of each routine body in SQL's standard form, and of each policy. A policy is written as a DELETE with
/// its conditions, so that it can be parsed as a statement. The added `true` keeps the WHERE valid if it has no condition.
///
/// The server locks the objects' tables to write a text, so the query sets a short lock timeout for its transaction. The outer
/// CASE is always true, and only makes `set_config` run before the text is written.
const TEXTS: &str = "SELECT oid, CASE WHEN set_config('lock_timeout', '100ms', true) IS NOT NULL THEN CASE kind \
    WHEN 'view' THEN pg_get_viewdef(oid) WHEN 'routine' THEN pg_get_function_sqlbody(oid) \
    ELSE (SELECT concat('DELETE FROM ', polrelid::regclass, ' WHERE ', \
            concat_ws(' OR ', pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid), 'true')) \
        FROM pg_policy p WHERE p.oid = objects.oid) END END AS text FROM ( \
    SELECT ev_class, 'view' FROM pg_rewrite JOIN pg_class c ON c.oid = ev_class AND relkind = 'v' WHERE ev_class >= 16384 AND ev_type = '1' \
    UNION ALL SELECT oid, 'routine' FROM pg_proc WHERE oid >= 16384 AND prosqlbody IS NOT NULL \
    UNION ALL SELECT oid, 'policy' FROM pg_policy) objects (oid, kind)";

/// The users' functions and procedures. `others_functions!` is `pg_proc` without the temporary functions that the proxies create
/// for themselves.
const ROUTINES: &str = concat!(
    "SELECT o.oid, (SELECT nspname::text FROM pg_namespace WHERE oid = pronamespace) AS schema, proname::text AS name, \
     lanname::text AS language, prosrc AS source, \
    prosqlbody IS NOT NULL AS is_standard, prokind = 'p' AS is_procedure, provolatile = 'v' AS may_write, \
    prosecdef OR EXISTS (SELECT FROM unnest(proconfig) setting WHERE starts_with(setting, 'search_path=')) AS has_own_path, \
    coalesce(proargnames, '{}') AS names, coalesce(proargmodes::text[], '{}') AS modes, \
    ARRAY(SELECT unnest(coalesce(proallargtypes, proargtypes::oid[]))) AS types, ",
    dependencies!(),
    " FROM ",
    others_functions!(),
    " o JOIN pg_language l ON l.oid = prolang WHERE o.oid >= 16384"
);

/// The views, and the rules that act on a write.
const RULES: &str = concat!(
    "SELECT ev_class AS oid, relname::text AS name, ev_type = '1' AS is_view, \
     (SELECT nspname::text FROM pg_namespace WHERE oid = relnamespace) AS schema, ",
    dependencies!(),
    " FROM pg_rewrite o JOIN pg_class c ON c.oid = ev_class AND relkind <> 'm' WHERE ev_class >= 16384"
);

const POLICIES: &str = concat!(
    "SELECT o.oid, relname::text AS name, (SELECT nspname::text FROM pg_namespace WHERE oid = relnamespace) AS schema, ",
    dependencies!(),
    " FROM pg_policy o JOIN pg_class c ON c.oid = polrelid AND relrowsecurity"
);

/// The users' triggers, each with the names and types of its table's columns. A generated column gets the type 0, which is
/// not understood, so the analysis assumes nothing about its value. A partition's copies of its parent's triggers are left out.
const TRIGGERS: &str = "SELECT (SELECT nspname::text FROM pg_namespace WHERE oid = relnamespace) AS schema, \
    relname::text AS name, tgtype AS flags, tgfoid AS function, \
    ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum) AS names, \
    ARRAY(SELECT CASE WHEN attgenerated = '' THEN atttypid ELSE 0 END FROM pg_attribute \
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum) AS types \
    FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid WHERE NOT tgisinternal AND tgparentid = 0";

/// What else a write to the table `name` may run. The column `kind` says what `target` is. For `cascade` it is a table that a
/// foreign key cascades to, for `child` a partition or inheriting table, and for `root` the parent of a partition. The triggers
/// of those may fire. For `default` it is a function in a column's default.
///
/// `TRIGGERS` lists a trigger that partitions have copied only under their parent, so a partition needs its `root` link. A
/// `child` is listed only if it can add triggers: its own, or those of its children. Without any user's trigger in the database,
/// only the `default` rows are needed.
const LINKS: &str = "SELECT DISTINCT a.relname::text AS name, b.relname::text AS target, kind, \
    (SELECT nspname::text FROM pg_namespace WHERE oid = a.relnamespace) AS schema, \
    (SELECT nspname::text FROM pg_namespace WHERE oid = b.relnamespace) AS target_schema FROM ( \
    SELECT confrelid, conrelid, 'cascade' FROM pg_constraint WHERE confupdtype IN ('c', 'n', 'd') OR confdeltype IN ('c', 'n', 'd') \
    UNION ALL SELECT inhparent, inhrelid, 'child' FROM pg_inherits JOIN pg_class c ON c.oid = inhrelid AND relkind IN ('r', 'p') \
        WHERE relhassubclass OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = inhrelid AND NOT tgisinternal AND tgparentid = 0) \
    UNION ALL SELECT inhrelid, inhparent, 'root' FROM pg_inherits JOIN pg_class c ON c.oid = inhrelid AND relkind IN ('r', 'p') \
        WHERE relispartition) links (here, there, kind) \
    JOIN pg_class a ON a.oid = here JOIN pg_class b ON b.oid = there WHERE EXISTS (SELECT FROM pg_trigger WHERE NOT tgisinternal) \
    UNION SELECT relname::text, proname::text, 'default', (SELECT nspname::text FROM pg_namespace WHERE oid = relnamespace), '' \
    FROM pg_depend JOIN pg_attrdef d ON d.oid = objid \
    JOIN pg_class c ON c.oid = adrelid JOIN pg_proc p ON p.oid = refobjid \
    WHERE classid = 'pg_attrdef'::regclass AND refclassid = 'pg_proc'::regclass";

/// The bits of `pg_trigger.tgtype`.
const EVENT_FLAGS: [(i16, Event); 4] =
    [(1 << 2, Event::Insert), (1 << 3, Event::Delete), (1 << 4, Event::Update), (1 << 5, Event::Truncate)];
const BEFORE_FLAG: i16 = 1 << 1;

/// The result of [`TEXTS`], by OID.
pub(super) type Texts = HashMap<u32, String>;

/// What an object uses, by the catalog's records.
struct Dependencies {
    /// Two names of each table: as SQL must write it, and without its schema.
    tables: Vec<(String, String)>,
    routines: Vec<String>,
}

impl Dependencies {
    fn of(row: &Row) -> Result<Self, Error> {
        let qualified: Vec<String> = row.try_get("qualified")?;
        let tables: Vec<String> = row.try_get("tables")?;
        Ok(Self { tables: qualified.into_iter().zip(tables).collect(), routines: row.try_get("routines")? })
    }
}

/// Runs `TEXTS`. It fails after 100 ms if DDL has locked one of the objects' tables.
pub(super) async fn texts(session: &mut Session) -> Result<Texts, BackendError> {
    let rows = session.query(TEXTS, &[]).await?;
    // An object that has just been dropped has no text.
    let text = |row: &Row| Ok(Some(row.try_get("oid")?).zip(row.try_get("text")?));
    session.finish(rows.iter().map(text).filter_map(Result::transpose).collect())
}

/// Reads all stored code. An object whose text is missing from `texts` is described by its dependencies.
pub(super) async fn read(session: &mut Session, texts: &Texts) -> Result<StoredCode, BackendError> {
    let routines = session.query(ROUTINES, &[]).await?;
    let rules = session.query(RULES, &[]).await?;
    let policies = session.query(POLICIES, &[]).await?;
    let triggers = session.query(TRIGGERS, &[]).await?;
    let links = session.query(LINKS, &[]).await?;
    let build = || {
        let mut all = StoredCode::default();
        let mut by_oid = HashMap::<u32, Routine>::new();
        for row in &routines {
            let routine = routine(row, texts)?;
            by_oid.insert(row.try_get("oid")?, routine.clone());
            all.add(row.try_get("schema")?, row.try_get("name")?, Definition::Routine(routine));
        }
        for row in &rules {
            all.add(row.try_get("schema")?, row.try_get("name")?, rule(row, texts)?);
        }
        for row in &policies {
            all.add(row.try_get("schema")?, row.try_get("name")?, Definition::Policy(policy(row, texts)?));
        }
        for row in &triggers {
            all.add(
                row.try_get("schema")?,
                row.try_get("name")?,
                Definition::Trigger(trigger(row, &by_oid)?),
            );
        }
        for row in &links {
            all.add(row.try_get("schema")?, row.try_get("name")?, link(row)?);
        }
        Ok(all)
    };
    session.finish(build())
}

fn routine(row: &Row, texts: &Texts) -> Result<Routine, Error> {
    let names: Vec<String> = row.try_get("names")?;
    let modes: Vec<&str> = row.try_get("modes")?;
    let source: &str = row.try_get("source")?;

    // Parse a body in SQL or PL/pgSQL. One in SQL's standard form has no source, only the text that the server has written. A
    // compiled procedure, or a routine in any other language, may do anything.
    let mut code = match row.try_get("language")? {
        "sql" if row.try_get("is_standard")? => match texts.get(&row.try_get("oid")?) {
            Some(text) => code_of_body(text, &names),
            None => Dependencies::of(row).map(|used| Code::using(&used.tables, &used.routines))?,
        },
        "sql" | "plpgsql" => code_of_body(source, &names),
        "c" | "internal" if !row.try_get::<_, bool>("is_procedure")? => Code::compiled(),
        _ => Code::unreadable(),
    };

    // The server lets a STABLE or IMMUTABLE routine run no write.
    if !row.try_get::<_, bool>("may_write")? {
        code = code.read_only();
    }
    let mut parameters = parameters(&names, row.try_get("types")?);

    // `Routine` lists only the parameters that match a call's arguments one by one. Those end at the first that is neither IN
    // (`i`) nor INOUT (`b`). `modes` is empty if all are IN.
    parameters.truncate(modes.iter().position(|mode| !["i", "b"].contains(mode)).unwrap_or(usize::MAX));

    // A routine that is SECURITY DEFINER or sets `search_path` may find other objects by a name than its caller would. So may one
    // whose body changes the role or the path, or creates a temporary table (`may_choose_names`).
    let has_own_path = row.try_get("has_own_path")? || may_choose_names(source);
    Ok(Routine {
        code,
        parameters,
        has_outputs: modes.iter().any(|mode| *mode != "i"),
        origin: if has_own_path { Origin::CodeWithOwnPath } else { Origin::Code },
    })
}

fn parameters(names: &[String], types: Vec<u32>) -> Vec<Parameter> {
    let parameter = |(at, oid)| Parameter {
        name: names.get(at).cloned().unwrap_or_default(),
        value_type: ValueType::of_postgres(oid),
    };
    types.into_iter().enumerate().map(parameter).collect()
}

/// Turns a row of `RULES` into a view, or into a trigger that stands for a rule on writes.
fn rule(row: &Row, texts: &Texts) -> Result<Definition, Error> {
    let Dependencies { tables, routines } = Dependencies::of(row)?;
    if !row.try_get::<_, bool>("is_view")? {
        return Ok(after_write(Code::using(&tables, &routines), &Event::ALL));
    }
    let query = texts.get(&row.try_get("oid")?).and_then(|text| outline(text.as_str(), true).ok());
    Ok(Definition::View(query.map_or_else(|| View::using(&tables, &routines), |query| View::of(&query))))
}

fn policy(row: &Row, texts: &Texts) -> Result<Code, Error> {
    let Dependencies { tables, routines } = Dependencies::of(row)?;
    let table = row.try_get("name")?;
    let delete = texts.get(&row.try_get("oid")?).and_then(|text| outline(text.as_str(), true).ok());
    Ok(delete.map_or_else(|| Code::using(&tables, &routines), |delete| Code::of_policy(&delete, table)))
}

/// Turns a row of `TRIGGERS` into a trigger. The table's columns take the place of its routine's parameters.
fn trigger(row: &Row, routines: &HashMap<u32, Routine>) -> Result<Trigger, Error> {
    let flags: i16 = row.try_get("flags")?;
    let function: u32 = row.try_get("function")?;

    // `routines` has no built-in functions, whose OIDs are below 16384. A user's function that it lacks has been created since it
    // was read.
    let unlisted = || plain_routine(if function < 16384 { Code::compiled() } else { Code::unreadable() });
    let routine = routines.get(&function).cloned().unwrap_or_else(unlisted);
    Ok(Trigger {
        routine: Routine {
            parameters: parameters(&row.try_get::<_, Vec<String>>("names")?, row.try_get("types")?),
            ..routine
        },
        events: EVENT_FLAGS.iter().filter(|(flag, _)| flags & flag != 0).map(|(_, event)| *event).collect(),
        timing: if flags & BEFORE_FLAG == 0 { Timing::After } else { Timing::Before },
    })
}

/// Turns a row of `LINKS` into a trigger that stands for the code which a write also runs.
fn link(row: &Row) -> Result<Definition, Error> {
    let target: String = row.try_get("target")?;
    Ok(match row.try_get("kind")? {
        "default" => after_write(Code::using(&[], &[target]), &[Event::Insert, Event::Update]),
        "cascade" => after_write(
            Code::firing(row.try_get("target_schema")?, &target),
            &[Event::Update, Event::Delete, Event::Truncate],
        ),
        _ => after_write(Code::firing(row.try_get("target_schema")?, &target), &Event::ALL),
    })
}

/// An AFTER trigger that runs this code on these events.
fn after_write(code: Code, events: &[Event]) -> Definition {
    Definition::Trigger(Trigger {
        routine: plain_routine(code),
        events: events.to_vec(),
        timing: Timing::After,
    })
}

fn plain_routine(code: Code) -> Routine {
    Routine { code, parameters: Vec::new(), has_outputs: false, origin: Origin::Code }
}
