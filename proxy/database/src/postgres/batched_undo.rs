//! The two parts of a batched undo on PostgreSQL between its guard row and its commit. `lock_rows` locks and reads the rows, and
//! `take_all` restores them and reads them again.
//!
//! Each takes one round trip. Statements that must run as a table's owner go into a [call of a function](super::as_owner). Calls
//! are costly, because the session must be cleaned and checked after each. So if the steps can be planned without the rows,
//! `lock_rows` makes no call, and only locks and examines the tables. The one call of `take_all` then reads and restores the
//! rows.
//!
//! The *steps* are the reverse statements. A table's *entry* is the catalog's cached description of it. Its *version* is a cheap
//! digest of its definition, which shows whether the entry is still right. A *simple* table has no partitions, user types or
//! stored expressions other than defaults. It may have triggers. A table's *neighbors* are the tables across its foreign keys.
//!
//! A table's statements may run code that its owner has chosen. If that owner is *trusted*, they run as the service account, and
//! otherwise as the owner. The `assert_…` statements abort the transaction if the owner or the authors of that code are no longer
//! as the entry says. `Locked::Mismatch`, or a result without rows, makes the caller undo step by step instead.
//!
//! `KeyedRows` has the keys of the undo's rows in one table. `Needed` says whether the caller must see those rows before it can
//! plan the steps (`Rows`), or needs only the tables locked (`Tables`). `Taken` has the rows before and after the steps.

use super::{
    BackendError, Entry, Postgres,
    as_owner::{PARAMS_AS_OWNER, Query},
    batch::{BY_KEY, Request},
    neighbors::assert_no_authors,
    owner_function::{Texts, may_be_outdated},
    owners::{assert_owner, assert_trusted, qualified},
    pool::Param,
    raw_values::RawParameter,
    tx::{MARK_UNDONE, SUPPRESS_TRIGGERS, Tx, bound, number, parameters, signed, text, typed},
    version,
};
use crate::batched_rows::{Found, KeyedRows, Locked, Needed, Taken};
use atone_protocol::{BranchId, Xid};
use atone_undo_log::{images::postgres::images_after, reverse::Statement};
use std::sync::Arc;
use tokio_postgres::{Row, types::Type};

/// The types of the columns of [`Reads::sql`]: the table's number, the OID of the row's table or partition, and the row in binary
/// form.
const COLUMNS: &[&str] = &["int8", "oid", "bytea"];
/// Checks the constraints that would otherwise wait for the commit.
const CHECK_CONSTRAINTS: &str = "SET CONSTRAINTS ALL IMMEDIATE";

impl Postgres {
    /// Like `entry_named`, but only if an undo in batches may write that table. Its owner must be trusted, or the statements must
    /// be able to run as that owner.
    pub(crate) async fn entry_for_batches(
        &self,
        schema: &str,
        table: &str,
    ) -> Result<Option<Arc<Entry>>, BackendError> {
        Ok(self.entry_named(schema, table).await?.filter(|entry| {
            let postgres = entry.as_postgres();
            postgres.trusted || postgres.runs_as_owner.is_some()
        }))
    }

    /// The catalog's entry for the table that last had this name. The name may have passed to another table since, which
    /// `lock_rows` notices.
    pub async fn entry_named(&self, schema: &str, table: &str) -> Result<Option<Arc<Entry>>, BackendError> {
        let oid = match self.catalog.oid_of(schema, table) {
            // Only other proxies have written the table so far. `number` asks the server for its OID.
            None => {
                let (mut session, _) = self.query_connection().await?;
                session.number(schema, table).await?
            }
            known => known,
        };
        let Some(oid) = oid else { return Ok(None) };
        self.entry(oid).await
    }
}

/// One statement that locks and reads the wanted rows of all tables.
struct Reads<'k> {
    /// Each row of its result has the number of its table, and then its image.
    sql: String,
    keys: Vec<(RawParameter<'k>, Type)>,
}

