//! Builds a table's entry from `pg_catalog`.

use super::{
    columns::{Described, type_in_full},
    foreign_keys, forms, keys, neighbors, owners,
    partition_tree::TREE,
    plain::{self, Types},
    pool::{Connection, Session},
    requirements::can_suppress_triggers,
};
use crate::{BackendError, DialectEntry, Entry, RowSecurity, catalog::entry::PostgresEntry};
use atone_sql::postgres::row_changes_in;
use atone_sql::{
    postgres::quote,
    table::{Column, ColumnKind, Table},
};
use atone_undo_log::images::postgres::{Field, Form, Layout, column_default};
use tokio_postgres::{
    Client, Error, Row, Statement,
    types::{ToSql, Type},
};

const TABLE: &str = "SELECT n.nspname, c.relname, c.relkind::text, c.relpersistence::text, c.relrowsecurity, \
    EXISTS (SELECT FROM tree t JOIN pg_class p ON p.oid = t.oid \
        WHERE p.relkind NOT IN ('r', 'p') OR p.relpersistence <> 'p'), \
    EXISTS (SELECT FROM tree t JOIN pg_rewrite r ON r.ev_class = t.oid \
        WHERE r.rulename <> '_RETURN' AND r.ev_enabled <> 'D'), \
    ARRAY(SELECT DISTINCT g.tgname::text FROM tree t JOIN pg_trigger g ON g.tgrelid = t.oid \
        WHERE NOT g.tgisinternal AND g.tgenabled IN ('A', 'R') ORDER BY 1), \
    rn.nspname, rc.relname, \
    ARRAY(SELECT DISTINCT g.tgname::text FROM tree t JOIN pg_trigger g ON g.tgrelid = t.oid \
        WHERE NOT g.tgisinternal AND g.tgenabled = 'O' ORDER BY 1), \
    has_parameter_privilege('session_replication_role', 'SET'), \
    c.relkind IN ('r', 'p') AND NOT EXISTS (SELECT FROM tree t JOIN pg_class p ON p.oid = t.oid \
            WHERE p.relkind <> 'p' AND p.relhassubclass OR p.relkind NOT IN ('r', 'p')) \
        AND NOT EXISTS (SELECT FROM tree t JOIN pg_rewrite r ON r.ev_class = t.oid) \
        AND NOT EXISTS (SELECT FROM tree t JOIN pg_attribute a ON a.attrelid = t.oid AND a.attnum > 0 \
            AND NOT a.attisdropped JOIN pg_type y ON y.oid = a.atttypid \
            WHERE y.typnamespace <> 'pg_catalog'::regnamespace AND y.typtype <> 'e') \
        AND NOT EXISTS (SELECT FROM pg_depend d \
            WHERE d.refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass, 'pg_opclass'::regclass) \
            AND (d.classid = 'pg_attrdef'::regclass AND d.objid IN (SELECT e.oid FROM tree t \
                    JOIN pg_attrdef e ON e.adrelid = t.oid) \
                OR d.classid = 'pg_constraint'::regclass AND d.objid IN (SELECT e.oid FROM tree t \
                    JOIN pg_constraint e ON e.conrelid = t.oid) \
                OR d.classid = 'pg_class'::regclass AND (d.objid IN (SELECT oid FROM tree) \
                    OR d.objid IN (SELECT e.indexrelid FROM tree t JOIN pg_index e ON e.indrelid = t.oid)))), \
    EXISTS (SELECT FROM tree t JOIN pg_constraint k ON k.conrelid = t.oid AND k.contype IN ('c', 'n') AND NOT k.convalidated) \
        OR EXISTS (SELECT FROM pg_attribute a JOIN pg_constraint k ON k.contypid = a.atttypid AND NOT k.convalidated \
            WHERE a.attrelid = c.oid AND a.atttypid >= 16384), \
    EXISTS (SELECT FROM tree t JOIN pg_class p ON p.oid = t.oid AND p.relkind = 'r' AND p.relreplident IN ('d', 'n') \
        JOIN pg_publication b ON b.pubdelete AND (b.puballtables \
            OR b.oid IN (SELECT prpubid FROM pg_publication_rel WHERE prrelid IN (p.oid, rc.oid)) \
            OR b.oid IN (SELECT pnpubid FROM pg_publication_namespace WHERE pnnspid = p.relnamespace)) \
        WHERE p.relreplident = 'n' OR NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = p.oid AND i.indisprimary)), \
    ARRAY(SELECT DISTINCT unnest(r.names) FROM tree t JOIN pg_constraint k ON k.conrelid = t.oid AND k.contype = 'c', \
        LATERAL (SELECT array_agg(a.attname::text) FROM pg_attribute a \
            WHERE a.attrelid = t.oid AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = '' \
            AND (k.conkey && ARRAY[a.attnum, 0::int2] OR EXISTS (SELECT FROM pg_attrdef f JOIN pg_depend d \
                ON d.classid = 'pg_attrdef'::regclass AND d.objid = f.oid AND d.refclassid = 'pg_class'::regclass \
                WHERE f.adrelid = t.oid AND f.adnum = ANY (k.conkey) AND d.refobjid = t.oid AND d.refobjsubid = a.attnum)) \
        ) r(names) WHERE cardinality(r.names) > 1), \
    EXISTS (SELECT FROM tree t JOIN pg_trigger g ON g.tgrelid = t.oid WHERE NOT g.tgisinternal AND g.tgenabled <> 'D'), \
    ARRAY(SELECT DISTINCT p.prosrc FROM tree t JOIN pg_trigger g ON g.tgrelid = t.oid \
        JOIN pg_proc p ON p.oid = g.tgfoid WHERE NOT g.tgisinternal AND g.tgenabled IN ('O', 'A')), \
    EXISTS (SELECT FROM tree t JOIN pg_constraint d ON d.conrelid = t.oid AND d.condeferrable \
    WHERE d.contype = 'x' OR d.contype = 'u' AND EXISTS (SELECT FROM pg_attribute a \
    WHERE a.attrelid = t.oid AND a.attnum = ANY (d.conkey) AND a.attgenerated <> '')), \
    EXISTS (SELECT FROM tree t WHERE row_security_active(t.oid)), \
    c.relforcerowsecurity AND NOT (SELECT rolsuper OR rolbypassrls FROM pg_roles WHERE oid = c.relowner), \
    EXISTS (SELECT FROM pg_policy w WHERE w.polrelid = c.oid AND CASE WHEN w.polcmd = 'r' THEN NOT w.polpermissive \
    WHEN w.polcmd IN ('w', 'd') AND w.polpermissive THEN NOT EXISTS (SELECT FROM pg_policy r WHERE r.polrelid = c.oid \
    AND r.polcmd IN ('r', '*') AND r.polpermissive AND (r.polroles = '{0}' OR r.polroles @> w.polroles) \
    AND pg_get_expr(r.polqual, c.oid) IN ('true', pg_get_expr(w.polqual, c.oid))) ELSE false END), \
    current_user::text, \
    ARRAY(SELECT l.oid || ' ' || a.attname FROM pg_attribute a JOIN pg_collation l ON l.oid = a.attcollation \
        WHERE a.attrelid = c.oid AND NOT l.collisdeterministic), \
    ARRAY(WITH RECURSIVE heirs (oid) AS (SELECT inhrelid FROM pg_inherits WHERE inhparent = c.oid AND c.relkind = 'r' \
            UNION SELECT i.inhrelid FROM heirs h JOIN pg_inherits i ON i.inhparent = h.oid) \
        SELECT (SELECT s.nspname || '.' || h.relname FROM pg_class h JOIN pg_namespace s ON s.oid = h.relnamespace \
            WHERE h.oid = heirs.oid) FROM heirs), \
    (SELECT CASE WHEN NOT EXISTS (SELECT FROM pg_policy WHERE polrelid = c.oid AND concat(polqual, polwithcheck) ~ ':varattno (0|-)') \
            AND bool_and(a.attgenerated = '') IS NOT FALSE THEN coalesce(array_agg(DISTINCT a.attname::text), '{}') END \
        FROM pg_policy p JOIN pg_depend d ON d.classid = p.tableoid AND d.objid = p.oid AND d.refclassid = c.tableoid AND d.refobjid = c.oid \
        JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum = d.refobjsubid WHERE p.polrelid = c.oid) \
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    JOIN pg_class rc ON rc.oid = coalesce(pg_partition_root(c.oid), c.oid) \
    JOIN pg_namespace rn ON rn.oid = rc.relnamespace WHERE c.oid = $1";

