//! The foreign keys from and to a table, with their cascade rules. A key's *child* is the table that has it, and its *parent* is
//! the table that it references. Each is given as a schema and a name.
//!
//! On MySQL they come from the data dictionary's views. For the same views MariaDB opens every table of every
//! schema, and has been seen to crash, so InnoDB's own dictionary is read there.

use super::text_query::with_values;
use crate::{ForeignKeys, Parent, Reference};
use mysql_async::{Conn, prelude::Queryable};
use std::collections::BTreeMap;

/// InnoDB's flags in the column `TYPE`: 1 is ON DELETE CASCADE, 2 is ON DELETE SET NULL, and 4 and 8 are the same for ON UPDATE.
const ON_DELETE_SET_NULL: u32 = 2;
const ON_DELETE: u32 = 1 | ON_DELETE_SET_NULL;
const ON_UPDATE: u32 = 4 | 8;

/// The foreign keys from and to the table `table_name`, given as schema and name.
pub(super) async fn of_table(
    conn: &mut Conn,
    mariadb: bool,
    table_name: (&str, &str),
) -> Result<ForeignKeys, mysql_async::Error> {
    if mariadb { of_innodb(conn, table_name).await } else { of_dictionary(conn, table_name).await }
}

/// A foreign key's tables, without its columns.
pub(super) struct Link {
    pub child: (String, String),
    pub parent: (String, String),
    /// A DELETE or UPDATE of the parent writes the child, as by CASCADE or SET NULL.
    pub writes: bool,
}

/// All foreign keys of the server.
pub(super) async fn links(conn: &mut Conn, mariadb: bool) -> Result<Vec<Link>, mysql_async::Error> {
    let query = if mariadb {
        let child_schema = schema_in("FOR_NAME");
        let child = table_in("FOR_NAME");
        let schema = schema_in("REF_NAME");
        let table = table_in("REF_NAME");
        let writes = ON_DELETE | ON_UPDATE;
        format!(
            "SELECT {schema}, {table}, {child_schema}, {child}, TYPE & {writes} <> 0 FROM information_schema.INNODB_SYS_FOREIGN"
        )
    } else {
        "SELECT UNIQUE_CONSTRAINT_SCHEMA, REFERENCED_TABLE_NAME, CONSTRAINT_SCHEMA, TABLE_NAME, \
         DELETE_RULE NOT IN ('RESTRICT', 'NO ACTION') OR UPDATE_RULE NOT IN ('RESTRICT', 'NO ACTION') \
         FROM information_schema.REFERENTIAL_CONSTRAINTS"
            .to_owned()
    };
    let rows: Vec<(String, String, String, String, bool)> = conn.query(query).await?;
    let link = |(schema, table, child_schema, child, writes)| Link {
        child: (child_schema, child),
        parent: (schema, table),
        writes,
    };
    Ok(rows.into_iter().map(link).collect())
}

/// SQL for the schema in a column that has one of InnoDB's names. Those are stored as `schema/table`.
fn schema_in(column: &str) -> String {
    decoded(&format!("SUBSTRING_INDEX({column}, '/', 1)"))
}

/// Like [`schema_in`], for the table.
fn table_in(column: &str) -> String {
    decoded(&format!("SUBSTRING_INDEX({column}, '/', -1)"))
}

/// SQL that decodes a name from the *filename* encoding, in which InnoDB stores it. For example, `a-b` is stored as `a@002db`.
/// The conversion to `binary` makes the server take the bytes as they are.
fn decoded(name: &str) -> String {
    format!("CONVERT(CONVERT({name} USING binary) USING filename)")
}

/// MySQL: reads a table's foreign keys from the data dictionary's views.
async fn of_dictionary(conn: &mut Conn, table_name: (&str, &str)) -> Result<ForeignKeys, mysql_async::Error> {
    // One query per direction: the dictionary has no index for both.
    let query = |schema: &str, table: &str| {
        format!(
            "SELECT r.CONSTRAINT_SCHEMA, r.CONSTRAINT_NAME, r.TABLE_NAME, r.DELETE_RULE, r.UPDATE_RULE, k.COLUMN_NAME, \
             k.REFERENCED_COLUMN_NAME, r.UNIQUE_CONSTRAINT_SCHEMA, r.REFERENCED_TABLE_NAME, k.ORDINAL_POSITION \
             FROM information_schema.REFERENTIAL_CONSTRAINTS r \
             JOIN information_schema.KEY_COLUMN_USAGE k ON k.CONSTRAINT_SCHEMA = r.CONSTRAINT_SCHEMA \
             AND k.CONSTRAINT_NAME = r.CONSTRAINT_NAME AND k.TABLE_NAME = r.TABLE_NAME \
             WHERE r.{schema} = ? AND r.{table} = ?"
        )
    };
    let to_table = query("UNIQUE_CONSTRAINT_SCHEMA", "REFERENCED_TABLE_NAME");
    let from_table = query("CONSTRAINT_SCHEMA", "TABLE_NAME");

    // Each row is one column of a key. They are sorted by schema, constraint and `ORDINAL_POSITION`, and so come in the key's
    // order. A self-reference matches both queries, and UNION lists it once.
    let both = format!("{to_table} UNION {from_table} ORDER BY 1, 2, 10");
    type Column = (String, String, String, String, String, String, String, String, String, u32);
    let (schema, table) = table_name;
    let rows: Vec<Column> = conn.query(with_values(both, (schema, table, schema, table))).await?;
    let writes = |rule: &str| !matches!(rule, "RESTRICT" | "NO ACTION");
    let mut found: BTreeMap<(String, String), ForeignKey> = BTreeMap::new();
    for row in rows {
        let (schema, constraint, table, on_delete, on_update, column, referenced, parent_schema, parent, _) =
            row;
        let key = found.entry((schema.clone(), constraint)).or_insert_with(|| ForeignKey {
            child: (schema, table),
            parent: (parent_schema, parent),
            columns: Vec::new(),
            on_delete: writes(&on_delete),
            sets_null: on_delete.starts_with("SET"),
            on_update: writes(&on_update),
        });
        key.columns.push((column, referenced));
    }
    Ok(by_direction(found.into_values(), table_name))
}

