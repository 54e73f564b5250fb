//! Runs statements with the privileges of a table's owner.
//!
//! A table's owner chooses the code that a statement on the table runs, in CHECKs, indexes and generated columns. That code must
//! not get the rights of the service account. A `Runner` says as whom, and with which settings, a statement runs.
//!
//! SET ROLE is not enough, because the owner's code could run RESET ROLE. So the proxy creates a temporary SECURITY DEFINER
//! function that belongs to the owner, and has it run the statements. A *call* is a call of that function. Inside it, the owner's
//! code cannot change its role. But that code can still leave something in the session for the service account's later
//! statements. So the round trip of each call also has:
//!
//! 1. A reset of the settings, cursors, channels and advisory locks.
//! 2. A check that aborts the transaction if the code has replaced a prepared statement. `CHECK_SESSION` does that by a division
//!    by zero.
//! 3. A query for the session's temporary objects. If they are not as they were before the call, they are all dropped. So the
//!    code gains nothing by altering the function.
//!
//! The [function](super::owner_function) is temporary, and stays with its connection. A large undo must reuse it, for two
//! reasons. Until the transaction ends, the server keeps a lock on each function that is dropped, so a new function for each call
//! would fill its lock table. And each look-up of a replaced function steps over all its earlier versions, which would make the
//! undo's time quadratic.
//!
//! `Texts` says where a function gets its statements. With `InBody` they are part of it, so the server keeps their plans. With
//! `InArguments` each call passes them, so one function serves many statements.
//!
//! `Session::ask` marks the connection as busy, and `finish` as idle again. A *spoiled* connection is never used again.

use super::{
    BackendError,
    batch::{self, Request},
    connect::{DURABLE_COMMITS, SETTINGS},
    owner_function::{
        CHECK_SESSION, DROP_ALL, Function, FunctionStatement, NewFunction, Texts, call, may_be_outdated,
    },
    pool::{OwnerCalls, Param, Session},
    raw_values::type_numbered,
    runner::{CODE_REMEDY, Runner},
};
use std::{collections::BTreeSet, sync::LazyLock};
use tokio_postgres::{Error, Row, error::SqlState, types::Type};

/// The most parameters of a call. They travel as one row value.
pub(super) const PARAMS_AS_OWNER: usize = 1_600;

/// The session's temporary objects. A function comes with the version of its row in `pg_proc`, which every change of it changes.
/// All names in the query have their schema, so that no temporary object can take their place.
macro_rules! temporary_objects {
    () => {
        "ARRAY(SELECT pg_catalog.concat_ws(' ', classid, objid, \
                (SELECT pg_catalog.concat_ws(' ', p.xmin, p.cmin, p.ctid) FROM pg_catalog.pg_proc p WHERE p.oid = objid)) \
            FROM pg_catalog.pg_depend WHERE refclassid = 'pg_catalog.pg_namespace'::pg_catalog.regclass \
                AND refobjid = pg_catalog.pg_my_temp_schema()) AS temporary_objects"
    };
}

/// Lists the temporary objects before a call.
const STATE_BEFORE: &str = concat!("SELECT ", temporary_objects!());

/// Follows a call, and cleans the session. `SETTINGS` are the usual ones of a service connection. It is no prepared statement,
/// since the code may have replaced those.
static RESET: LazyLock<String> =
    LazyLock::new(|| format!("RESET ALL; {SETTINGS}; CLOSE ALL; UNLISTEN *; {CHECK_SESSION}"));

/// Follows [`RESET`], and lists the temporary objects after the call. It also says whether any trigger or constraint could wait
/// for COMMIT. `DURABLE_COMMITS` completes the reset, by turning `synchronous_commit` on again if it is off.
static STATE_AFTER: LazyLock<String> = LazyLock::new(|| {
    format!(
        "{STATE_BEFORE}, EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgdeferrable) AS has_deferrable, {DURABLE_COMMITS}"
    )
});

/// Changes whenever the transaction writes to a table. It lists the row counts of each relation that the transaction has locked
/// for writing. It leaves out sequences, and the system catalogs, which have the OIDs below 16384.
const WRITTEN: &str = "SELECT string_agg(concat_ws(' ', relation, pg_relation_filenode(relation), \
    pg_stat_get_xact_tuples_inserted(relation), pg_stat_get_xact_tuples_updated(relation), \
    pg_stat_get_xact_tuples_deleted(relation)), ',' ORDER BY relation) FROM pg_locks \
    WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock' AND relation >= 16384 \
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_class WHERE oid = relation AND relkind = 'S')";

