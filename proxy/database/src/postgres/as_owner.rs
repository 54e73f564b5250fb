//! Runs statements with the privileges of a table's owner.
//!
//! SET ROLE is not enough, because the owner's code could run RESET ROLE. Inside a SECURITY DEFINER function it cannot.
//! After each call, everything that the code may have left in the session is removed: settings, cursors and advisory locks. If the
//! session's temporary objects are not as they were before the call, they are all dropped. So the code gains nothing by altering the function.
//!
//! The [function](super::owner_function) is temporary, and stays with its connection. A large undo must reuse it. The server keeps a lock on
//! each function that is dropped, which would fill its lock table. And it passes all earlier versions of a replaced function on
//! each look-up, which would make the undo's time quadratic.

use super::{
    BackendError,
    code_sql::{functions_in_x, is_code, is_privileged, parts_of_y, y_has_code},
    connect::SETUP,
    owner_function::{DROP_ALL, Function, ParameterType, call, may_be_outdated},
    pool::{Param, Session},
    raw_values::type_numbered,
    runner::{CODE_REMEDY, Runner},
};
use std::collections::{BTreeMap, BTreeSet};
use tokio_postgres::{Error, Row, types::Type};

/// The most parameters of a statement. They travel as one row value.
pub(super) const PARAMS_AS_OWNER: usize = 1_600;
/// Built-in types have smaller OIDs.
pub(super) const FIRST_USER_OID: u32 = 16_384;

/// Ends a call, whether it has succeeded or was rolled back.
const RELEASE: &str = "RELEASE SAVEPOINT as_owner; SELECT pg_advisory_unlock_all()";

/// These types and their parts: name, base type of a domain, element type of an array, array type, whether it can have code of
/// its own, and its parts. Any domain of an ordinary role can, because no lock keeps that role from adding a constraint.
const TYPES: &str = concat!(
    "WITH RECURSIVE types(oid) AS (SELECT unnest($1) UNION SELECT unnest(ARRAY( \
        SELECT part.oid FROM pg_type y CROSS JOIN LATERAL (",
    parts_of_y!(),
    ") part(oid) WHERE y.oid = t.oid AND y.oid >= 16384)) FROM types t) \
    SELECT y.oid, format_type(y.oid, -1), y.typbasetype, y.typelem, y.typarray, ",
    y_has_code!(),
    " OR y.typtype = 'd' AND NOT EXISTS (SELECT FROM pg_roles r WHERE r.oid = y.typowner AND ",
    is_privileged!(),
    "), ARRAY(",
    parts_of_y!(),
    ") FROM pg_type y WHERE y.oid = ANY (ARRAY(TABLE types))"
);

/// The number of the session's prepared statements, and of those made by SQL. Code can replace them, and no rollback restores them.
macro_rules! prepared_statements {
    () => {
        "(SELECT pg_catalog.concat_ws(' ', pg_catalog.count(*), pg_catalog.count(*) FILTER (WHERE from_sql)) \
            FROM pg_catalog.pg_prepared_statements)"
    };
}

/// The session's temporary objects. A function comes with the version of its row in `pg_proc`, which every change of it changes.
macro_rules! temporary_objects {
    () => {
        "ARRAY(SELECT pg_catalog.concat_ws(' ', classid, objid, \
                (SELECT pg_catalog.concat_ws(' ', p.xmin, p.cmin, p.ctid) FROM pg_catalog.pg_proc p WHERE p.oid = objid)) \
            FROM pg_catalog.pg_depend WHERE refclassid = 'pg_catalog.pg_namespace'::pg_catalog.regclass \
                AND refobjid = pg_catalog.pg_my_temp_schema())"
    };
}

const PREPARED_BEFORE: &str = concat!("SELECT ", prepared_statements!());
const TEMPORARY_BEFORE: &str = concat!("SELECT ", temporary_objects!());
/// Both of those after a call. It must not be a prepared statement, and must name nothing that a temporary object could hide.
const STATE_AFTER: &str = concat!("SELECT ", prepared_statements!(), ", ", temporary_objects!());

/// Returns a row if any trigger or constraint could wait for COMMIT.
const DEFERRABLE: &str = "SELECT FROM pg_catalog.pg_trigger WHERE tgdeferrable LIMIT 1";

/// Changes whenever the transaction writes to a table.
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

/// A row of [`TYPES`].
struct Described {
    name: String,
    base: u32,
    element: u32,
    array: u32,
    has_code: bool,
    parts: Vec<u32>,
}

struct Types(BTreeMap<u32, Described>);