/// Types without binary send and receive functions cannot be captured. Nor can tsquery, which rejects its own
/// empty value, or arrays and domains of such types.
const COLUMNS: &str = "SELECT a.attname, a.atttypid, a.attgenerated <> '', a.attidentity = 'a', a.attnotnull, \
    n.nspname, t.typname, t.typsend::oid = 0 OR t.typreceive::oid = 0 \
        OR coalesce(e.typsend::oid = 0 OR e.typreceive::oid = 0, false) \
        OR 'tsquery'::regtype IN (t.oid, coalesce(e.oid, 0)),  \
    CASE WHEN a.attidentity <> '' THEN 'identity' WHEN a.attgenerated = '' THEN coalesce( \
        (SELECT pg_get_expr(d.adbin, 0) FROM pg_attrdef d WHERE d.adrelid = a.attrelid AND d.adnum = a.attnum), \
        pg_get_expr(t.typdefaultbin, 0)) END, a.attnum \
    FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid JOIN pg_namespace n ON n.oid = t.typnamespace \
    LEFT JOIN pg_type e ON e.oid = CASE t.typtype WHEN 'd' THEN t.typbasetype ELSE t.typelem END \
    WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum";

impl Session {
    /// The table with this OID. None if it does not exist or is temporary.
    pub(crate) async fn describe(&mut self, oid: u32) -> Result<Option<Entry>, BackendError> {
        let client = self.ask();
        let entry = describe(&client, oid).await;
        self.finish(entry)
    }