/// A statement on a table.
pub(super) struct Query<'a> {
    pub sql: &'a str,
    pub params: &'a [Param<'a>],
    /// The types of its result columns. Empty if its rows are not needed.
    pub columns: &'a [&'a str],
}

/// A function, and the values for one call of it.
pub(super) struct Call<'a> {
    pub function: Function,
    pub values: Vec<Param<'a>>,
}

/// Whether the connection already has the function of a call, or must create it.
pub(super) enum Definition {
    /// It has it already, under this name.
    Kept(String),
    New(NewFunction),
}

impl Definition {
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Kept(name) | Self::New(NewFunction { name, .. }) => name,
        }
    }
}

impl<'a> Call<'a> {
    /// The request that makes the call. It stays prepared if the function exists already and has its statements in its body.
    pub(super) fn request(&self, definition: &Definition) -> Request<'a> {
        let sql = call(definition.name(), self.values.len());
        match (self.function.texts(), definition) {
            (Texts::InBody, Definition::Kept(_)) => Request::query(sql, self.values.clone()),
            // A new function cannot be prepared before it exists.
            (Texts::InBody, Definition::New(_)) | (Texts::InArguments, _) => {
                Request::once(sql, self.values.clone())
            }
        }
    }
}

fn temporary_objects(rows: &[Row]) -> Result<BTreeSet<String>, Error> {
    let mut objects = BTreeSet::new();
    for row in rows {
        objects.extend(row.try_get::<_, Vec<String>>("temporary_objects")?);
    }
    Ok(objects)
}

impl Session {
    /// Runs a query as the runner's owner, or as the service account if the runner has none. With an owner, a transaction must be
    /// open, and after an error that transaction is as it was before the query.
    pub(crate) async fn query_as(
        &mut self,
        runner: &Runner,
        query: Query<'_>,
    ) -> Result<Vec<Row>, BackendError> {
        match &runner.owner {
            // Boxed, because the future of every session would otherwise have room for it.
            Some(owner) => Box::pin(self.call_as(owner, runner, &[query])).await,
            None if !runner.has_settings() => self.query(query.sql, query.params).await,
            None => Box::pin(self.query_with_settings(runner, query)).await,
        }
    }

    /// Like [`Self::query_as`], for a read on behalf of a write. If the table's code fails, that write is refused.
    pub(crate) async fn read_as(
        &mut self,
        runner: &Runner,
        query: Query<'_>,
    ) -> Result<Vec<Row>, BackendError> {
        // `code_of` names the table if the query may run its code. An error that is not transient would recur in the undo.
        self.query_as(runner, query).await.map_err(|error| match &runner.code_of {
            Some(table) if error.is_permanent() => {
                let cause = error.refusal().unwrap_or_else(|| error.to_string());
                BackendError::OwnerCode(
                    table.clone(),
                    format!("its code would fail in the undo: {cause}. {CODE_REMEDY}"),
                )
            }
            Some(_) | None => error,
        })
    }

    /// Runs a query as the service account, under the runner's settings, and then restores the usual ones. After an error in a
    /// transaction, its rollback takes the settings back.
    async fn query_with_settings(
        &mut self,
        runner: &Runner,
        query: Query<'_>,
    ) -> Result<Vec<Row>, BackendError> {
        let (set, restore) = runner.around();
        let client = self.ask();
        let (was_set, rows, was_restored) = tokio::join!(
            client.batch_execute(&set),
            client.query_typed(query.sql, query.params),
            client.batch_execute(restore)
        );
        self.finish(was_set.and(rows).and_then(|rows| was_restored.map(|()| rows)))
    }

