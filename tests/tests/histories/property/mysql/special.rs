//! Statements that only MySQL and MariaDB have.

use crate::property::generate::{Gen, Table};
use crate::property::statement::Statement;

/// A random one.
pub(crate) fn special(r#gen: &mut Gen, table: &Table, maria: bool) -> Vec<Statement> {
    let name = &table.name;
    let limit = r#gen.pick(&[0, 1, 2, 5]);
    let count = r#gen.pick(&[1, 2, 4]);
    let order = order(r#gen, table);
    let form = r#gen.weighted(&[
        (6, "insert set"),
        (10, "update limit"),
        (7, "delete limit"),
        (6, "update subquery"),
        (12, "on duplicate key"),
        (8, "replace"),
        (6, "insert ignore"),
        (8, "update tables"),
        (6, "delete tables"),
        (3, "delete alias"),
        (2, "update ignore"),
        (1, "execute"),
        (u32::from(maria), "returning"),
    ]);
    let template = match form {
        "insert set" => {
            let mut set = Vec::new();
            for place in table.settable() {
                let column = &table.columns[place];
                if table.key.contains(&place) || column.not_null || r#gen.percent(60) {
                    set.push(format!("{} = {}", column.name, r#gen.any(column.of, true)));
                }
            }
            if set.is_empty() {
                return Vec::new();
            }
            format!("INSERT INTO {name} SET {}", set.join(", "))
        }
        "update limit" => {
            let (set, whom) = (r#gen.assignments(table, "", false), r#gen.condition(table, ""));
            format!("UPDATE {name} SET {set} WHERE {whom}{order} LIMIT {limit}")
        }
        "delete limit" => {
            let whom = r#gen.condition(table, "");
            format!("DELETE FROM {name} WHERE {whom}{order} LIMIT {limit}")
        }
        "update subquery" => {
            let (set, whom) = (r#gen.assignments(table, "", false), r#gen.condition(table, ""));
            let Some(key) = table.key_columns().into_iter().next() else { return Vec::new() };
            // In strict mode, MySQL cannot copy a stored zero date into a subquery's temporary table. The proxy's
            // rewritten statement has no subquery, and so does not fail.
            if table.columns.iter().any(|column| column.of.values.iter().any(|text| text.contains("-00"))) {
                return Vec::new();
            }
            let key = key.name;
            format!(
                "UPDATE {name} SET {set} WHERE {key} IN (SELECT {key} FROM (SELECT * FROM {name} WHERE {whom}) z)"
            )
        }
        "on duplicate key" => {
            let (columns, values) = r#gen.insert_parts(table, count, true);
            let set = r#gen.assignments(table, "", false);
            format!("INSERT INTO {name} {columns} VALUES {values} ON DUPLICATE KEY UPDATE {set}")
        }
        "replace" => {
            let (columns, values) = r#gen.insert_parts(table, count, true);
            format!("REPLACE INTO {name} {columns} VALUES {values}")
        }
        "insert ignore" => {
            let (columns, values) = r#gen.insert_parts(table, count, true);
            format!("INSERT IGNORE INTO {name} {columns} VALUES {values}")
        }
        "update tables" => {
            let join = join(r#gen);
            let Some(place) = table.settable().into_iter().rfind(|place| !table.key.contains(place)) else {
                return Vec::new();
            };
            let column = &table.columns[place];
            let (value, whom) = (r#gen.expression(column, "a."), r#gen.condition(table, "a."));
            format!("UPDATE {name} a {join} SET a.{} = {value} WHERE {whom}", column.name)
        }
        "delete tables" => {
            let (join, targets) = (join(r#gen), r#gen.pick(&["a", "a", "a, b"]));
            format!("DELETE {targets} FROM {name} a {join} WHERE {}", r#gen.condition(table, "a."))
        }
        "delete alias" => format!("DELETE a FROM {name} a WHERE {}", r#gen.condition(table, "a.")),
        "update ignore" => {
            let (set, whom) = (r#gen.assignments(table, "", false), r#gen.condition(table, ""));
            format!("UPDATE IGNORE {name} SET {set} WHERE {whom}{order}")
        }
        "execute" => return execute(r#gen, table),
        _ => {
            let whom = r#gen.condition(table, "");
            format!("DELETE FROM {name} WHERE {whom} RETURNING *")
        }
    };
    vec![r#gen.finish(form, template)]
}

/// A join with some rows of any table, as `b`.
fn join(r#gen: &mut Gen) -> String {
    let (other, kind) = (r#gen.pick(r#gen.tables), r#gen.pick(&["JOIN", "LEFT JOIN"]));
    format!("{kind} {} b ON {}", other.name, r#gen.condition(&other, "b."))
}

/// A total order, so that LIMIT takes the same rows in every run.
fn order(r#gen: &mut Gen, table: &Table) -> String {
    let columns = table.key_columns();
    let way = r#gen.pick(&["", " DESC"]);
    let parts: Vec<String> = columns.iter().map(|column| format!("{}{way}", column.name)).collect();
    if parts.is_empty() { String::new() } else { format!(" ORDER BY {}", parts.join(", ")) }
}

fn execute(r#gen: &mut Gen, table: &Table) -> Vec<Statement> {
    let whom = r#gen.condition(table, "");
    let text = r#gen.finish("execute", format!("DELETE FROM {} WHERE {whom}", table.name)).text();
    let text = text.replace('\\', "\\\\").replace('\'', "''");
    let name = format!("p{}", r#gen.number());
    vec![
        Statement::plain("control", format!("PREPARE {name} FROM '{text}'")),
        Statement::plain("execute", format!("EXECUTE {name}")),
    ]
}
