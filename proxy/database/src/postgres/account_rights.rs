//! Reads what an application's role may do with each table, for the coverage check (`proxy/src/checks/coverage.rs`).

use super::{BackendError, Connector, Postgres, doctor::TABLES};
use crate::table_rights::{AccountRights, TableRights, WRITES};
use atone_proxy_config::Account;
use atone_sql::postgres::{quote, tables_written_by};
use std::collections::{BTreeMap, BTreeSet};
use tokio_postgres::{Client, Error, types::Type};

/// The query for the rights of the role `$1` to run the statement `$2`, which is INSERT, UPDATE or DELETE. It has one row for
/// each of the applications' tables `t`, which `read` puts before it. The policies `p` are those that apply to the role, where
/// the role 0 is PUBLIC. `s` gives the statement's letter in `pg_policy.polcmd`, and its bit in `pg_trigger.tgtype`.
///
/// `is_beyond_read_policies` means that the role may write a row that it cannot read, so that the proxy could not capture it.
/// Row-level security applies to the role, and a policy allows the statement. But no SELECT policy is `true`, or has the same
/// expression as that policy. For a DELETE that is its USING expression (`old`), and otherwise its WITH CHECK (`new`).
///
/// `triggers` has the source of each function that the statement's triggers run. It counts those that fire in a normal session
/// (`O`, or `A` for always), and not the server's internal ones for constraints.
const RIGHTS: &str = "p AS (SELECT polrelid, polcmd::text, polpermissive, pg_get_expr(polqual, polrelid) AS old, \
        pg_get_expr(coalesce(polwithcheck, polqual), polrelid) AS new FROM pg_policy \
        WHERE EXISTS (SELECT FROM unnest(polroles) o WHERE CASE WHEN o = 0 THEN true ELSE pg_has_role($1, o, 'USAGE') END)) \
    SELECT n.nspname || '.' || c.relname AS name, c.oid::regclass::text AS quoted, \
        has_schema_privilege($1, n.oid, 'USAGE') AND CASE WHEN $2 = 'DELETE' THEN has_table_privilege($1, c.oid, $2) \
            ELSE has_any_column_privilege($1, c.oid, $2) END AS writes, \
        has_schema_privilege($1, n.oid, 'USAGE') AND has_table_privilege($1, c.oid, 'SELECT') AS reads, \
        c.relrowsecurity AND NOT (SELECT rolsuper OR rolbypassrls FROM pg_roles WHERE oid = $1) \
            AND (c.relforcerowsecurity OR NOT pg_has_role($1, c.relowner, 'USAGE')) \
            AND EXISTS (SELECT FROM p w WHERE w.polrelid = c.oid AND w.polpermissive AND w.polcmd IN (s.command, '*') \
                AND NOT EXISTS (SELECT FROM p r WHERE r.polrelid = c.oid AND r.polpermissive AND r.polcmd IN ('r', '*') \
                    AND r.old IN ('true', CASE WHEN $2 = 'DELETE' THEN w.old ELSE w.new END))) AS is_beyond_read_policies, \
        ARRAY(SELECT f.prosrc FROM pg_trigger g JOIN pg_proc f ON f.oid = g.tgfoid WHERE g.tgrelid = c.oid \
            AND NOT g.tgisinternal AND g.tgenabled IN ('O', 'A') AND g.tgtype & s.event <> 0) AS triggers \
    FROM t JOIN pg_class c ON c.oid = t.oid JOIN pg_namespace n ON n.oid = c.relnamespace \
    JOIN (VALUES ('INSERT', 'a', 4), ('DELETE', 'd', 8), ('UPDATE', 'w', 16)) s (statement, command, event) ON s.statement = $2";

impl Postgres {
    /// The rights of `role` in the database `name`, read through the `service` account. `None` if there is no such role.
    pub async fn rights_of(
        name: &str,
        service: &Account,
        role: &str,
    ) -> Result<Option<AccountRights>, BackendError> {
        let client = Connector::new(name, service).connect().await?;
        read(&client, role).await.map_err(|error| BackendError::database(name, error))
    }
}

async fn read(client: &Client, role: &str) -> Result<Option<AccountRights>, Error> {
    let found = client
        .query_typed_opt("SELECT oid FROM pg_roles WHERE rolname::text = $1", &[(&role, Type::TEXT)])
        .await?;
    let Some(found) = found else { return Ok(None) };
    let oid: u32 = found.try_get(0)?;
    let query = format!("WITH t AS ({TABLES}), {RIGHTS}");
    let mut tables = BTreeMap::<String, TableRights>::new();
    for statement in WRITES {
        for row in client.query_typed(&query, &[(&oid, Type::OID), (&statement, Type::TEXT)]).await? {
            let rights = tables.entry(row.try_get("name")?).or_default();
            rights.quoted = row.try_get("quoted")?;
            rights.reads_all_columns = row.try_get("reads")?;
            if row.try_get("writes")? {
                rights.writes.insert(statement);
            }
            if row.try_get("is_beyond_read_policies")? {
                rights.beyond_read_policies.insert(statement);
            }
            let written = row.try_get::<_, Vec<&str>>("triggers")?.into_iter().flat_map(possibly_written);
            rights.written_by_triggers.extend(written.map(|table| (statement, table)));
        }
    }
    Ok(Some(AccountRights { grantee: quote(role), tables }))
}

/// The names of the tables that a trigger function with this source may write. If it cannot be analysed, every word in it counts.
fn possibly_written(source: &str) -> BTreeSet<String> {
    tables_written_by(source).unwrap_or_else(|| {
        let words = source.split(|c: char| !c.is_alphanumeric() && c != '_');
        words.flat_map(|word| [word.to_owned(), word.to_lowercase()]).collect()
    })
}