    /// The OID of the table with this name.
    pub(crate) async fn number(&mut self, schema: &str, table: &str) -> Result<Option<u32>, BackendError> {
        let query = "SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
            WHERE n.nspname = $1::text AND c.relname = $2::text";
        let rows = self.recurring_query(query, &[(&schema, Type::TEXT), (&table, Type::TEXT)]).await?;
        let oid = rows.first().map(|row| row.try_get(0)).transpose();
        self.finish(oid)
    }
}

impl Connection {
    /// [`owners::QUERY`] and [`neighbors::AUTHORS`], prepared.
    pub(super) async fn owner_queries(&self) -> Result<(&Statement, &Statement), Error> {
        let statements = self.catalog.get_or_try_init(|| prepare(self)).await?;
        Ok((&statements[8], &statements[9]))
    }
}

/// Prepares the catalog queries. All but the last two take the table's OID.
async fn prepare(client: &Client) -> Result<Vec<Statement>, Error> {
    let (table, keys) = (format!("{TREE}{TABLE}"), format!("{TREE}{}", keys::QUERY));
    let (children, parents) = (foreign_keys::children(), foreign_keys::parents());
    let properties = format!("{TREE}{}", plain::PROPERTIES);
    let typed = |sql| client.prepare_typed(sql, &[Type::OID]);
    let (a, b, c, d, e, f, g, h, i, j) = tokio::try_join!(
        client.prepare_typed(&table, &[Type::OID]),
        typed(COLUMNS),
        client.prepare_typed(&keys, &[Type::OID]),
        typed(&children),
        typed(&parents),
        typed(forms::QUERY),
        typed(plain::TYPES),
        typed(&properties),
        client.prepare_typed(owners::QUERY, &[Type::TEXT]),
        client.prepare(neighbors::AUTHORS),
    )?;
    Ok(vec![a, b, c, d, e, f, g, h, i, j])
}

