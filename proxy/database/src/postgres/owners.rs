//! Decides who may run a statement on a table: the service account, the table's owner, or nobody.
//!
//! A statement runs code that the owner controls: the functions of CHECK constraints, indexes, generated columns, partition keys,
//! domains and casts, and the triggers that a cascade fires. Even a SELECT does, because the planner evaluates constant calls in
//! index expressions. A write also runs the code of [its neighbors](neighbors), which are the tables across its foreign keys.
//! Such code must not get the service account's privileges.
//!
//! A role is *privileged* if it could get those privileges anyway, and *trusted* if it is privileged or listed in the
//! configuration's `trusted_owners`. The *authors* of a table are the roles whose code a statement on it may run.
//!
//! `Session::ask` marks the connection as busy, and `finish` marks it as idle again and converts the driver's error.

use super::code_sql::{
    expressions_and_types, family_has_code, functions_in_x, is_code, is_privileged, parts_of_y, y_has_code,
};
use super::{
    BackendError, Entry,
    batch::Request,
    neighbors,
    pool::{Param, Session},
};
use crate::catalog::expressions::Dependence;
use crate::finding::Finding;
use atone_proxy_config::TrustedOwners;
use atone_sql::postgres::quote;
use std::sync::LazyLock;
use tokio_postgres::{Client, Error, Row, Statement, types::Type};

/// Returns one row about the table `$1`:
///
/// * `owner` and `is_privileged`: its owner, and whether that role is privileged.
/// * `is_reachable`: whether the service account can run a function as that role.
/// * `authors`: the unprivileged roles whose code a statement may run.
/// * `service_account` and `may_write`: the current role, and whether it may write the table.
/// * `has_code`: whether there is any code.
/// * `depends_on_session`: whether an expression may read the time or a setting.
///
/// `tree` is the table with its descendants, `family` adds its ancestors, and `cascades` has the tables that a cascade reaches.
/// `with_code` has those whose code may run. The macros are pieces of SQL from `super::code_sql`. They find the tables'
/// `expressions` and `types`, and test those for code.
///
/// The server runs a cascade and its BEFORE triggers as the child's owner, but its AFTER triggers as the caller. So only AFTER
/// triggers count, which have `tgtype & 2 = 0`. If the table has triggers of its own, `cascades` is empty. Its undo runs with
/// triggers switched off, and that also stops the cascades, which the server implements as triggers.
///
/// `is_reachable` tests what it takes to create a temporary function of the owner (`super::as_owner`): the right to SET ROLE to
/// it, and TEMP for both roles. Before release 16, membership in a role gives that right.
///
/// `depends_on_session` looks for functions that are not immutable. Three kinds of node name no function in a stored expression,
/// and so always count: a value such as CURRENT_DATE (`SQLVALUEFUNCTION`), a cast by way of text (`COERCEVIAIO`), and a
/// comparison of rows (`ROWCOMPARE`).
///
/// The planner expects ten rows from `unnest(ARRAY(…))`. Without it, the estimates of the recursions reach millions, and every
/// execution clears hash tables for them.
pub(super) const QUERY: &str = concat!(
    "WITH RECURSIVE tree(oid) AS (SELECT to_regclass($1)::oid \
        UNION SELECT i.inhrelid FROM tree t JOIN pg_inherits i ON i.inhparent = t.oid), \
    family(oid) AS (SELECT oid FROM tree UNION SELECT pg_partition_ancestors(to_regclass($1))::oid), \
    cascades(oid, child) AS (SELECT oid, false FROM unnest(ARRAY(TABLE tree)) oid WHERE NOT EXISTS (SELECT FROM pg_trigger g \
            WHERE g.tgrelid = to_regclass($1) AND NOT g.tgisinternal AND g.tgenabled = 'O') \
        UNION SELECT n.oid, true FROM cascades c CROSS JOIN LATERAL (SELECT f.conrelid FROM pg_trigger g \
            JOIN pg_constraint f ON f.oid = g.tgconstraint WHERE g.tgrelid = c.oid AND f.confrelid = c.oid \
            AND (f.confdeltype IN ('c', 'n', 'd') OR f.confupdtype IN ('c', 'n', 'd')) \
            UNION ALL SELECT i.inhrelid FROM pg_inherits i WHERE i.inhparent = c.oid AND c.child) n(oid)), ",
    expressions_and_types!("to_regclass($1)"),
    ", with_code(oid) AS (SELECT oid FROM family WHERE ",
    family_has_code!(),
    " OR (SELECT relkind NOT IN ('r', 'p') FROM pg_class WHERE oid = to_regclass($1)) \
        UNION ALL SELECT c.oid FROM cascades c WHERE c.child AND EXISTS (SELECT FROM pg_trigger g \
            WHERE g.tgrelid = c.oid AND NOT g.tgisinternal AND g.tgenabled <> 'D' AND g.tgtype & 2 = 0)) \
    SELECT r.rolname::text AS owner, ",
    is_privileged!(),
    " AS is_privileged, current_setting('is_superuser')::bool OR has_database_privilege(current_database(), 'TEMP') \
        AND has_database_privilege(r.oid, current_database(), 'TEMP') AND pg_has_role(r.oid, \
        CASE WHEN current_setting('server_version_num')::int4 < 160000 THEN 'MEMBER' ELSE 'SET' END) AS is_reachable, \
    ARRAY(SELECT DISTINCT r.rolname::text FROM pg_class o JOIN pg_roles r ON r.oid = o.relowner \
        WHERE o.oid = ANY (ARRAY(TABLE with_code)) AND NOT ",
    is_privileged!(),
    " ORDER BY 1) AS authors, current_user::text AS service_account, \
    has_table_privilege(c.oid, 'INSERT') AND has_table_privilege(c.oid, 'UPDATE') AND has_table_privilege(c.oid, 'DELETE') \
        AS may_write, \
    EXISTS (TABLE with_code) AS has_code, EXISTS (SELECT FROM (TABLE expressions \
            UNION ALL SELECT conbin::text FROM pg_constraint WHERE contypid = ANY (ARRAY(TABLE types))) e(x) \
        WHERE x ~ 'SQLVALUEFUNCTION|COERCEVIAIO|ROWCOMPARE' OR EXISTS (SELECT FROM ",
    functions_in_x!(),
    " WHERE p.provolatile <> 'i')) AS depends_on_session \
    FROM pg_class c JOIN pg_roles r ON r.oid = c.relowner WHERE c.oid = to_regclass($1)"
);