impl<'k> Reads<'k> {
    /// Builds the statement. `extra_parts` are further parts of its WITH clause, such as `MARK_UNDONE`. They use the first
    /// `params_before` parameters, and the keys follow those. The tables are numbered from `first_number` on.
    fn new(
        wanted: &'k [KeyedRows<'_>],
        extra_parts: Option<&str>,
        params_before: usize,
        first_number: usize,
    ) -> Self {
        let mut parts = Vec::from_iter(extra_parts.map(str::to_owned));
        let mut reads = Vec::new();
        let mut keys = Vec::new();
        for (number, rows) in (first_number..).zip(wanted) {
            // If the undo changes no referenced value, the weaker lock lets others go on adding children to these rows.
            let lock = if rows.keeps_keys { "NO KEY UPDATE" } else { "UPDATE" };

            // This query reads the rows by their keys. The "after" in its name means that its parameters are numbered after those
            // that the statement has so far.
            let images = images_after(params_before + keys.len(), rows.table, rows.keys.len());
            parts.push(format!("r{number} AS ({images} FOR {lock})"));
            reads.push(format!("SELECT {number}::pg_catalog.int8, * FROM r{number}"));
            keys.extend(parameters(rows.entry, &rows.keys));
        }
        Self { sql: format!("WITH {} {}", parts.join(", "), reads.join(" UNION ALL ")), keys }
    }
}

/// The owner as whom the statements on a table run. `None` stands for the service account.
fn owner_of<'a>(rows: &KeyedRows<'a>) -> Option<&'a String> {
    rows.entry.as_postgres().runs_as_owner.as_ref()
}

/// Whether a step on this table may run a query on another, for a foreign key or a partition. A simple table with triggers does
/// not. The undo suppresses its triggers (`SUPPRESS_TRIGGERS`), and that also suppresses its foreign keys.
fn may_reach_neighbors(entry: &Entry) -> bool {
    let postgres = entry.as_postgres();
    postgres.has_neighbors && !(postgres.has_triggers && postgres.is_simple)
}

/// Whether the table still has the version of its entry. Each row of the `results` has a table's OID, and then its version.
fn is_current(entry: &Entry, results: &[Vec<Row>]) -> bool {
    let oid = entry.as_postgres().layout.as_ref().map(|layout| layout.oid);
    let row = results.iter().flatten().find(|row| row.try_get(0).ok() == oid);
    let current_version = row.and_then(|row| version::read(row, 1).ok().flatten());
    entry.confirmed.is_at(current_version)
}

