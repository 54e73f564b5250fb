//! Loads the database's [`SideEffects`] and the names of its partitions in the background, so that no application read waits for them.
//!
//! The *side effects* are the functions, views, operators, casts and domains through which a `SELECT` may write or lock rows. A
//! cheap fingerprint of the catalog shows whether they must be read again.
//!
//! The same load reads the *stored code*, which is the views, routines, triggers and policies (`super::stored_code`).
//!
//! In the queries, `>= 16384` selects the objects that are not built in. `OFFSET 0` changes no result, but keeps the planner from
//! merging its subquery into the outer query.

use super::stored_code::{self, stored_code_versions};
use super::{Postgres, owner_function::others_functions, partition_names::PartitionNames};
use crate::BackendError;
use atone_protocol::dyn_future;
use atone_sql::postgres::{Object, Role, SideEffects};
use std::{
    sync::{Arc, PoisonError},
    time::Instant,
};
use tokio_postgres::{Error, Row};

/// Domains whose CHECK uses user-defined objects, and all types built from them: arrays, ranges, domains and composites. `class`
/// and `part` are the `classid` and `objid` under which `pg_depend` lists what each one uses. Usually there are none.
///
/// Every CHECK depends on its own domain, which `refobjid <> contypid` leaves out. `pg_depend` lists no built-in objects, so any
/// other row is a user-defined one. A composite type is listed under its `pg_class` row, whose `reltype` is the type.
const CHECKED: &str = "WITH RECURSIVE checked (oid, class, part) AS ( \
    SELECT contypid, k.tableoid, k.oid FROM pg_constraint k WHERE contypid >= 16384 AND \
        (SELECT true FROM pg_depend WHERE classid = k.tableoid AND objid = k.oid AND refobjid <> contypid LIMIT 1) \
    UNION SELECT CASE classid WHEN 'pg_class'::regclass THEN (SELECT reltype FROM pg_class WHERE oid = objid) ELSE objid END, classid, objid \
        FROM checked, LATERAL (SELECT classid, objid FROM pg_depend WHERE refclassid = 'pg_type'::regclass AND refobjid = checked.oid \
            AND classid IN ('pg_type'::regclass, 'pg_class'::regclass) OFFSET 0) users)";

/// Returns two fingerprints of the catalog. This query and `OBJECTS` read `checked`, so each is sent with `CHECKED` in front of
/// it.
///
/// The first covers [`OBJECTS`], [`PARTITIONS`] and the stored code, and is much cheaper to compute than those. It is the number
/// of their catalog rows with the sum of their `xmin`, which DDL changes.
///
/// The second is the fingerprint of the *names*. It covers the objects that may take the place of another one with the same name
/// on a search path: operators, and the types and functions whose name is not unique. Each table and view has a type of its name,
/// and so is covered too. The fingerprint is the XOR of a hash of each name, whose seed is the object's OID and schema. Temporary
/// objects are left out, and `typarray <> 0` leaves out array types.
///
/// `others_functions!` is `pg_proc` without the proxies' own temporary functions. `stored_code_versions!` adds the catalog rows
/// of the stored code.
const VERSION: &str = concat!(
    "SELECT concat(count(*), ' ', sum(made::text::int8)), \
    (SELECT coalesce(bit_xor(hashnameextended(name, id::int8 << 32 | schema::int8)), 0) FROM ( \
        SELECT oid, typnamespace, typname FROM pg_type t WHERE oid >= 16384 AND typarray <> 0 \
            AND EXISTS (SELECT FROM pg_type WHERE typname = t.typname AND oid <> t.oid OFFSET 0) \
        UNION ALL SELECT oid, pronamespace, proname FROM pg_proc p WHERE oid >= 16384 \
            AND EXISTS (SELECT FROM pg_proc WHERE proname = p.proname AND oid <> p.oid OFFSET 0) \
        UNION ALL SELECT oid, oprnamespace, oprname FROM pg_operator WHERE oid >= 16384) names (id, schema, name) \
        WHERE schema NOT IN (SELECT oid FROM pg_namespace WHERE starts_with(nspname, 'pg_temp_'))) FROM ( \
    SELECT xmin FROM ",
    others_functions!(),
    " p WHERE oid >= 16384 UNION ALL SELECT xmin FROM pg_operator WHERE oid >= 16384 \
    UNION ALL SELECT xmin FROM pg_cast WHERE oid >= 16384 \
    UNION ALL SELECT unnest(ARRAY[w.xmin, c.xmin]) FROM pg_rewrite w JOIN pg_class c ON c.oid = w.ev_class WHERE w.oid >= 16384 \
    UNION ALL SELECT unnest(ARRAY[p.xmin, c.xmin]) FROM pg_policy p JOIN pg_class c ON c.oid = p.polrelid \
    UNION ALL SELECT unnest(ARRAY[i.xmin, c.xmin]) FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid \
    UNION ALL SELECT xmin FROM pg_constraint WHERE contypid >= 16384 ",
    stored_code_versions!(),
    " \
    UNION ALL SELECT (SELECT xmin FROM pg_type WHERE oid = checked.oid) FROM checked) things (made)"
);