/// The tables that `doctor` examines: those in the schemas `$1`, or all if that is empty. OIDs below 16384 belong to built-in
/// objects.
const TABLES: &str = "SELECT format('%I.%I', n.nspname, c.relname) FROM pg_class c \
    JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.relkind IN ('r', 'p') AND c.relpersistence = 'p' \
    AND NOT c.relispartition AND c.oid >= 16384 AND (cardinality($1) = 0 OR n.nspname::text = ANY ($1)) ORDER BY 1";

/// What the statements on a table may do. Only a write checks foreign keys, so only a write runs the code of neighbors.
#[derive(Debug, Clone, Copy)]
pub(super) enum Access {
    Read,
    Write,
}

/// Who runs the statements on a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RunAs {
    /// The service account, whatever code the owner adds.
    Trusted,
    /// The table no longer exists, so a statement on it fails.
    TableGone,
    /// This role, the owner. That holds for a table without code too, because its owner could add some at any moment.
    Owner(String),
    /// Nobody, for this reason.
    Refused(String),
}

impl RunAs {
    /// Reads the results of [`QUERY`] and [`neighbors::AUTHORS`].
    fn read(row: Option<&Row>, of_neighbors: &[Row], trusted: &TrustedOwners) -> Result<Self, Error> {
        let Some(row) = row else { return Ok(Self::TableGone) };
        let owner: String = row.try_get("owner")?;
        let privileged: bool = row.try_get("is_privileged")?;
        let reachable: bool = row.try_get("is_reachable")?;
        let mut authors: Vec<String> = row.try_get("authors")?;
        let service: &str = row.try_get("service_account")?;
        if !row.try_get::<_, bool>("may_write")? {
            let owner = quote(&owner);
            let service = quote(service);
            return Ok(Self::Refused(format!(
                "the service account may not write it. Run GRANT pg_write_all_data TO {service}, or GRANT {owner} TO {service}"
            )));
        }
        authors.retain(|role| !trusted.roles.contains(role));
        for author in of_neighbors {
            authors.push(author.try_get(0)?);
        }

        // Look for an untrusted author other than the owner. With one, no role is safe, since that code must not get the owner's
        // privileges either. Without one, the statement runs as the service account if the owner is trusted, or else as the
        // owner.
        Ok(match authors.iter().find(|role| **role != owner) {
            None if privileged || trusted.roles.contains(&owner) => Self::Trusted,
            None if reachable => Self::Owner(owner),
            None => Self::Refused(format!(
                "its constraints, indexes, types, defaults or foreign keys can run code of its owner {owner}, which must not get the service \
                 account's privileges. Run GRANT {} TO {} (both roles need TEMPORARY on the database), or add {owner} to \
                 trusted_owners",
                quote(&owner),
                quote(service)
            )),
            Some(other) => Self::Refused(format!(
                "a partition or a table across a foreign key can run code of {other}, which must not get the privileges of {owner}. \
                 Give both tables the same owner, or add {other} to trusted_owners"
            )),
        })
    }