async fn describe(client: &Connection, oid: u32) -> Result<Option<Entry>, Error> {
    let statements = client.catalog.get_or_try_init(|| prepare(client)).await?;
    let param: [&(dyn ToSql + Sync); 1] = [&oid];
    let (table, columns, keys, references, parents, types, properties) = tokio::try_join!(
        client.query(&statements[0], &param),
        client.query(&statements[1], &param),
        client.query(&statements[2], &param),
        client.query(&statements[3], &param),
        client.query(&statements[4], &param),
        client.query(&statements[6], &param),
        client.query(&statements[7], &param),
    )?;
    let types = Types::read(&types)?;
    let keys = keys::read(&keys)?;
    let Some(row) = table.first() else { return Ok(None) };
    let (schema, name, kind): (String, String, String) = (row.try_get(0)?, row.try_get(1)?, row.try_get(2)?);
    let persistence: String = row.try_get(3)?;
    if persistence == "t" {
        return Ok(None);
    }
    let locked_as = format!("{}.{}", row.try_get::<_, String>(8)?, row.try_get::<_, String>(9)?);
    let across = foreign_keys::read(&references, &parents)?;
    let ordinary: Vec<String> = row.try_get(10)?;
    let may_suppress_triggers = row.try_get(11)?
        || *client.can_suppress_triggers.get_or_try_init(|| can_suppress_triggers(client)).await?;
    let has_unverifiable_constraint: bool = row.try_get(18)?;
    let can_be_quiet = may_suppress_triggers && !has_unverifiable_constraint;
    let always_enabled: Vec<String> = row.try_get(7)?;
    let trigger_remedy = if !always_enabled.is_empty() {
        "It is enabled ALWAYS or REPLICA. Wait until the tool that has added it, such as pg_repack, has finished, or run \
         ALTER TABLE … ENABLE TRIGGER"
    } else if may_suppress_triggers {
        "Disabling it would also disable the check of a deferrable exclusion constraint, or of a deferrable unique constraint on a \
         generated column. Make that constraint NOT DEFERRABLE"
    } else {
        "To let the undo disable ordinary triggers, run: GRANT SET ON PARAMETER session_replication_role TO the service account"
    };
    let row_security = if row.try_get(4)? {
        Some(RowSecurity { binds_owner: row.try_get(20)?, may_write_unreadable_rows: row.try_get(21)? })
    } else {
        None
    };
    // A policy may call functions.
    let has_code_only_in_triggers = row.try_get(12)? && row_security.is_none();
    let has_triggers: bool = row.try_get(16)?;
    let trigger_bodies: Vec<&str> = row.try_get(17)?;
    let collations: Vec<&str> = row.try_get(23)?;
    let by_column = |text: &str| {
        text.split_once(' ').map(|(collation, column)| (column.to_owned(), collation.to_owned()))
    };
    let mut entry = Entry {
        name: locked_as.clone(),
        table: Err(String::new()),
        non_transactional: persistence == "u"
            || !matches!(kind.as_str(), "r" | "p")
            || matches!(schema.as_str(), "atone" | "pg_catalog" | "information_schema" | "pg_toast"),
        triggers: always_enabled,
        suppressible_foreign_keys: None,
        cascades: across.keys.children.iter().filter(|r| r.on_delete || r.on_update).cloned().collect(),
        parents: across.parents_locked_as(),
        related_by_check: row.try_get(15)?,
        confirmed: Default::default(),
        shape: Default::default(),
        specific: DialectEntry::Postgres(PostgresEntry {
            has_triggers: !ordinary.is_empty(),
            trigger_remedy,
            bytes: None,
            row_security,
            nondeterministic_collations: collations.into_iter().filter_map(by_column).collect(),
            heirs: row.try_get(24)?,
            policy_columns: row.try_get(25)?,
            self_contained: has_code_only_in_triggers && !has_triggers && !across.cascades,
            has_code_only_in_triggers,
            trigger_bodies: trigger_bodies.into_iter().map(row_changes_in).collect(),
            stands_alone: kind == "r" && locked_as == format!("{schema}.{name}"),
            foreign_keys: across.keys.parents.clone(),
            has_neighbors: kind != "r" || !references.is_empty() || !parents.is_empty(),
            ..PostgresEntry::default()
        }),
    };
    if can_be_quiet {
        entry.suppressible_foreign_keys = Some(across.keys.clone());
    } else {
        entry.triggers.extend(ordinary);
    }
    let obstacle = obstacle(row, (&schema, &kind, &persistence))?;
    let described = match obstacle {
        Some(why) => Err(why),
        None => columns_of(&columns, &types)?,
    };
    match described {
        Err(why) => entry.table = Err(why),
        Ok((columns, fields, described, always)) => {
            let stored = Vec::from_iter(
                fields.iter().filter_map(|field| Some((columns[field.column?].name.as_str(), field.kind))),
            );
            entry.as_postgres_mut().unlisted = types.unlisted(&stored, &properties)?;
            entry.as_postgres_mut().identities = always.iter().map(|at| columns[*at].name.clone()).collect();
            let mut forms = forms::known(&fields);
            if keys::unclear(&keys, &forms, &described) || across.unclear(&columns, &fields) {
                forms = forms::read(&client.query(&statements[5], &param).await?, &fields)?;
            }
            let insert_order = described.iter().map(|d| d.name.clone()).collect();
            entry.table = keys::choose(&keys, &forms, &described).map(|(key, uniques)| Table {
                schema,
                name,
                key,
                uniques,
                derived: keys::derived(&keys, &forms, &described),
                referenced: Vec::new(),
                parents: Vec::new(),
                columns,
                auto_increment: always.last().copied(),
                insert_order,
                defaults: Vec::new(),
                storage: Vec::new(),
                only: kind == "r",
                builtins: Default::default(),
            });
            let stored = described.iter().filter(|column| column.stored.is_some());
            entry.as_postgres_mut().defaults =
                stored.map(|column| column.default.clone().map(column_default)).collect();
            entry.as_postgres_mut().exact_indexes =
                entry.table.iter().flat_map(|table| keys::exact(&keys, table)).collect();
            entry.table.iter_mut().for_each(|table| across.link(table, &forms));
            if let Ok(table) = &entry.table
                && let Some(why) = entry.cascades.iter().find_map(|reference| reference.unseen(table))
            {
                entry.table = Err(why);
            }
            // Its rows are restored by DELETE and INSERT, which the referencing rows would notice.
            if entry.table.as_ref().is_ok_and(Table::is_keyless) && !across.keys.children.is_empty() {
                entry.table = Err("foreign keys reference it, but it has no key. Add a primary key".into());
            }
            let (deferrable, unvalidated) = (keys::deferrable(&keys), row.try_get(13)?);
            let forms = forms.into_iter().map(|form| form.unwrap_or(Form::Plain)).collect();
            let (nulls_equal, partitioned) = (keys::nulls_equal(&keys), kind == "p");
            let nullable = described.iter().filter(|d| d.stored.is_some()).map(|d| !d.not_null).collect();
            let layout = Layout {
                oid,
                fields,
                forms,
                nullable,
                nulls_equal,
                deferrable,
                unvalidated,
                partitioned,
                locked_as,
            };
            entry.as_postgres_mut().layout = entry.table.is_ok().then_some(layout);
        }
    }
    Ok(Some(entry))
}

