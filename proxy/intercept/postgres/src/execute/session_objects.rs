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

/// Returns a row if the name `$1` means a temporary relation, or none at all.
const IS_NOT_PERMANENT: &str = "SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_class \
    WHERE oid = pg_catalog.to_regclass($1) AND relpersistence <> 't')";

/// Runs such a statement. `object` says what kind of object its text is about. If it may change anything beyond the session, the
/// client gets `refusal` instead, which says why a global transaction does not support the statement otherwise.
pub(crate) async fn run_on_session_object(
    link: &mut Link,
    txn: &mut Transaction,
    object: SessionObject,
    refusal: &Unsupported,
    execution: &Execution,
) -> Result<(), Stop> {
    let statement = &execution.statement;
    let stays_in_session = match object {
        // Creating or dropping a function in `pg_temp` does not run it.
        SessionObject::Function => true,
        // The text of its query writes nothing, but a view in it may call a function that does.
        SessionObject::Table | SessionObject::HeldCursor => {
            !link.effects_of(statement).reached.leads_to_write
        }
        // The statement drops, empties, indexes or analyzes tables, all of which must be temporary.
        SessionObject::NamedTables => names_only_temporary_tables(link, txn, statement).await?,
    };

    // Stop if a message has failed meanwhile.
    link.proceed()?;
    if !stays_in_session {
        return Err(ClientError::unsupported(refusal).into());
    }
    if object == SessionObject::HeldCursor {
        // Record the cursor, as one that locks no rows (`false`), and queue the client's Execute unchanged.
        link.portals.declared(statement, false);
        link.pipeline.pass(execution.frame(), Expected::Execute);
        return Ok(());
    }

    if statement.starts_with(&["ANALYZE", "ANALYSE"]) {
        // Outside a transaction block, ANALYZE would commit between its tables.
        link.ensure_block();
    }

    // Check the row counters, the server's counts of changed rows, before and after the statement. The first check still refuses
    // any earlier change to the system catalogs. The second accepts those of this statement (`expect_catalog_changes`). `false`
    // says that the statement is no procedure.
    rely_on_counts(link, txn, false);
    check_counters(link, txn).await?;
    link.proceed()?;
    if object != SessionObject::Function {
        // A temporary table may hide another table of its name, so the session forgets which table each name means.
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
    // The plan lists the tables of DDL. Those of an ANALYZE are read from its text.
    let names = match &statement.plan.definition.on_tables {
        Some(ddl) => ddl.relations.iter().map(String::as_str).collect(),
        None => analyzed_tables(statement.body()).unwrap_or_default(),
    };

    // Ask in the client's own session, since only that sees its temporary tables. `place` says whether a transaction block is
    // open, and the 1 limits the rows. A failed query returns no row, and so counts as a permanent table.
    for name in &names {
        let place = Place::after_statement(link);
        if side_query(link, txn, place, IS_NOT_PERMANENT, &[Param::of_type_text(name)], 1).await?.is_empty() {
            return Ok(false);
        }
    }
    Ok(!names.is_empty())
}