/// Returns each object's OID, name, role, flag, body, dependencies, and whether it only computes. A function only computes if it
/// is IMMUTABLE, and either belongs to an extension or has a body that uses no table or other function. The test for that is
/// cautious: the body must have no `(`, and none of the words FROM, TABLE and EXECUTE. The `role` is the kind of object. The
/// `flag` says that a routine can be called like a column, as `t.name`, that a view locks rows, or that a cast may be implicit.
///
/// Parse trees are searched in their stored form, because deparsing them would wait for table locks. There, `:commandType` is 2
/// for UPDATE, 3 for INSERT, 4 for DELETE and 5 for MERGE. A routine whose body is such a tree gets a short text with the same
/// effects, such as `update _;`.
///
/// A view's query is its rule for SELECT (`ev_type = '1'`). Trigger functions are left out, because a query cannot call them.
const OBJECTS: &str = concat!(
    "SELECT o.oid, o.name::text AS name, o.role, o.flag, o.body, \
        ARRAY(SELECT refobjid FROM pg_depend WHERE classid = o.class AND objid = o.part AND refobjid >= 16384) AS uses, \
        EXISTS (SELECT FROM pg_proc p JOIN pg_language l ON l.oid = p.prolang \
            WHERE p.oid = o.oid AND o.role = 'routine' AND provolatile = 'i' AND prokind = 'f' \
            AND (lanname IN ('sql', 'plpgsql') AND prosqlbody IS NULL AND prosrc !~* '[[:<:]](from|table|execute)[[:>:]]|[(]' \
                OR EXISTS (SELECT FROM pg_depend WHERE classid = p.tableoid AND objid = p.oid AND deptype = 'e'))) \
            AS only_computes FROM ( \
    SELECT p.oid, proname, 'routine', pronargs - pronargdefaults <= 1 AND coalesce(y.typtype IN ('c', 'p'), false), \
        concat(prosrc, CASE WHEN prosqlbody::text ~ ':commandType [245]' THEN 'update _;' WHEN prosqlbody::text ~ ':commandType 3' THEN 'insert;' END, \
            CASE WHEN prosqlbody::text ~ ':hasForUpdate true' THEN 'from _ for share' END), p.tableoid, p.oid \
        FROM ",
    others_functions!(),
    " p LEFT JOIN pg_type y ON y.oid = p.proargtypes[0] WHERE prorettype <> 'trigger'::regtype \
    UNION ALL SELECT c.oid, relname, 'relation', strpos(ev_action::text, ':hasForUpdate true') > 0, '', w.tableoid, w.oid \
        FROM pg_rewrite w JOIN pg_class c ON c.oid = ev_class AND relkind = 'v' WHERE ev_type = '1' \
    UNION ALL SELECT c.oid, relname, 'relation', false, '', p.tableoid, p.oid FROM pg_policy p JOIN pg_class c ON c.oid = polrelid \
    UNION ALL SELECT oid, oprname, 'operator', false, '', tableoid, oid FROM pg_operator \
    UNION ALL SELECT oid, '', 'cast', castcontext <> 'e', '', tableoid, oid FROM pg_cast \
    UNION ALL SELECT oid, typname, 'domain', false, '', class, part FROM checked JOIN pg_type USING (oid) \
    ) o (oid, name, role, flag, body, class, part) WHERE o.oid >= 16384"
);

/// The tables whose rows may be locked under another name: a partition's are locked under the name of its root. A table from
/// which others inherit shows their rows too, which are locked under their own names.
const PARTITIONS: &str = "SELECT relname::text FROM pg_inherits JOIN pg_class c ON c.oid = inhrelid WHERE relispartition AND relkind IN ('r', 'p') \
    UNION SELECT relname::text FROM pg_inherits JOIN pg_class c ON c.oid = inhparent WHERE relkind = 'r'";