    /// The call that runs these statements as `owner`. Those that return rows must have the same columns. Together they may have
    /// [`PARAMS_AS_OWNER`] parameters, where the SQL text of each statement counts as one. `search_path` is the function's SET
    /// clause for that setting, or empty.
    ///
    /// The function gets the SQL texts as arguments if `wanted` says so, or if the connection has no room for another function
    /// with texts in its body.
    pub(super) async fn plan_call<'a>(
        &mut self,
        owner: &str,
        search_path: &str,
        statements: &'a [Query<'a>],
        wanted: Texts,
    ) -> Result<Call<'a>, BackendError> {
        // Find the type in which each value travels. It must run no code, because the server receives it as the service account.
        // That type, `sent_as`, has the same binary form as the value's own.
        let params = statements.iter().flat_map(|statement| statement.params);
        let oids = Vec::from_iter(params.map(|(_, kind)| kind.oid()));
        let types: Result<Vec<_>, _> = self.parameter_types(&oids).await?.into_iter().collect();
        let mut types = types.map_err(|name| {
            let why = format!("the type {name} contains a domain that can run code");
            BackendError::OwnerCode(format!("of {owner}"), why)
        })?;

        // Describe the function. A statement without `sql` gets its text from an argument of each call.
        let described = statements.iter().map(|statement| FunctionStatement {
            sql: (wanted == Texts::InBody).then(|| statement.sql.to_owned()),
            types: types.drain(..statement.params.len()).collect(),
            returns_rows: !statement.columns.is_empty(),
        });
        let columns =
            statements.iter().map(|statement| statement.columns).find(|columns| !columns.is_empty());
        let mut function = Function {
            owner: owner.to_owned(),
            search_path: search_path.to_owned(),
            statements: described.collect(),
            columns: columns.unwrap_or_default().iter().map(|kind| (*kind).to_owned()).collect(),
        };
        if !self.owner_functions().admits(&function) {
            function.statements.iter_mut().for_each(|statement| statement.sql = None);
        }

        // Arrange the values as the function expects them.
        let mut values: Vec<Param<'a>> = Vec::with_capacity(statements.len() + oids.len());
        for (statement, described) in statements.iter().zip(&function.statements) {
            if described.sql.is_none() {
                values.push((&statement.sql, Type::TEXT));
            }
            let typed = statement.params.iter().zip(&described.types);
            values.extend(typed.map(|((value, _), kind)| (*value, type_numbered(kind.sent_as))));
        }
        Ok(Call { function, values })
    }

    /// The connection's function, or the statements that would create it.
    pub(super) async fn definition_of(&mut self, function: &Function) -> Result<Definition, BackendError> {
        if let Some(name) = self.owner_functions().name(function) {
            return Ok(Definition::Kept(name));
        }
        let client = self.ask();
        let read_role = || async { client.query_typed_one("SELECT current_user", &[]).await?.try_get(0) };
        let service = self.finish(client.role.get_or_try_init(read_role).await)?;
        Ok(Definition::New(self.owner_functions().define(function, service)))
    }

    /// Runs the statements as `owner` in one call, and returns their rows. After an error the transaction is as it was before.
    pub(super) async fn call_as(
        &mut self,
        owner: &str,
        runner: &Runner,
        statements: &[Query<'_>],
    ) -> Result<Vec<Row>, BackendError> {
        let call = self.plan_call(owner, &runner.search_path, statements, Texts::InArguments).await?;
        let has_earlier_functions = !self.owner_functions().is_empty();
        match self.call_in_savepoint(&call, runner).await {
            // A kept function may have been dropped or altered from outside. Create it again, and retry once.
            Err(error) if has_earlier_functions && !self.is_spoiled && may_be_outdated(&error) => {
                self.drop_owner_functions().await?;
                self.call_in_savepoint(&call, runner).await
            }
            called => called,
        }
    }

    /// Makes a call in a savepoint, so that an error leaves the transaction usable. If the recovery fails, it ends the
    /// connection.
    async fn call_in_savepoint(
        &mut self,
        call: &Call<'_>,
        runner: &Runner,
    ) -> Result<Vec<Row>, BackendError> {
        // `runner.settings` sets those of the client session that wrote the rows, such as its time zone. They are set around the
        // call and not in the function, because the server checks a parameter's domain before it enters the function.
        let begin = Request::command(format!("SAVEPOINT as_owner; {}", runner.settings));
        let release = Request::command("RELEASE SAVEPOINT as_owner");
        let error = match self.call_between(vec![begin], call, Some(release)).await {
            Ok(rows) => return Ok(rows),
            Err(error) => error,
        };

        // The rollback takes back all that the code has done to the session, except for advisory locks and prepared statements.
        // `CHECK_SESSION` covers these two.
        let client = self.ask();
        let roll_back =
            format!("ROLLBACK TO SAVEPOINT as_owner; RELEASE SAVEPOINT as_owner; {CHECK_SESSION}");
        let recovered = client.batch_execute(&roll_back).await;
        let Err(failure) = recovered else { return self.finish(Ok(())).and(Err(error)) };

        // The connection must not be used again.
        self.is_spoiled = true;
        // This ends the connection, so it always fails.
        let _ = client
            .batch_execute("ROLLBACK; SELECT pg_catalog.pg_terminate_backend(pg_catalog.pg_backend_pid())")
            .await;
        if failure.code() == Some(&SqlState::DIVISION_BY_ZERO) {
            return Err(OwnerCalls::changed_statements(&call.function.owner));
        }
        Err(error)
    }

    /// Makes a call in the open transaction, and cleans the session. One round trip has all of that, and the requests `first` and
    /// `last`. A function that the connection lacks is created. An error aborts the transaction.
    pub(super) async fn call_between<'a>(
        &mut self,
        first: Vec<Request<'a>>,
        call: &Call<'a>,
        last: Option<Request<'a>>,
    ) -> Result<Vec<Row>, BackendError> {
        let definition = self.definition_of(&call.function).await?;

        // The objects that the previous call has left, if known. They are taken out, so that a failed call leaves no outdated
        // list.
        let known_objects = self.owner_functions().temporary_objects.take();

        // Queue the requests, and note where their results will be.
        let mut requests = first;
        if let Definition::New(new) = &definition {
            requests.push(Request::command(new.definition.clone()));
        }
        let before_at = requests.len();
        if known_objects.is_none() {
            requests.push(Request::query(STATE_BEFORE, Vec::new()));
        }
        let call_at = requests.len();
        requests.extend([call.request(&definition), Request::command(&*RESET)]);
        let after_at = requests.len();
        requests.push(Request::query(&*STATE_AFTER, Vec::new()));
        requests.extend(last);

        // `owner_calls` records whose code has run in this transaction, and whether it may have left deferred triggers for
        // `fire_deferred_as`.
        let calls = self.owner_calls.get_or_insert_default();
        calls.last_owner.clone_from(&call.function.owner);
        let client = self.ask();
        let results = batch::run(&client, &requests).await;
        let mut results = self.finish(results)?;

        // Find out what the code has done to the session. If it has changed any temporary object, all of them are dropped.
        // Otherwise the function is kept, and the list of objects saves the next call its query `STATE_BEFORE`.
        let before = match known_objects {
            Some(objects) => objects,
            None => self.finish(temporary_objects(&results[before_at]))?,
        };
        let after = self.finish(temporary_objects(&results[after_at]))?;
        for row in &results[after_at] {
            let has_deferrable: bool = self.finish(row.try_get("has_deferrable"))?;
            self.owner_calls.get_or_insert_default().may_have_deferred |= has_deferrable;
        }
        if before != after {
            self.drop_owner_functions().await?;
        } else {
            let mut functions = self.owner_functions();
            if let Definition::New(new) = definition {
                functions.add(call.function.clone(), new);
            }
            functions.temporary_objects = Some(after);
        }
        Ok(results.swap_remove(call_at))
    }

    /// Drops all temporary objects of the session, including its functions. If that fails, the connection is spoiled.
    async fn drop_owner_functions(&mut self) -> Result<(), BackendError> {
        self.owner_functions().clear();
        let dropped = self.run(DROP_ALL).await;
        self.is_spoiled |= dropped.is_err();
        dropped
    }

    /// Fires, as `owner`, the deferred triggers and constraints that its code may have queued. COMMIT would otherwise run them as
    /// the service account. They could queue further ones only by writing, so this fails if they write.
    pub(crate) async fn fire_deferred_as(&mut self, owner: &str) -> Result<(), BackendError> {
        let before = self.written().await?;
        self.query_as(
            &Runner::of_owner(owner),
            Query { sql: "SET CONSTRAINTS ALL IMMEDIATE", params: &[], columns: &[] },
        )
        .await?;
        if self.written().await? != before {
            return Err(BackendError::OwnerCode(
                format!("of {owner}"),
                "a deferred trigger wrote rows during the undo".into(),
            ));
        }
        Ok(())
    }

    /// A summary of the transaction's writes so far, which changes with each further one.
    async fn written(&mut self) -> Result<Option<String>, BackendError> {
        let rows = self.recurring_query(WRITTEN, &[]).await?;
        self.finish(rows.first().map_or(Ok(None), |row| row.try_get(0)))
    }

    /// Ends a read that may have begun a transaction. The rollback also discards what the owner's code wrote.
    pub(crate) async fn end_reading(&mut self) -> Result<(), BackendError> {
        if self.in_transaction() { self.roll_back().await } else { Ok(()) }
    }
}
