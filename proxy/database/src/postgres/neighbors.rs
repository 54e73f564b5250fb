//! The code that a write runs in its *neighbors*: the tables across its foreign keys, and across those of the children that it
//! cascades to.
//!
//! The server checks a foreign key with a query on the other table, as that table's owner. Planning it evaluates the constant calls
//! in that table's indexes and statistics. A cascade also fires the child's triggers. That code has only its owner's privileges while
//! it runs. But it can leave something in the session for later statements: a temporary view named `pg_class`, a `search_path`, or a
//! trigger that waits for the commit. So it counts like the written table's [own code](super::owners).
//!
//! A role is *trusted* if its code may run with the service account's privileges, and a table is trusted if its owner is. The
//! *authors* are the other roles whose code a write may run.
//!
//! The writes in question are the proxy's own, such as an undo. If a neighbor has an author, there is no role as which they could
//! safely run, so `super::owners` refuses the table.

use super::batch::Request;
use super::code_sql::{
    expressions_and_types, family_has_code, functions_in_x, is_code, is_privileged, parts_of_y, y_has_code,
};
use atone_proxy_config::TrustedOwners;
use std::sync::LazyLock;
use tokio_postgres::types::Type;

/// The untrusted roles whose code a write to the table `$1` may run in its neighbors. `$2` is `trusted_owners`.
///
/// `reached` has each table with the way in which the write reaches it:
///
/// * `own`: the table and its partitions.
/// * `read`: a foreign key is checked there.
/// * `cascade`: a foreign key's action writes there.
/// * `default`: likewise, and the action is SET DEFAULT, which evaluates the child's defaults.
///
/// The query finds a table's foreign keys by its internal triggers, because the server enforces each key with such triggers on both
/// of its tables. `tgconstrrelid` is the table on the other side, and `confrelid` is the key's parent table. If the reached table
/// is not that parent, it is the child, and a write to it only reads the parent. Otherwise the key's actions decide: `d` is SET
/// DEFAULT, `c` is CASCADE, and `n` is SET NULL.
///
/// No foreign key is followed if `$1` has an ordinary enabled trigger (`tgenabled = 'O'`). Its undo suppresses that trigger,
/// which turns the foreign keys off too. `OFFSET 0` changes no result, but keeps the planner from merging a subquery into the
/// outer one.
///
/// No lock of the undo keeps a neighbor's owner from adding code after this query. So an untrusted neighbor of a
/// trusted table counts even without code. An untrusted table's statements run as its owner anyway, so the
/// neighbors of the same owner are not examined.
///
/// The branches of the last CASE decide whether the owner of a reached table is an author:
///
/// 1. It is not, if the table is `$1` itself, or if it is trusted, or if it also owns `$1`.
/// 2. It is, if `$1` is trusted, for the reason above.
/// 3. It is not for a partition of `$1`, which `super::owners` examines.
/// 4. It is, if the action is SET DEFAULT, or if a cascade meets a rule or an enabled trigger.
/// 5. Otherwise it is, if the table's expressions or types have code. A row of a partition must also fit the partition keys of
///    the tables above it, so their expressions count too. The two macros expect that list of tables under the name `family`.
pub(super) const AUTHORS: &str = concat!(
    "WITH RECURSIVE reached(oid, way) AS (SELECT to_regclass($1::text)::oid, 'own' \
        UNION SELECT next.* FROM reached t CROSS JOIN LATERAL (SELECT inhrelid, t.way FROM pg_inherits WHERE inhparent = t.oid \
        UNION ALL SELECT g.tgconstrrelid, (SELECT CASE WHEN f.confrelid <> t.oid THEN 'read' \
                WHEN 'd' IN (f.confdeltype, f.confupdtype) THEN 'default' \
                WHEN f.confdeltype IN ('c', 'n') OR f.confupdtype IN ('c', 'n') THEN 'cascade' ELSE 'read' END \
                FROM pg_constraint f WHERE f.oid = g.tgconstraint) \
            FROM pg_trigger g WHERE g.tgrelid = t.oid AND g.tgisinternal AND g.tgconstrrelid <> 0 AND t.way <> 'read' \
            AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = to_regclass($1) AND NOT tgisinternal AND tgenabled = 'O') \
        OFFSET 0) next) \
    SELECT DISTINCT r.rolname::text FROM reached n, \
        LATERAL (SELECT relowner, relhasrules FROM pg_class WHERE oid = n.oid OFFSET 0) c, \
        LATERAL (SELECT oid, rolname, rolsuper FROM pg_roles WHERE oid = c.relowner OFFSET 0) r \
    WHERE CASE WHEN n.oid = to_regclass($1) OR ",
    is_privileged!(),
    " OR r.rolname::text = ANY ($2::text[]) THEN false \
        WHEN c.relowner = (SELECT relowner FROM pg_class WHERE oid = to_regclass($1)) THEN false \
        WHEN (SELECT ",
    is_privileged!(),
    " OR r.rolname::text = ANY ($2) FROM pg_roles r WHERE r.oid = (SELECT relowner FROM pg_class WHERE oid = to_regclass($1))) THEN true \
        WHEN n.way = 'own' THEN false \
        WHEN n.way = 'default' THEN true \
        WHEN n.way = 'cascade' AND (c.relhasrules \
            OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = n.oid AND NOT tgisinternal AND tgenabled <> 'D')) THEN true \
        ELSE (WITH RECURSIVE family(oid) AS (SELECT n.oid UNION SELECT pg_partition_ancestors(n.oid)::oid), ",
    expressions_and_types!("n.oid"),
    " SELECT ",
    family_has_code!(),
    ") END"
);

/// A statement that aborts the transaction, by a division by zero, if a write to this locked table may run an untrusted role's
/// code in a neighbor.
pub(super) fn assert_no_authors<'a>(table: &'a String, trusted: &'a TrustedOwners) -> Request<'a> {
    static SQL: LazyLock<String> = LazyLock::new(|| format!("SELECT 1 / (NOT EXISTS ({AUTHORS}))::int4"));
    Request::query(&*SQL, vec![(table, Type::TEXT), (&trusted.roles, Type::TEXT_ARRAY)])
}
