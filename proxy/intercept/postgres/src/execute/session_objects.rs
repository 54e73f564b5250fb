//! Runs the statements of a global transaction that make or remove an object which ends with the session: a temporary table or
//! function, or a cursor WITH HOLD. No other session sees these, so they need no undo.

use crate::{
    link::{Expected, Link, Stop},
    round_trip::{Place, check_counters, rely_on_counts, side_query},
    statement::{Execution, Param, Statement},
    transaction::Transaction,
};
use atone_proxy_branch::ClientError;
use atone_sql::{
    Unsupported,
    postgres::{SessionObject, analyzed_tables},
};

/// Returns a row unless this name means a relation that is not temporary.
const IS_NOT_PERMANENT: &str = "SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_class \
    WHERE oid = pg_catalog.to_regclass($1) AND relpersistence <> 't')";

/// Runs such a statement. If it may reach beyond the session, the client gets `refusal` instead.
pub(crate) async fn run_on_session_object(
    link: &mut Link,
    txn: &mut Transaction,
    object: SessionObject,
    refusal: &Unsupported,
    execution: &Execution,
) -> Result<(), Stop> {
    let statement = &execution.statement;
    let stays_in_session = match object {
        SessionObject::Function => true,
        // A view in its query may call a function that writes.
        SessionObject::Table | SessionObject::HeldCursor => {
            !link.effects_of(statement).reached.leads_to_write
        }
        // The statement drops, empties, indexes or analyzes tables, all of which must be temporary.
        SessionObject::NamedTables => names_only_temporary_tables(link, txn, statement).await?,
    };
    link.proceed()?;
    if !stays_in_session {
        return Err(ClientError::unsupported(refusal).into());
    }
    if object == SessionObject::HeldCursor {
        // Record the cursor, as one that locks no rows.
        link.portals.declared(statement, false);
        link.pipeline.pass(execution.frame(), Expected::Execute);
        return Ok(());
    }

    if statement.starts_with(&["ANALYZE", "ANALYSE"]) {
        // Outside a block it would commit between its tables.
        link.ensure_block();
    }

    // Read the server's row counters before and after the statement. Its own changes to the system catalogs are then expected,
    // while those of any other statement are still refused. `false` says that the statement is no procedure.
    rely_on_counts(link, txn, false);
    check_counters(link, txn).await?;
    link.proceed()?;
    if object != SessionObject::Function {
        // A temporary table may hide another one of its name.
        txn.targets.forget(statement);
    }
    link.pipeline.pass(execution.frame(), Expected::Execute);
    txn.writes.counters.expect_catalog_changes();
    Ok(check_counters(link, txn).await?)
}

/// Whether the statement names tables, and none of them is a permanent one in this session.
async fn names_only_temporary_tables(
    link: &mut Link,
    txn: &mut Transaction,
    statement: &Statement,
) -> Result<bool, Stop> {
    let names = match &statement.plan.definition.on_tables {
        Some(ddl) => ddl.relations.iter().map(String::as_str).collect(),
        None => analyzed_tables(statement.body()).unwrap_or_default(),
    };

    // Ask in the client's own session, since only that sees its temporary tables. A failed query returns no row, and so counts
    // as a permanent table.
    for name in &names {
        let place = Place::after_statement(link);
        if side_query(link, txn, place, IS_NOT_PERMANENT, &[Param::of_type_text(name)], 1).await?.is_empty() {
            return Ok(false);
        }
    }
    Ok(!names.is_empty())
}