/// MariaDB: reads a table's foreign keys from InnoDB's own dictionary.
async fn of_innodb(conn: &mut Conn, table_name: (&str, &str)) -> Result<ForeignKeys, mysql_async::Error> {
    let keys: Vec<(String, String, String, String, String, u32, usize)> = conn
        .query(format!(
            "SELECT ID, {}, {}, {}, {}, TYPE, N_COLS FROM information_schema.INNODB_SYS_FOREIGN ORDER BY ID",
            schema_in("FOR_NAME"),
            table_in("FOR_NAME"),
            schema_in("REF_NAME"),
            table_in("REF_NAME")
        ))
        .await?;
    let mut found = Vec::new();
    for (id, child_schema, child_table, parent_schema, parent_table, rules, count) in keys {
        let child = (child_schema, child_table);
        let parent = (parent_schema, parent_table);
        if !is_table(&child, table_name) && !is_table(&parent, table_name) {
            continue;
        }
        let mut columns: Vec<(String, String)> = conn
            .query(with_values(
                "SELECT FOR_COL_NAME, REF_COL_NAME FROM information_schema.INNODB_SYS_FOREIGN_COLS WHERE ID = ? ORDER BY POS",
                (&id,),
            ))
            .await?;

        // If the number of columns is wrong, the id is ambiguous, and the query has also found the columns of another key.
        if columns.len() != count {
            columns = columns_in_table(conn, &child, &id).await?;
        }
        let on_delete = rules & ON_DELETE != 0;
        let on_update = rules & ON_UPDATE != 0;
        let sets_null = rules & ON_DELETE_SET_NULL != 0;
        found.push(ForeignKey { child, parent, columns, on_delete, sets_null, on_update });
    }
    Ok(by_direction(found.into_iter(), table_name))
}

/// The columns of a foreign key whose id is ambiguous. Since MariaDB 12.1 the id is only the key's name, which
/// other tables may use too. With a constant schema and table, this view opens only that table.
async fn columns_in_table(
    conn: &mut Conn,
    (schema, table): &(String, String),
    id: &str,
) -> Result<Vec<(String, String)>, mysql_async::Error> {
    let query = "SELECT CONSTRAINT_NAME, COLUMN_NAME, REFERENCED_COLUMN_NAME FROM information_schema.KEY_COLUMN_USAGE \
        WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ? AND REFERENCED_COLUMN_NAME IS NOT NULL ORDER BY ORDINAL_POSITION";
    let rows: Vec<(String, String, String)> = conn.query(with_values(query, (schema, table))).await?;
    // Older releases put the schema before the name.
    let unqualified = id.split_once('/').map_or(id, |(_, name)| name);
    let wanted = if rows.iter().any(|(name, ..)| name == id) { id } else { unqualified };
    Ok(rows
        .into_iter()
        .filter(|(name, ..)| name == wanted)
        .map(|(_, column, parent)| (column, parent))
        .collect())
}

/// A foreign key with both tables, and pairs of referencing and referenced column.
struct ForeignKey {
    child: (String, String),
    parent: (String, String),
    columns: Vec<(String, String)>,
    /// A DELETE of the parent writes the child, by deleting it or by setting its columns.
    on_delete: bool,
    /// That DELETE sets the child's columns, as SET NULL does, and does not delete it.
    sets_null: bool,
    /// An UPDATE of the referenced columns writes the child.
    on_update: bool,
}

fn is_table((schema, name): &(String, String), wanted: (&str, &str)) -> bool {
    (schema.as_str(), name.as_str()) == wanted
}

/// Sorts foreign keys by direction, into the table's `parents` and `children`. A self-reference counts as both. The `oid` is 0,
/// because only PostgreSQL has one.
fn by_direction(keys: impl Iterator<Item = ForeignKey>, table_name: (&str, &str)) -> ForeignKeys {
    let mut found = ForeignKeys::default();
    for ForeignKey { child, parent, columns, on_delete, sets_null, on_update } in keys {
        if is_table(&child, table_name) {
            found.parents.push(Parent { table: parent.clone(), oid: 0, columns: columns.clone() });
        }
        if is_table(&parent, table_name) {
            found.children.push(Reference { child, oid: 0, columns, on_delete, sets_null, on_update });
        }
    }
    found
}