/// Why a table cannot be captured, regardless of its columns.
fn obstacle(row: &Row, (schema, kind, persistence): (&str, &str, &str)) -> Result<Option<String>, Error> {
    let is = |at: usize| row.try_get::<_, bool>(at);
    let why = match kind {
        "r" | "p" if schema == "atone" => "it belongs to the proxy",
        "r" | "p" if matches!(schema, "pg_catalog" | "information_schema" | "pg_toast") => {
            "it is a system catalog"
        }
        "r" | "p" if persistence == "u" => {
            "it is unlogged: a crash would empty it. Run ALTER TABLE … SET LOGGED, or list it in exclude_tables"
        }
        "r" | "p" if is(5)? => "one of its partitions is a foreign or unlogged table",
        "r" | "p" if is(6)? => "it has rules, which rewrite statements. Use triggers instead",
        "r" | "p" if is(19)? => {
            let service = quote(row.try_get(22)?);
            return Ok(Some(format!(
                "it has row-level security, whose policies would hide rows from the undo. Run ALTER ROLE {service} BYPASSRLS"
            )));
        }
        "r" | "p" if is(14)? => {
            "it is published without a replica identity, so an undo could not delete its rows. Add a primary key, or set \
             REPLICA IDENTITY FULL"
        }
        "r" | "p" => return Ok(None),
        "v" => "it is a view, not a table. Write its table",
        "m" => "it is a materialized view, not a table",
        "f" => "it is a foreign table",
        "S" => "it is a sequence, not a table",
        _ => "it is not a table",
    };
    Ok(Some(why.to_owned()))
}

/// Stored columns, fields of the binary row, all columns, and the GENERATED ALWAYS AS IDENTITY columns, which
/// an UPDATE cannot assign.
type Columns = (Vec<Column>, Vec<Field>, Vec<Described>, Vec<usize>);

fn columns_of(rows: &[Row], types: &Types) -> Result<Result<Columns, String>, Error> {
    let (mut columns, mut fields, mut described, mut always) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for row in rows {
        let (name, kind, generated): (String, u32, bool) =
            (row.try_get(0)?, row.try_get(1)?, row.try_get(2)?);
        let (schema, type_name): (String, String) = (row.try_get(5)?, row.try_get(6)?);
        if row.try_get(7)? {
            return Ok(Err(format!(
                "its column {name} has type {type_name}, which has no usable binary format. Store it as text"
            )));
        }
        let stored = (!generated).then_some(columns.len());
        if row.try_get(3)? {
            always.extend(stored);
        }
        fields.push(Field {
            number: row.try_get("attnum")?,
            kind,
            column: stored,
            generated: generated.then(|| name.clone()),
            nesting: types.nesting(kind),
        });
        let kind = type_in_full(&schema, &type_name);
        described.push(Described {
            name: name.clone(),
            stored,
            not_null: row.try_get(4)?,
            default: row.try_get(8)?,
            kind: kind.clone(),
        });
        if stored.is_some() {
            columns.push(Column { name, kind: ColumnKind::Postgres(kind) });
        }
    }
    Ok(Ok((columns, fields, described, always)))
}
