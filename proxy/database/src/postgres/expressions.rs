//! Has the server evaluate a table's own expressions for old rows, with the role and the settings that their undo would have.
//!
//! A CHECK, index or generated column may depend on the time, a setting or a function. It may then reject the before image when
//! the undo writes it back. Phase one runs this check, so that such a write fails before its local commit.
//!
//! A `Runner` is that role with those settings. The settings come from the `Environment` that the undo record stores, such as the
//! writer's time zone.
//!
//! An `Entry` is the catalog's description of a table. If the table can be captured, the entry has its `table` and its `layout`,
//! which is the binary format of its rows. `Session::finish` marks the connection as idle, and converts the driver's error.

use super::{
    BackendError, Entry, Postgres,
    as_owner::Query,
    owners::qualified,
    partition_tree::TREE,
    pool::Session,
    runner::{CODE_REMEDY, Runner},
    tx::{bound, image_values, images, rows_per_query, values},
};
use atone_protocol::dyn_future;
use atone_proxy_config::TrustedOwners;
use atone_sql::table::{Row, Table};
use atone_undo_log::{
    images::postgres::{Layout, Matching},
    record::Environment,
};
use tokio_postgres::types::Type;

/// Returns a row for each CHECK, index expression and stored generated column of the table `$1` and its partitions. It follows
/// `TREE`, the WITH query that lists those.
///
/// * `name` is the description for the error message.
/// * `fails` is a condition that is true, or raises an error, if the undo would not restore a row. `num_nulls(…) < 0` is never
///   true, and only makes the server evaluate an expression. A generated column has a second condition, which compares its
///   recomputed value with the stored one.
/// * The third column says whether the condition must run on the stored row, and not on the image. An image has neither generated
///   columns, system columns (`attnum < 0`) nor a partition. The branch has not committed yet, so the stored row that the service
///   account sees is still the old one.
///
/// A partition's inherited checks and indexes (`coninhcount`, `pg_inherits`) are left out, because those of `$1` cover its rows.
/// So are an index that writes do not update yet (`indisready`) and a CHECK that is NOT ENFORCED. `to_jsonb` reads `conenforced`
/// without an error on the releases before 18, which lack that column. `record_send` compares two values by their bytes, so that
/// NULL equals NULL.
const CONDITIONS: &str = "SELECT e.name, CASE WHEN tree.oid = $1 THEN e.fails \
        ELSE format('CASE WHEN tableoid = %s THEN %s END', tree.oid, e.fails) END, tree.oid <> $1 OR e.needs_row \
    FROM tree CROSS JOIN LATERAL ( \
        SELECT 'constraint ' || conname, format('(%s) IS FALSE', pg_get_expr(conbin, conrelid)), EXISTS (SELECT FROM pg_attribute \
            WHERE attrelid = conrelid AND attnum = ANY (conkey) AND (attgenerated <> '' OR attnum < 0)) \
        FROM pg_constraint k WHERE conrelid = tree.oid AND contype = 'c' AND (tree.oid = $1 OR coninhcount = 0) \
            AND to_jsonb(k) ->> 'conenforced' IS DISTINCT FROM 'false' \
        UNION ALL SELECT 'index ' || indexrelid::regclass, format('CASE WHEN %s THEN num_nulls(%s) < 0 END', \
            coalesce(pg_get_expr(indpred, indrelid), 'true'), coalesce(pg_get_expr(indexprs, indrelid), '0')), false \
        FROM pg_index WHERE indrelid = tree.oid AND indisready AND (indexprs IS NOT NULL OR indpred IS NOT NULL) \
            AND (tree.oid = $1 OR NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = indexrelid)) \
        UNION ALL SELECT 'generated column ' || attname, format(g.form, pg_get_expr(adbin, adrelid), \
            format_type(atttypid, atttypmod), attname), g.needs_row \
        FROM pg_attribute JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum, (VALUES ('num_nulls((%s)::%s) < 0', false), \
            ('record_send(ROW((%s)::%s)) <> record_send(ROW(%I))', true)) g (form, needs_row) \
        WHERE attrelid = $1 AND tree.oid = $1 AND attgenerated = 's') e (name, fails, needs_row)";

/// A row of [`CONDITIONS`].
struct Condition {
    name: String,
    fails: String,
    subject: Subject,
}

/// What a condition runs on.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    Image,
    StoredRow,
}

impl Condition {
    fn read(row: &tokio_postgres::Row) -> Result<Self, tokio_postgres::Error> {
        Ok(Self {
            name: row.try_get(0)?,
            fails: row.try_get(1)?,
            subject: if row.try_get(2)? { Subject::StoredRow } else { Subject::Image },
        })
    }
}

/// A CASE that gives the index of the first failing condition on this subject, or NULL. `WHEN false` keeps it valid if there is
/// no such condition.
fn first_failing(conditions: &[Condition], subject: Subject) -> String {
    let mut cases = String::new();
    for (at, condition) in conditions.iter().enumerate() {
        if condition.subject == subject {
            cases += &format!(" WHEN {} THEN {at}", condition.fails);
        }
    }
    format!("CASE WHEN false THEN 0{cases} END")
}