impl Types {
    fn read(rows: &[Row]) -> Result<Self, Error> {
        let read = |row: &Row| {
            let (name, base, element, array) =
                (row.try_get(1)?, row.try_get(2)?, row.try_get(3)?, row.try_get(4)?);
            Ok((
                row.try_get(0)?,
                Described { name, base, element, array, has_code: row.try_get(5)?, parts: row.try_get(6)? },
            ))
        };
        rows.iter().map(read).collect::<Result<_, _>>().map(Self)
    }

    fn runs_code(&self, oid: u32) -> bool {
        let (mut open, mut seen) = (vec![oid], BTreeSet::new());
        while let Some(oid) = open.pop() {
            match self.0.get(&oid).filter(|_| seen.insert(oid)) {
                Some(found) if found.has_code => return true,
                Some(found) => open.extend(&found.parts),
                None => {}
            }
        }
        false
    }

    /// Strips the domains that can run code. That is impossible inside a composite or range type.
    fn without_code(&self, mut oid: u32) -> Option<u32> {
        let mut is_array = false;
        while self.runs_code(oid) {
            match self.0.get(&oid)? {
                Described { base: base @ 1.., .. } => oid = *base,
                Described { element: element @ 1.., .. } if !is_array => (oid, is_array) = (*element, true),
                Described { .. } => return None,
            }
        }
        if is_array {
            self.0.get(&oid).map(|element| element.array).filter(|array| *array != 0)
        } else {
            Some(oid)
        }
    }
}

/// The result of `temporary_objects!` in this column.
fn objects(row: &Row, column: usize) -> Result<BTreeSet<&str>, Error> {
    row.try_get::<_, Vec<&str>>(column).map(BTreeSet::from_iter)
}

/// The values with the types in which they travel.
fn sent_as<'a>(params: &[Param<'a>], types: &[ParameterType]) -> Vec<Param<'a>> {
    params.iter().zip(types).map(|((value, _), kind)| (*value, type_numbered(kind.sent_as))).collect()
}

impl Session {
    /// How to send a value of each type. `Err` names a type for which there is no way.
    pub(crate) async fn parameter_types(
        &mut self,
        oids: &[u32],
    ) -> Result<Vec<Result<ParameterType, String>>, BackendError> {
        let mut types = Types(BTreeMap::new());
        if oids.iter().any(|oid| *oid >= FIRST_USER_OID) {
            let rows = self.recurring_query(TYPES, &[(&oids, Type::OID_ARRAY)]).await?;
            types = self.finish(Types::read(&rows))?;
        }
        let name = |oid: u32| types.0.get(&oid).map(|found| found.name.clone());
        let of = |&oid: &u32| match types.without_code(oid) {
            Some(sent_as) => Ok(ParameterType { sent_as, cast: name(oid).filter(|_| sent_as != oid) }),
            None => Err(name(oid).unwrap_or_default()),
        };
        Ok(oids.iter().map(of).collect())
    }

