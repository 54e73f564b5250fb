//! `Runner`: the role and the settings under which the proxy's own statements on a table run, such as those of an undo.
//!
//! Such a statement may run the table's *code*, which is the user functions that its constraints, indexes, generated columns and
//! types call. That code must not get the service account's rights unless its owner is *trusted*: the owner could get those
//! rights anyway, or is listed in `trusted_owners`.
//!
//! A `Runner` is made from two answers of `super::owners`. `RunAs` says who runs the statements: the service account, the table's
//! owner, or no role at all. `Dependence` says whether the table's expressions depend only on the row, also on the session's
//! settings, or on code.
//!
//! The code may name a function without its schema, as the usual wrapper of `unaccent` does. The *writer* is the client whose
//! change is captured or undone. Its `search_path` would let it choose what runs with the owner's rights. So the code gets a path
//! of its own: `pg_catalog`, then the schemas in which only roles that have those rights already may create objects, and
//! `pg_temp` last.

use super::{
    BackendError, Entry, Postgres,
    owners::{Access, RunAs, qualified},
    pool::Session,
};
use crate::catalog::expressions::{COPIED_SETTINGS, Dependence};
use atone_proxy_config::TrustedOwners;
use atone_undo_log::record::Environment;
use tokio_postgres::types::Type;

/// The schemas for the code of the table `$1`, as a list for SET. `$2` are the trusted owners. The table's own schema comes
/// first, then `public`, then those of extensions.
///
/// `trusted` has the roles that have the owner's rights already, or are trusted. A schema is ruled out if any other role owns it
/// or may create in it. A function or operator of another role rules it out too, since it may stem from a time when that role
/// could create there.
///
/// The pattern leaves out the server's own schemas, and one named `$user`, which means something else in a path. `code` has the
/// schemas with user-defined functions or operators. The role `pg_database_owner`, which owns `public` by default, stands for the
/// database's owner. The path gets at most 32 schemas, and code finds nothing in the rest without naming them.
const SAFE_SCHEMAS: &str = "WITH t AS (SELECT relowner, relnamespace FROM pg_class WHERE oid = to_regclass($1)), \
    trusted AS MATERIALIZED (SELECT r.oid FROM pg_roles r, t WHERE r.rolsuper OR pg_has_role(r.oid, t.relowner, 'MEMBER') \
        OR pg_has_role(r.oid, current_user, 'MEMBER') OR r.rolname::text = ANY ($2)), \
    code (schema, author) AS MATERIALIZED (SELECT pronamespace, proowner FROM pg_proc WHERE oid >= 16384 \
        UNION SELECT oprnamespace, oprowner FROM pg_operator WHERE oid >= 16384), \
    authors (schema, author) AS (TABLE code UNION ALL SELECT oid, nspowner FROM pg_namespace \
        UNION ALL SELECT n.oid, a.grantee FROM pg_namespace n, aclexplode(n.nspacl) a WHERE a.privilege_type = 'CREATE') \
    SELECT quote_ident(n.nspname) FROM pg_namespace n, t WHERE n.nspname !~ '^(pg_|[$]user$)' \
        AND (n.oid = t.relnamespace OR n.nspname = 'public' OR n.oid IN (SELECT schema FROM code)) \
        AND n.oid NOT IN (SELECT schema FROM authors WHERE CASE author WHEN 'pg_database_owner'::regrole \
            THEN (SELECT datdba FROM pg_database WHERE datname = current_database()) ELSE author END NOT IN (TABLE trusted)) \
    ORDER BY n.oid <> t.relnamespace, n.nspname <> 'public', n.oid NOT IN (SELECT extnamespace FROM pg_extension), n.nspname LIMIT 32";

/// Takes back the settings of a [`Runner`]. `DateStyle` has two parts, and `'ISO'` sets only the output format. `RESET` first
/// restores the other, the order of day and month.
const RESTORE: &str = "SET search_path = pg_catalog; SET TimeZone = 'UTC'; RESET DateStyle; SET DateStyle = 'ISO'; RESET IntervalStyle";

/// The advice in the error message if a table's code fails for the proxy.
pub(super) const CODE_REMEDY: &str = "Give its functions their own path with ALTER FUNCTION … SET search_path, or let only the table's \
    owner create in the schemas that they need. Of the writer's settings they get only TimeZone, DateStyle and IntervalStyle";