    /// The role to run a statement on `table` as. None stands for the service account.
    pub(crate) fn role(self, table: &str) -> Result<Option<String>, BackendError> {
        match self {
            Self::Trusted | Self::TableGone => Ok(None),
            Self::Owner(owner) => Ok(Some(owner)),
            Self::Refused(why) => Err(BackendError::OwnerCode(table.to_owned(), why)),
        }
    }
}

/// A statement that aborts the transaction, by a division by zero, unless the owner of this locked table, and the authors of its
/// code, are still trusted.
pub(super) fn assert_trusted<'a>(table: &'a String, trusted: &'a TrustedOwners) -> Request<'a> {
    static SQL: LazyLock<String> = LazyLock::new(|| {
        format!(
            "SELECT 1 / (authors <@ $2 AND (privileged OR owner = ANY ($2)))::int4 \
            FROM ({QUERY}) q (owner, privileged, reachable, authors)"
        )
    });
    Request::query(&*SQL, vec![(table, Type::TEXT), (&trusted.roles, Type::TEXT_ARRAY)])
}

/// Like [`assert_trusted`], for a read. A table that is neither partitioned nor a partition needs only the cheap check of its owner.
pub(super) fn assert_trusted_to_read<'a>(
    entry: &Entry,
    table: &'a String,
    trusted: &'a TrustedOwners,
) -> Request<'a> {
    const ALONE: &str = concat!(
        "SELECT 1 / count(*)::int4 FROM pg_class c JOIN pg_roles r ON r.oid = c.relowner \
        WHERE c.oid = to_regclass($1) AND c.relkind = 'r' AND NOT c.relispartition AND (r.rolname::text = ANY ($2) OR ",
        is_privileged!(),
        ")"
    );
    if !entry.as_postgres().stands_alone {
        return assert_trusted(table, trusted);
    }
    Request::query(ALONE, vec![(table, Type::TEXT), (&trusted.roles, Type::TEXT_ARRAY)])
}

/// A statement that aborts the transaction unless a read of this locked table can run only the code of `owner`.
pub(super) fn assert_owner<'a>(
    entry: &Entry,
    table: &'a String,
    owner: &'a String,
    trusted: &'a TrustedOwners,
) -> Request<'a> {
    const ALONE: &str = "SELECT 1 / (relkind = 'r' AND NOT relispartition AND pg_get_userbyid(relowner)::text = $2)::int4 \
        FROM pg_class WHERE oid = to_regclass($1)";
    static WITH_PARTITIONS: LazyLock<String> = LazyLock::new(|| {
        format!(
            "SELECT 1 / (owner = $2 AND authors <@ array_append($3, $2))::int4 FROM ({QUERY}) q (owner, privileged, reachable, authors)"
        )
    });
    let mut params: Vec<Param<'a>> = vec![(table, Type::TEXT), (owner, Type::TEXT)];

    // A table that is neither partitioned nor a partition needs only the cheap check of its owner.
    if entry.as_postgres().stands_alone {
        return Request::query(ALONE, params);
    }
    params.push((&trusted.roles, Type::TEXT_ARRAY));
    Request::query(&*WITH_PARTITIONS, params)
}

/// A table's name in SQL.
pub(super) fn qualified(schema: &str, name: &str) -> String {
    format!("{}.{}", quote(schema), quote(name))
}

impl Session {
    /// Runs the SQL `lock`, which locks the table or is empty, and then finds out who runs the statements on the table. The lock
    /// keeps the answer true. Also returns whether the table's expressions depend only on the row, also on the session, or on
    /// code.
    pub(crate) async fn run_as_after(
        &mut self,
        lock: &str,
        table: &str,
        access: Access,
        trusted: &TrustedOwners,
    ) -> Result<(RunAs, Dependence), BackendError> {
        let client = self.ask();
        let found = async {
            let queries = client.catalog_queries().await?;
            let params = [&table as _];
            let ask_of_neighbors = async {
                match access {
                    Access::Read => Ok(Vec::new()),
                    Access::Write => client.query(&queries.authors, &[&table, &trusted.roles]).await,
                }
            };
            let (locked, row, of_neighbors) = tokio::join!(
                client.batch_execute(lock),
                client.query_opt(&queries.owner, &params),
                ask_of_neighbors
            );
            locked?;
            let row = row?;
            let of_neighbors = of_neighbors?;
            let dependence = match &row {
                Some(row) if row.try_get("has_code")? => Dependence::Code,
                Some(row) if row.try_get("depends_on_session")? => Dependence::Session,
                Some(_) | None => Dependence::Row,
            };
            Ok((RunAs::read(row.as_ref(), &of_neighbors, trusted)?, dependence))
        };
        let found = Box::pin(found).await;
        self.finish(found)
    }