/// The advice in the error for a row that an expression rejects.
const ROW_REMEDY: &str =
    "Correct or delete the row outside a global transaction, or write it in the time zone of its author";

impl Postgres {
    /// Checks that the undo could restore these before images in this environment. Returns the reason if it could not, and
    /// otherwise `None`.
    #[dyn_future]
    pub async fn unrestorable(
        &self,
        entry: &Entry,
        rows: &[&Row],
        environment: &Environment,
    ) -> Result<Option<String>, BackendError> {
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else { return Ok(None) };

        // `reader` gives a connection of the service account, and may open a transaction that `end_reading` rolls back.
        let (mut session, runner) = self.reader(entry, (&table.schema, &table.name)).await?;
        let runner = runner.within(environment);
        let why = match session.failing_expression(&runner, entry, table, layout, rows).await {
            Ok(name) => name.map(|name| format!("its {name} no longer holds for an old row, so the undo could not restore it. {ROW_REMEDY}")),
            // The server has raised an error that would recur in the undo. `CODE_REMEDY` is the advice for a failing function.
            Err(error) if error.is_permanent() => {
                let cause = error.refusal().unwrap_or_else(|| error.to_string());
                let remedy = if error.is_check_violation() { ROW_REMEDY } else { CODE_REMEDY };
                Some(format!("its expressions would fail in the undo: {cause}. {remedy}"))
            }
            Err(error) => return Err(error),
        };
        session.end_reading().await?;
        Ok(why)
    }
}

impl Session {
    /// Names the first expression that would reject or change one of these rows.
    async fn failing_expression(
        &mut self,
        runner: &Runner,
        entry: &Entry,
        table: &Table,
        layout: &Layout,
        rows: &[&Row],
    ) -> Result<Option<String>, BackendError> {
        // Even the undo of an INSERT plans a query, and planning may run the code of the table's indexes. For a table with a key,
        // the read of the before images has shown that to work.
        if table.is_keyless() {
            self.query_as(runner, Query { sql: &only_planned(table), params: &[], columns: &[] }).await?;
        }
        let found = self.recurring_query(&format!("{TREE}{CONDITIONS}"), &[(&layout.oid, Type::OID)]).await?;
        let conditions: Vec<Condition> = self.finish(found.iter().map(Condition::read).collect())?;

        // Run the conditions for each chunk of rows: one query on the images, and if necessary another on the stored rows with
        // their keys.
        for rows in rows.chunks(rows_per_query(table.columns.len())) {
            // `images` is a FROM item that builds the rows from parameters. The server checks the domains when it receives them.
            let params = image_values(layout, rows);
            let on_images = first_failing(&conditions, Subject::Image);
            let sql = format!("SELECT {on_images} FROM {}", images(table, layout, rows.len()));
            let mut queries = vec![(sql, params)];
            if conditions.iter().any(|condition| condition.subject == Subject::StoredRow) {
                // `Matching` is a condition that finds these rows in the table, and `values` are its parameters.
                let stored = Matching::rows(table, rows);
                let sql = stored.select(&first_failing(&conditions, Subject::StoredRow), table);
                queries.push((sql, values(entry, &stored)));
            }
            for (sql, params) in queries {
                let found = self
                    .query_as(runner, Query { sql: &sql, params: &bound(&params), columns: &["int4"] })
                    .await?;
                for row in found {
                    if let Some(at) = self.finish(row.try_get::<_, Option<i32>>(0))? {
                        return Ok(Some(conditions[at as usize].name.clone()));
                    }
                }
            }
        }
        Ok(None)
    }

    /// For `atone check`: marks a table as one that cannot be captured if the server cannot even plan a query of it. Only a table
    /// whose expressions may depend on the session is tried. The statements on a table of a `trusted` owner run as the service
    /// account, and the others as the owner.
    pub(super) async fn check_code(
        &mut self,
        entry: &mut Entry,
        trusted: &TrustedOwners,
    ) -> Result<(), BackendError> {
        let Ok(table) = &entry.table else { return Ok(()) };
        if !entry.depends_on_session() {
            return Ok(());
        }
        let runner = self.begin_reading(entry, (&table.schema, &table.name), trusted).await?;
        let sql = only_planned(table);
        match self.read_as(&runner, Query { sql: &sql, params: &[], columns: &[] }).await {
            Err(BackendError::OwnerCode(_, why)) => entry.table = Err(why),
            planned => drop(planned?),
        }
        self.end_reading().await
    }
}

/// A query without rows. To plan it, the server looks up the functions of the table's indexes.
fn only_planned(table: &Table) -> String {
    format!("SELECT FROM {} LIMIT 0", qualified(&table.schema, &table.name))
}