impl Tx {
    /// Locks the tables, checks that they match their entries, and locks and reads the rows. All tables must run as the same
    /// role.
    pub(crate) async fn lock_rows(
        &mut self,
        wanted: &[KeyedRows<'_>],
        needed: Needed,
    ) -> Result<Locked, BackendError> {
        let owner = wanted.first().and_then(owner_of);
        if wanted.iter().any(|rows| owner_of(rows) != owner) {
            return Ok(Locked::Mismatch);
        }

        // Lock the tables, and read their versions: in one query for all simple tables, and in one query for each other table. An
        // entry's `layout` is its binary row format, which has the table's OID.
        let trusted = self.trusted_owners.clone();
        let names = Vec::from_iter(wanted.iter().map(|rows| qualified(&rows.table.schema, &rows.table.name)));
        let mut requests =
            vec![Request::command(format!("LOCK TABLE {} IN ROW EXCLUSIVE MODE", names.join(", ")))];
        let (simple, others): (Vec<_>, Vec<_>) =
            wanted.iter().zip(&names).partition(|(rows, _)| rows.entry.as_postgres().is_simple);
        let simple = Vec::from_iter(simple.into_iter().map(|(_, name)| name));
        if !simple.is_empty() {
            requests.push(Request::query(
                version::OF_SIMPLE,
                vec![(&simple, Type::TEXT_ARRAY), (&owner, Type::TEXT), (&trusted.roles, Type::TEXT_ARRAY)],
            ));
        }
        for layout in others.iter().flat_map(|(rows, _)| &rows.entry.as_postgres().layout) {
            requests.push(Request::query(version::QUERY, vec![(&layout.oid, Type::OID)]));
        }

        // The results of the requests up to here have the versions.
        let version_requests = requests.len();
        let are_current = |results: &[Vec<Row>]| {
            wanted.iter().all(|rows| is_current(rows.entry, &results[..version_requests]))
        };

        // Assert that no other role's code can run. For a simple table, the query of its version has done so.
        requests.extend(others.iter().map(|(rows, name)| match owner {
            Some(owner) => assert_owner(rows.entry, name, owner, &trusted),
            None => assert_trusted(name, &trusted),
        }));
        // The server's queries for foreign keys may run the neighbors' code, so that must have no untrusted author either. A
        // table without neighbors needs no check: a new foreign key changes its version, and the steps are then not taken.
        let with_neighbors = wanted.iter().zip(&names).filter(|(rows, _)| may_reach_neighbors(rows.entry));
        requests.extend(with_neighbors.map(|(_, name)| assert_no_authors(name, &trusted)));

        // Lock and read the rows.
        let reads = || Reads::new(wanted, None, 0, 0);

        // The owner's code may run only after the versions have been compared, so its read needs a round trip of its own. If only
        // the tables are needed, `take_as` reads the rows later. The service account's read travels with the checks.
        let mut read = if let Some(owner) = owner {
            if !are_current(&self.session.batch(&requests).await?) {
                return Ok(Locked::Mismatch);
            }
            if needed == Needed::Tables {
                return Ok(Locked::Tables);
            }
            let reads = reads();
            let read = Query { sql: &reads.sql, params: &bound(&reads.keys), columns: COLUMNS };
            let Some(rows) = self.call(owner, Vec::new(), &[read]).await? else {
                return Ok(Locked::Mismatch);
            };
            rows
        } else {
            let reads = reads();
            requests.push(Request::query(&reads.sql, bound(&reads.keys)));
            let mut results = self.session.batch(&requests).await?;
            if !are_current(&results) {
                return Ok(Locked::Mismatch);
            }
            results.pop().unwrap_or_default()
        };
        Ok(self.decode_all(&mut read, wanted, 0).await?.map_or(Locked::Mismatch, Locked::Rows))
    }

    /// Runs the steps, checks the deferred constraints, marks the record as undone, and reads the rows again. `Taken::before` is
    /// set only if the steps run as an owner.
    pub(crate) async fn take_all(
        &mut self,
        steps: &[Statement<'_>],
        (xid, branch): (Xid, BranchId),
        wanted: &[KeyedRows<'_>],
    ) -> Result<Taken, BackendError> {
        let xid = xid.to_string();
        let branch = signed(branch);

        // These are the parameters of `MARK_UNDONE`, the part of a WITH clause that updates the undo record.
        let mut params = vec![text(&xid), number(&branch)];
        let mut requests = Vec::new();
        // The transaction began with sequential scans turned off (`BY_KEY`). An earlier call as the owner has reset that setting.
        if self.last_owner.is_some() {
            requests.push(Request::command(BY_KEY));
        }
        if wanted.iter().any(|rows| rows.entry.has_suppressed_triggers()) {
            requests.push(Request::command(SUPPRESS_TRIGGERS));
        }
        if let Some(owner) = wanted.first().and_then(owner_of) {
            requests.push(Request::query(format!("WITH {MARK_UNDONE} SELECT"), params));
            return self.take_as(owner, requests, steps, wanted).await;
        }

        // The service account runs the steps. The server infers the types of their parameters. `typed` pairs a step's values with
        // types, and `bound` puts them into the driver's form.
        let values = Vec::from_iter(steps.iter().map(|step| typed(step, std::iter::repeat(Type::UNKNOWN))));
        requests
            .extend(steps.iter().zip(&values).map(|(step, values)| Request::query(&step.sql, bound(values))));
        requests.push(Request::command(CHECK_CONSTRAINTS));

        // The statement that reads the rows again also marks the record as undone.
        let reads = Reads::new(wanted, Some(MARK_UNDONE), params.len(), 0);
        params.extend(bound(&reads.keys));
        requests.push(Request::query(&reads.sql, params));
        let mut read = self.session.batch(&requests).await?.pop().unwrap_or_default();
        Ok(Taken { before: None, after: self.decode_all(&mut read, wanted, 0).await? })
    }

    /// Runs `first` as the service account. Then one call as the tables' owner locks and reads the rows, takes the steps, checks the
    /// deferred constraints, and reads the rows again.
    async fn take_as(
        &mut self,
        owner: &str,
        first: Vec<Request<'_>>,
        steps: &[Statement<'_>],
        wanted: &[KeyedRows<'_>],
    ) -> Result<Taken, BackendError> {
        let mut values = Vec::new();
        for step in steps {
            values.push(typed(step, self.session.inferred_types(&step.sql).await?));
        }
        let params: Vec<Vec<Param<'_>>> = values.iter().map(|values| bound(values)).collect();

        // Both reads return their rows in one result. With `n` tables, the first numbers them from 0, and the second from `n`.
        let read_before = Reads::new(wanted, None, 0, 0);
        let read_after = Reads::new(wanted, None, 0, wanted.len());
        let keys = bound(&read_before.keys);

        let mut statements = vec![Query { sql: &read_before.sql, params: &keys, columns: COLUMNS }];
        for (step, params) in steps.iter().zip(&params) {
            statements.push(Query { sql: &step.sql, params, columns: &[] });
        }
        statements.push(Query { sql: CHECK_CONSTRAINTS, params: &[], columns: &[] });
        statements.push(Query { sql: &read_after.sql, params: &keys, columns: COLUMNS });

        let Some(mut read) = self.call(owner, first, &statements).await? else {
            return Ok(Taken { before: None, after: None });
        };
        let before = self.decode_all(&mut read, wanted, 0).await?;
        let after = self.decode_all(&mut read, wanted, wanted.len()).await?;
        Ok(Taken { before, after })
    }

    /// Sends `first`, and then runs the statements as `owner`. `None` if one call cannot take so many values.
    async fn call<'a>(
        &mut self,
        owner: &str,
        first: Vec<Request<'a>>,
        statements: &'a [Query<'a>],
    ) -> Result<Option<Vec<Row>>, BackendError> {
        let values: usize = statements.iter().map(|statement| 1 + statement.params.len()).sum();
        if values > PARAMS_AS_OWNER {
            return Ok(None);
        }
        // Record this owner, so that the deferred triggers that its code may queue are fired as this owner before the commit.
        self.switch_to(owner).await?;

        // The function gets no `search_path` of its own (`""`). With `InBody` the statements become part of it, so that the
        // server keeps their plans. If the connection has too many such functions already, the call passes them as arguments.
        // `call_between` sends `first` before the call, and nothing (`None`) after it.
        let call = self.session.plan_call(owner, "", statements, Texts::InBody).await?;
        let called = Box::pin(self.session.call_between(first, &call, None)).await;

        // The error may come from something cached: a prepared statement whose parameter's type was dropped, or an owner's
        // function that was dropped or altered.
        if let Err(error) = &called {
            self.session.forget_statements();
            if may_be_outdated(error) {
                self.session.owner_functions().clear();
            }
        }
        called.map(Some)
    }

    /// Takes the rows of each table out of the result of [`Reads`], whose tables are numbered from `first_number` on. The result
    /// is `None` if a table no longer matches its entry.
    async fn decode_all(
        &mut self,
        read: &mut Vec<Row>,
        wanted: &[KeyedRows<'_>],
        first_number: usize,
    ) -> Result<Found, BackendError> {
        let mut found = Vec::new();
        for (number, rows) in (first_number as i64..).zip(wanted) {
            let is_own = |row: &mut Row| row.try_get(0).is_ok_and(|table: i64| table == number);
            let own = Vec::from_iter(read.extract_if(.., is_own));
            found.push(self.decode(rows.entry, &own).await?);
        }
        Ok(found.into_iter().collect())
    }
}