    /// Records in the entry who runs the table's statements. Marks the table as one that cannot be captured, if its undo would
    /// need code that nobody may run.
    pub(super) async fn check_owner(
        &mut self,
        entry: &mut Entry,
        trusted: &TrustedOwners,
    ) -> Result<(), BackendError> {
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else { return Ok(()) };
        let (run_as, dependence) =
            self.run_as_after("", &qualified(&table.schema, &table.name), Access::Write, trusted).await?;

        // The OIDs of the types whose values an undo sends. A field without a `column` is generated, and has no value in an
        // image.
        let stored = layout.fields.iter().filter(|field| field.column.is_some());
        let types: Vec<u32> = stored.map(|field| field.kind).collect();
        let postgres = entry.as_postgres_mut();
        postgres.dependence = dependence;
        postgres.trusted = run_as == RunAs::Trusted;
        if let RunAs::Owner(owner) = &run_as {
            postgres.runs_as_owner = Some(owner.clone());
        }

        // An undo that runs as the owner must see every row, and must be able to pass its values without running a domain's code.
        let mut refusal = match run_as {
            RunAs::Trusted | RunAs::TableGone => None,
            RunAs::Owner(owner)
                if entry.as_postgres().row_security.is_some_and(|security| security.binds_owner) =>
            {
                Some(format!(
                    "its undo runs as its owner {owner}, from whom its policies would hide rows. Add {owner} to trusted_owners"
                ))
            }
            RunAs::Owner(owner) => {
                self.parameter_types(&types).await?.into_iter().find_map(Result::err).map(|name| {
                    format!("its type {name} contains a domain that can run code of {owner}. Add {owner} to trusted_owners")
                })
            }
            RunAs::Refused(why) => Some(why),
        };

        // Each further table that the undo reads needs a role that may read it.
        if refusal.is_none() {
            for (schema, name) in tables_read_by_undo(entry) {
                let (run_as, _) =
                    self.run_as_after("", &qualified(schema, name), Access::Read, trusted).await?;
                if let RunAs::Refused(why) = run_as {
                    refusal = Some(format!("its undo reads {schema}.{name}, and {why}"));
                    break;
                }
            }
        }
        if let Some(why) = refusal {
            entry.table = Err(why);
            entry.as_postgres_mut().layout = None;
        }
        Ok(())
    }
}

/// The other tables that a table's undo reads, by schema and name. Those are the children to which the table cascades. An undo
/// that suppresses triggers checks all foreign keys itself, and so also reads every child and parent.
fn tables_read_by_undo(entry: &Entry) -> Vec<&(String, String)> {
    let mut tables = Vec::from_iter(entry.cascades.iter().map(|key| &key.child));
    if entry.as_postgres().has_triggers
        && let Some(keys) = &entry.suppressible_foreign_keys
    {
        tables.extend(keys.children.iter().map(|key| &key.child));
        tables.extend(keys.parents.iter().map(|key| &key.table));
    }
    tables
}

/// The `doctor` check: one warning per table that is refused because of its owner's code. `name` is the database's name.
pub(super) async fn diagnose_owners(
    client: &Client,
    name: &str,
    account: &atone_proxy_config::Account,
) -> Result<Vec<Finding>, Error> {
    let trusted = &account.trusted_owners;
    let statement: Statement = client.prepare_typed(QUERY, &[Type::TEXT]).await?;
    let authors = client.prepare(neighbors::AUTHORS).await?;
    let mut refused = Vec::new();
    for table in client.query_typed(TABLES, &[(&account.schemas.0, Type::TEXT_ARRAY)]).await? {
        let table: &str = table.try_get(0)?;
        let row = client.query_opt(&statement, &[&table]).await?;
        let of_neighbors = client.query(&authors, &[&table, &trusted.roles]).await?;
        let run_as = RunAs::read(row.as_ref(), &of_neighbors, trusted)?;
        if let RunAs::Refused(why) = run_as {
            let warning = format!("table {table} cannot be written in a global transaction: {why}");

            // With `false`, the finding is always the warning.
            refused.push(Finding::unless(name, false, "", &warning));
        }
    }
    if refused.is_empty() {
        refused.push(Finding::of(name, Ok(()), "no table is refused because of its owner's code"));
    }
    Ok(refused)
}
