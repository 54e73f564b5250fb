//! Reads views, routines and triggers as [`Definition`]s, with the types of their parameters and rows.
//!
//! The analysis of stored code uses them to find the rows that a statement may choose through a view, routine or trigger.
//!
//! The analysis passes a statement's constants on to parameters, and to the columns of a trigger's `NEW` row. So those columns
//! count as the trigger's parameters. The server converts a constant to the parameter's type, which may change it, as when 1.5
//! becomes the integer 2. A parameter's `ValueType` says which constants arrive unchanged. With `None`, no constant is certain
//! to.

use atone_sql::{
    condition::ValueType,
    mysql::sql::{SqlMode, outline, token_list},
    stored_code::{Code, Definition, Event, Origin, Parameter, Routine, Timing, Trigger, View},
};
use mysql_async::{Conn, prelude::Queryable};
use std::collections::HashMap;

/// One row for each parameter: the schema, name and kind of its routine, and then its own name, type, collation and mode (IN, OUT
/// or INOUT). `COLUMNS` gives rows of the same form for a table with triggers, with the table in place of the routine, and a
/// column's `EXTRA` in place of the mode. The code calls the routine or table the `owner`. On MySQL `ROUTINE_TYPE` is an ENUM,
/// which `CONCAT` turns into plain text.
const PARAMETERS: &str = "SELECT SPECIFIC_SCHEMA, SPECIFIC_NAME, CONCAT(ROUTINE_TYPE), PARAMETER_NAME, DTD_IDENTIFIER, COLLATION_NAME, \
    PARAMETER_MODE FROM information_schema.PARAMETERS WHERE SPECIFIC_SCHEMA NOT IN ('sys', 'mysql') AND PARAMETER_NAME IS NOT NULL \
    ORDER BY ORDINAL_POSITION";
const COLUMNS: &str = "SELECT TABLE_SCHEMA, TABLE_NAME, 'TRIGGER', COLUMN_NAME, COLUMN_TYPE, COLLATION_NAME, EXTRA \
    FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ? ORDER BY ORDINAL_POSITION";
const TABLES_WITH_TRIGGERS: &str = "SELECT DISTINCT TRIGGER_SCHEMA, EVENT_OBJECT_TABLE FROM information_schema.TRIGGERS \
    WHERE TRIGGER_SCHEMA NOT IN ('sys', 'mysql')";

/// A row of `PARAMETERS` or `COLUMNS`.
type Declaration = (String, String, String, String, String, Option<String>, Option<String>);

/// The parameters of each routine, and the columns of each table with triggers. The key is the schema, the name and the kind.
#[derive(Default)]
pub(super) struct Declarations(HashMap<(String, String, String), Declared>);

#[derive(Default)]
struct Declared {
    parameters: Vec<Parameter>,
    /// The routine has an OUT or INOUT parameter.
    has_outputs: bool,
}

impl Declarations {
    pub(super) async fn read(conn: &mut Conn) -> Result<Self, mysql_async::Error> {
        let mut rows: Vec<Declaration> = conn.query(PARAMETERS).await?;
        for table in conn.query::<(String, String), _>(TABLES_WITH_TRIGGERS).await? {
            rows.extend(conn.exec::<Declaration, _, _>(COLUMNS, table).await?);
        }
        let mut all = Self::default();
        for (schema, owner, kind, name, declared_type, collation, mode) in rows {
            let mode = mode.unwrap_or_default().to_lowercase();
            // An INSERT without a column list leaves an invisible column out, so it must not take a position among the
            // parameters.
            if mode.contains("invisible") {
                continue;
            }
            let value_type = match (ValueType::of_mysql(&declared_type, collation.as_deref()), mode.as_str())
            {
                // An input parameter, or a column whose `EXTRA` is empty or the word NULL.
                (value_type, "" | "in" | "null") => value_type,
                // The server replaces a 0 with a generated key, so only positive numbers arrive unchanged.
                (Some(ValueType::Integer(_, greatest)), "auto_increment") => {
                    Some(ValueType::Integer(1, greatest))
                }
                // An output parameter, or a column with another `EXTRA`, such as a generated one.
                _ => None,
            };
            let declared = all.0.entry((schema, owner, kind)).or_default();
            declared.parameters.push(Parameter { name: name.to_lowercase(), value_type });
            declared.has_outputs |= mode.ends_with("out");
        }
        Ok(all)
    }

    /// Analyses a routine. `kind` is FUNCTION or PROCEDURE. An empty body is one that cannot be read. `mode` is the `sql_mode`
    /// under which the body is lexed.
    pub(super) fn routine(
        &self,
        schema: &str,
        name: &str,
        kind: &str,
        body: &str,
        mode: SqlMode,
    ) -> Definition {
        let declared = self.0.get(&(schema.to_owned(), name.to_owned(), kind.to_owned()));
        let parameters = declared.map(|declared| declared.parameters.clone()).unwrap_or_default();
        let code = code_of(body, mode, &parameters);
        Definition::Routine(Routine {
            code,
            parameters,
            has_outputs: declared.is_some_and(|one| one.has_outputs),
            origin: Origin::Code,
        })
    }

    /// Analyses a trigger of this table. `fired` is its timing and its event, as in `BEFORE INSERT`.
    pub(super) fn trigger(
        &self,
        schema: &str,
        table: &str,
        fired: &str,
        body: &str,
        mode: SqlMode,
    ) -> Definition {
        let columns = self.0.get(&(schema.to_owned(), table.to_owned(), "TRIGGER".to_owned()));
        let parameters = columns.map(|columns| columns.parameters.clone()).unwrap_or_default();
        let events = match fired.split_once(' ').map(|(_, event)| event) {
            Some("INSERT") => vec![Event::Insert],
            Some("UPDATE") => vec![Event::Update],
            Some("DELETE") => vec![Event::Delete],
            _ => Event::ALL.to_vec(),
        };
        Definition::Trigger(Trigger {
            routine: Routine {
                // A trigger names a column only as `NEW.a` or `OLD.a`, so the columns are not declared as variables of its body.
                code: code_of(body, mode, &[]),
                parameters,
                has_outputs: false,
                origin: Origin::Code,
            },
            events,
            timing: if fired.starts_with("AFTER") { Timing::After } else { Timing::Before },
        })
    }
}

/// A view whose query the server has printed.
pub(super) fn view(query: &str) -> Definition {
    let view = outline(query.as_bytes(), SqlMode::default()).map(|query| View::of(&query));
    // A view whose text cannot be read gets a definition that uses no table. That is safe, because a statement on such a view
    // counts as using all tables anyway.
    Definition::View(view.unwrap_or_else(|_| View::using(&[], &[])))
}

/// Analyses a body. `&|_| None` says that the text of dynamic SQL is never read, so such SQL may do anything.
fn code_of(body: &str, mode: SqlMode, parameters: &[Parameter]) -> Code {
    match token_list(body, mode) {
        Ok(list) if !body.is_empty() => {
            Code::of_body(list.cursor(), parameters.iter().map(|one| one.name.as_str()), &|_| None)
        }
        Ok(_) | Err(_) => Code::unreadable(),
    }
}