/// The result of the last load.
#[derive(Default)]
pub(super) struct Snapshot {
    /// When the load began that read `all`.
    asked: Option<Instant>,
    /// The catalog's fingerprint before that load. It is empty if the next check must load again.
    version: String,
    all: Arc<SideEffects>,
    /// When the fingerprint of the names was last asked for, and its value.
    names: Option<(Instant, u64)>,
}

impl Postgres {
    /// The side effects as of the last load. It sends no query.
    pub fn side_effects(&self) -> Arc<SideEffects> {
        self.side_effects.read().unwrap_or_else(PoisonError::into_inner).all.clone()
    }

    /// A number that changes when a name may have come to mean another object. A session then stops reusing prepared statements
    /// by their text. While the catalog is not read in time, the number changes every second, since a change may have been
    /// missed.
    pub fn names_version(&self) -> u64 {
        let names = self.side_effects.read().unwrap_or_else(PoisonError::into_inner).names;
        names.map_or(0, |(asked, fingerprint)| {
            // The addend is 0 while the fingerprint is under two seconds old.
            fingerprint.wrapping_add(asked.elapsed().as_secs().saturating_sub(1))
        })
    }

    pub fn partition_names(&self) -> &PartitionNames {
        &self.partition_names
    }

    /// Reloads the side effects, the stored code and the partitions' names, if the catalog's fingerprint has changed.
    #[dyn_future]
    pub async fn refresh_side_effects(&self) -> Result<(), BackendError> {
        let begun = Instant::now();
        let (mut session, _) = self.query_connection().await?;

        // Read both fingerprints. That of the names is always stored, unless a check that began later has stored its own.
        // `finish` converts an error in decoding a row.
        let rows = session.recurring_query(&format!("{CHECKED} {VERSION}"), &[]).await?;
        let version: String = session.finish(rows.iter().map(|row| row.try_get::<_, &str>(0)).collect())?;
        for row in &rows {
            let names = Some((begun, session.finish(row.try_get::<_, i64>(1))?.cast_unsigned()));
            let mut snapshot = self.side_effects.write().unwrap_or_else(PoisonError::into_inner);
            snapshot.names = snapshot.names.max(names);
        }
        if self.side_effects.read().unwrap_or_else(PoisonError::into_inner).version == version {
            return Ok(());
        }

        // The catalog has changed, so read everything again.
        let asked = Some(Instant::now());
        let rows = session.query(&format!("{CHECKED} {OBJECTS}"), &[]).await?;
        let objects: Vec<Object> = session.finish(rows.iter().map(object).collect())?;
        let mut all = SideEffects::among(&objects);
        let texts = stored_code::texts(&mut session).await;
        // The server locks an object's tables to write its text, so DDL can make that query time out. The empty version then
        // makes the next check load again.
        let version =
            if texts.as_ref().is_err_and(BackendError::is_lock_wait) { String::new() } else { version };
        // Without its text, a view or function may use any row of the tables that it depends on.
        all.stored_code = stored_code::read(&mut session, &texts.unwrap_or_default()).await?;
        let all = Arc::new(all);
        let rows = session.query(PARTITIONS, &[]).await?;
        let partitions = session
            .finish(rows.iter().map(|row| row.try_get::<_, &str>(0).map(str::to_lowercase)).collect())?;

        // Store the result, unless a load that began later has finished first.
        let mut snapshot = self.side_effects.write().unwrap_or_else(PoisonError::into_inner);
        if snapshot.asked < asked {
            *snapshot = Snapshot { asked, version, all, names: snapshot.names };
            self.partition_names.replace(partitions);
        }
        Ok(())
    }
}

/// Parses a row of `OBJECTS`.
fn object(row: &Row) -> Result<Object, Error> {
    let flag = row.try_get("flag")?;
    let role = match row.try_get("role")? {
        "routine" => Role::Routine {
            body: row.try_get("body")?,
            like_column: flag,
            only_computes: row.try_get("only_computes")?,
        },
        "relation" => Role::Relation { locks: flag },
        "operator" => Role::Operator,
        "cast" => Role::Cast { implicit: flag },
        _ => Role::Domain,
    };
    Ok(Object { oid: row.try_get("oid")?, name: row.try_get("name")?, role, uses: row.try_get("uses")? })
}