/// How statements on one table run. The default is the service account with its usual settings.
#[derive(Debug, Clone, Default)]
pub(super) struct Runner {
    /// The role that runs the statements. `None` stands for the service account.
    pub owner: Option<String>,
    /// The statements that give the session the writer's settings, each with its semicolon.
    pub settings: String,
    /// The SET statement for the path of the table's code, if it has code. It is also a clause of CREATE FUNCTION.
    pub search_path: String,
    /// The table's name, if its expressions depend on more than the row. An error message then names its code as the likely
    /// cause.
    pub code_of: Option<String>,
}

impl Runner {
    pub(crate) fn of_owner(owner: &str) -> Self {
        Self { owner: Some(owner.to_owned()), ..Self::default() }
    }

    /// Adds the writer's settings, which the undo record stores in its `Environment`. Only `TimeZone`, `DateStyle` and
    /// `IntervalStyle` are copied, because they give no rights.
    pub(crate) fn within(mut self, environment: &Environment) -> Self {
        let set = |name: &str| {
            Some(format!("SET {name} = '{}'; ", environment.settings.get(name)?.replace('\'', "''")))
        };
        self.settings.extend(COPIED_SETTINGS.into_iter().filter_map(set));
        self
    }

    /// The SQL that applies these settings before a statement of the service account, and the SQL that takes them back after it.
    /// Both are empty if there are no settings.
    pub(crate) fn around(&self) -> (String, &'static str) {
        (format!("{}{}", self.settings, self.search_path), if self.has_settings() { RESTORE } else { "" })
    }

    pub(crate) fn has_settings(&self) -> bool {
        !self.settings.is_empty() || !self.search_path.is_empty()
    }
}

impl Postgres {
    /// A connection for reading one table, and the role to read it as. [`Session::end_reading`] must follow.
    pub(super) async fn reader(
        &self,
        entry: &Entry,
        table: (&str, &str),
    ) -> Result<(Session, Runner), BackendError> {
        let (mut session, _) = self.query_connection().await?;
        let runner = session.begin_reading(entry, table, &self.trusted_owners).await?;
        Ok((session, runner))
    }
}

impl Session {
    /// Finds the runner for reading a table. That opens a transaction and locks the table, so [`Self::end_reading`] must
    /// follow.
    pub(super) async fn begin_reading(
        &mut self,
        entry: &Entry,
        (schema, table): (&str, &str),
        trusted: &TrustedOwners,
    ) -> Result<Runner, BackendError> {
        // `entry` is the cached description of the table, and may be a second old. Even a trusted owner may have given the table
        // away since, so it is examined again.
        let name = qualified(schema, table);
        if !self.in_transaction() {
            self.begin("").await?;
        }
        let lock = format!("LOCK TABLE {name} IN ACCESS SHARE MODE");
        self.runner_after(&lock, &name, &entry.name, Access::Read, trusted).await
    }

    /// Runs the statement `lock`, examines the table, and returns its runner. The lock keeps DDL from changing the answer.
    /// `table` is the name in SQL, and `shown` the name in errors.
    pub(crate) async fn runner_after(
        &mut self,
        lock: &str,
        table: &str,
        shown: &str,
        access: Access,
        trusted: &TrustedOwners,
    ) -> Result<Runner, BackendError> {
        let (run_as, dependence) = self.run_as_after(lock, table, access, trusted).await?;
        self.runner_for(run_as, dependence, table, shown, trusted).await
    }

    /// Like [`Self::runner_after`], when the table has been examined.
    pub(crate) async fn runner_for(
        &mut self,
        run_as: RunAs,
        dependence: Dependence,
        table: &str,
        shown: &str,
        trusted: &TrustedOwners,
    ) -> Result<Runner, BackendError> {
        // Only a table with code gets a path, and only if its owner is trusted or runs the statements. The service account must
        // not look into the schemas of an owner that it does not trust.
        let gets_path = dependence == Dependence::Code && matches!(run_as, RunAs::Trusted | RunAs::Owner(_));

        // `role` fails if no role may run the statements.
        let mut runner = Runner { owner: run_as.role(shown)?, ..Runner::default() };
        if gets_path {
            let rows = self
                .recurring_query(SAFE_SCHEMAS, &[(&table, Type::TEXT), (&trusted.roles, Type::TEXT_ARRAY)])
                .await?;
            let schemas: String =
                self.finish(rows.iter().map(|row| Ok(row.try_get::<_, String>(0)? + ", ")).collect())?;
            runner.search_path = format!("SET search_path = pg_catalog, {schemas}pg_temp");
        }
        runner.code_of = (dependence > Dependence::Row).then(|| shown.to_owned());
        Ok(runner)
    }
}