    /// Runs a query as `owner`, or as the service account. With an owner, a transaction must be open. After an error it is
    /// as it was before the query.
    pub(crate) async fn query_as(
        &mut self,
        runner: &Runner,
        query: Query<'_>,
    ) -> Result<Vec<Row>, BackendError> {
        match &runner.owner {
            // Boxed, because the future of every session would otherwise have room for it.
            Some(owner) => Box::pin(self.call_as(owner, runner, &[], query)).await,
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

    /// After an error in a transaction, its rollback takes the settings back.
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

    /// Runs the `earlier` statements and then the query as `owner`, all in one call. Together they may have [`PARAMS_AS_OWNER`]
    /// parameters, where the text of an earlier statement counts as one.
    pub(super) async fn call_as(
        &mut self,
        owner: &str,
        runner: &Runner,
        earlier: &[Query<'_>],
        query: Query<'_>,
    ) -> Result<Vec<Row>, BackendError> {
        let all_params = earlier.iter().chain([&query]).flat_map(|statement| statement.params);
        let oids = Vec::from_iter(all_params.map(|(_, kind)| kind.oid()));
        let all_types: Result<Vec<_>, _> = self.parameter_types(&oids).await?.into_iter().collect();
        let mut types = all_types.map_err(|name| {
            let why = format!("the type {name} contains a domain that can run code");
            BackendError::OwnerCode(format!("of {owner}"), why)
        })?;

        // Arrange the values as the function expects them. Only the query's types remain in `types`.
        let mut params: Vec<Param<'_>> = vec![(&query.sql as _, Type::TEXT)];
        let mut earlier_types = Vec::new();
        for statement in earlier {
            let own_types = Vec::from_iter(types.drain(..statement.params.len()));
            params.push((&statement.sql as _, Type::TEXT));
            params.extend(sent_as(statement.params, &own_types));
            earlier_types.push(own_types);
        }
        params.extend(sent_as(query.params, &types));
        let function = || Function::new(owner, &runner.search_path, &earlier_types, &types, query.columns);

        let has_earlier_functions = !self.owner_functions().is_empty();
        let mut called = self.call_function(function(), runner, &params).await?;
        if has_earlier_functions && called.as_ref().is_err_and(may_be_outdated) {
            self.owner_functions().clear();
            self.run(DROP_ALL).await?;
            called = self.call_function(function(), runner, &params).await?;
        }
        self.finish(called)
    }

    /// Calls a function, which is created if necessary, and cleans the session. The inner error is that of the call.
    async fn call_function(
        &mut self,
        function: Function,
        runner: &Runner,
        params: &[Param<'_>],
    ) -> Result<Result<Vec<Row>, Error>, BackendError> {
        let client = self.ask();
        let known = tokio::try_join!(
            client.statement(PREPARED_BEFORE),
            client.statement(TEMPORARY_BEFORE),
            client.role.get_or_try_init(|| async {
                client.query_typed_one("SELECT current_user", &[]).await?.try_get(0)
            })
        );
        let (read_prepared, read_temporary, service) = self.finish(known)?;
        let kept = self.owner_functions().name(&function);
        let (name, definition) = match kept {
            Some(name) => (name, String::new()),
            None => self.owner_functions().define(&function, service),
        };
        let call = call(&name, params.len() - 1);
        // The writer's settings apply to the whole call, because the server checks a parameter's domain before it enters the function.
        let begin = format!("SAVEPOINT as_owner; {}{definition}", runner.settings);
        let reset = format!("RESET ALL; {SETUP}; CLOSE ALL; UNLISTEN *; {RELEASE}");

        // One round trip has the call and the reset. After an error, the server refuses the rest of it.
        let client = self.ask();
        let (prepared, begun, temporary, rows, mut was_reset, mut after) = tokio::join!(
            client.query_one(&read_prepared, &[]),
            client.batch_execute(&begin),
            client.query_one(&read_temporary, &[]),
            client.query_typed(&call, params),
            client.batch_execute(&reset),
            client.query_typed_one(STATE_AFTER, &[])
        );
        let called = begun.and(temporary).and_then(|temporary| Ok((temporary, rows?)));
        if called.is_err() && was_reset.is_err() {
            let roll_back = format!("ROLLBACK TO SAVEPOINT as_owner; {RELEASE}");
            (was_reset, after) =
                tokio::join!(client.batch_execute(&roll_back), client.query_typed_one(STATE_AFTER, &[]));
        }

        // Find out what the code has done to the session.
        let is_intact = async {
            let after = was_reset.and(after)?;
            if prepared?.try_get::<_, &str>(0)? != after.try_get::<_, &str>(0)? {
                return Ok(false);
            }
            // The rollback of a failed call has restored the temporary objects.
            if let Ok((temporary, _)) = &called {
                if objects(temporary, 0)? != objects(&after, 1)? {
                    client.owner_functions().clear();
                    client.batch_execute(DROP_ALL).await?;
                } else if !definition.is_empty() {
                    client.owner_functions().add(function, definition);
                }
            }
            Ok(true)
        };
        let is_intact = is_intact.await;
        if !matches!(is_intact, Ok(true)) {
            // The connection must not be used again.
            self.is_spoiled = true;
            let _ = client
                .batch_execute(
                    "ROLLBACK; SELECT pg_catalog.pg_terminate_backend(pg_catalog.pg_backend_pid())",
                )
                .await;
        }
        match self.finish(is_intact)? {
            true => Ok(called.map(|(_, rows)| rows)),
            false => Err(BackendError::OwnerCode(
                format!("of {}", runner.owner.as_deref().unwrap_or_default()),
                "its code changed the session's prepared statements".into(),
            )),
        }
    }

    /// Whether an owner's code could have queued a trigger for COMMIT.
    pub(crate) async fn has_deferrable_triggers(&mut self) -> Result<bool, BackendError> {
        Ok(!self.recurring_query(DEFERRABLE, &[]).await?.is_empty())
    }

    /// Fires the deferred triggers and constraints that the code of `owner` may have queued, which COMMIT would run as the
    /// service account. They could queue more only by writing, so that is refused.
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

    async fn written(&mut self) -> Result<Option<String>, BackendError> {
        let rows = self.recurring_query(WRITTEN, &[]).await?;
        self.finish(rows.first().map_or(Ok(None), |row| row.try_get(0)))
    }

    /// Ends a read that may have begun a transaction. The rollback also discards what the owner's code wrote.
    pub(crate) async fn end_reading(&mut self) -> Result<(), BackendError> {
        if self.in_transaction() { self.roll_back().await } else { Ok(()) }
    }
}
