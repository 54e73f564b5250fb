//! Wraps a statement in a routine, a loop, a trigger, a view, EXECUTE or BEGIN ATOMIC, and turns its constants into parameters.

use super::{
    client::Sql,
    statements::{condition, statement},
    tables::Tables,
};
use rand::{Rng, rngs::StdRng, seq::IndexedRandom};

/// A statement, and the objects that it uses.
#[derive(Debug)]
pub(super) struct Wrapped {
    pub definitions: Vec<String>,
    /// What its session runs first.
    pub session: Vec<String>,
    pub call: Sql,
    /// MySQL refuses stored code that writes in a global transaction.
    pub may_be_global: bool,
}

/// A constant with the type of its column.
struct Constant {
    declared: String,
    literal: String,
}

/// The text in which some constants are replaced by `name(position)`, and those constants.
fn extract(
    sql: &str,
    rng: &mut StdRng,
    share: f64,
    name: impl Fn(usize) -> String,
) -> (String, Vec<Constant>) {
    let mut text = String::new();
    let mut constants = Vec::new();
    for part in sql.split(['«', '»']) {
        let Some((declared, literal)) = part.split_once('¦') else {
            text += part;
            continue;
        };
        let is_plain =
            literal.starts_with('\'') || literal.parse::<f64>().is_ok() || literal.parse::<bool>().is_ok();
        if is_plain && rng.random_bool(share) {
            text += &name(constants.len());
            constants.push(Constant { declared: declared.to_owned(), literal: literal.to_owned() });
        } else {
            text += literal;
        }
    }
    (text, constants)
}

pub(super) fn with_literals(sql: &str, rng: &mut StdRng) -> String {
    extract(sql, rng, 0.0, |_| String::new()).0
}

/// The client's statement, as text or prepared.
pub(super) fn sent(sql: &str, rng: &mut StdRng, is_postgres: bool) -> Sql {
    if rng.random_bool(0.5) {
        return Sql::text(&with_literals(sql, rng));
    }
    let (text, constants) =
        extract(sql, rng, 0.8, |at| if is_postgres { format!("${}", at + 1) } else { "?".to_owned() });
    Sql { text, parameters: Some(constants.into_iter().map(|constant| constant.literal).collect()) }
}

/// A random statement in a random wrapper. Its objects have this number in their names.
pub(super) fn wrap(rng: &mut StdRng, tables: &Tables, number: usize) -> Wrapped {
    let is_postgres = tables.is_postgres;
    let mut definitions = Vec::new();
    let mut table = (*tables.names_of_a.choose(rng).unwrap()).to_owned();
    if rng.random_bool(0.15) {
        let filter = with_literals(&condition(rng, tables, "", 1), rng);
        definitions.push(format!("CREATE VIEW view_{number} AS SELECT * FROM {table} WHERE {filter}"));
        table = format!("view_{number}");
    }
    let wrapper = rng.random_range(0..12);
    let sql = statement(rng, tables, &table, wrapper < 8);
    let mut session = Vec::new();
    let call = match wrapper {
        0..5 => sent(&sql, rng, is_postgres),
        5 if is_postgres => {
            let (text, constants) = extract(&sql, rng, 0.5, |at| format!("${}", at + 1));
            session.push(format!("PREPARE work_{number} AS {text}"));
            let arguments = Vec::from_iter(constants.into_iter().map(|constant| constant.literal)).join(", ");
            Sql::text(&format!("EXECUTE work_{number}({arguments})").replace("()", ""))
        }
        5 => {
            session.push(format!(
                "PREPARE work_{number} FROM '{}'",
                with_literals(&sql, rng).replace('\'', "''")
            ));
            Sql::text(&format!("EXECUTE work_{number}"))
        }
        6..10 => sent(&routine(rng, &sql, is_postgres, number, &mut definitions), rng, is_postgres),
        _ => sent(&trigger(rng, &sql, is_postgres, number, &mut definitions), rng, is_postgres),
    };
    Wrapped {
        may_be_global: is_postgres || wrapper < 6 && definitions.is_empty(),
        definitions,
        session,
        call,
    }
}

/// The types of the parameters, and the arguments. Now and then a type is one that changes its value.
fn signature(rng: &mut StdRng, constants: &[Constant], is_postgres: bool) -> (Vec<String>, String) {
    let others: &[&str] = if is_postgres {
        &["char(2)", "text", "real", "smallint"]
    } else {
        &["TINYINT", "CHAR(2)", "FLOAT", "BINARY(4)"]
    };
    let mut declaration = |(at, constant): (usize, &Constant)| {
        let own = if is_postgres {
            constant.declared.split(" COLLATE").next().unwrap()
        } else {
            &constant.declared
        };
        format!("p{at} {}", if rng.random_bool(0.1) { others.choose(rng).unwrap() } else { own })
    };
    let arguments = Vec::from_iter(constants.iter().map(|constant| format!("«¦{}»", constant.literal)));
    (constants.iter().enumerate().map(&mut declaration).collect(), arguments.join(", "))
}

/// Code that changes the first parameter before it is used, or nothing.
fn reassignment(rng: &mut StdRng, constants: &[Constant], prefix: &str, is_postgres: bool) -> String {
    let name = format!("{prefix}p0");
    match constants.first().filter(|first| first.declared == "INT" && rng.random_bool(0.25)) {
        None => String::new(),
        Some(_) if rng.random_bool(0.5) && (is_postgres || prefix.is_empty()) => {
            format!("SELECT {name} + 1 INTO {name};")
        }
        Some(_) if is_postgres => format!("{name} := {name} + 1;"),
        Some(_) => format!("SET {name} = {name} + 1;"),
    }
}

/// Adds a routine that runs the statement, and returns its call.
fn routine(
    rng: &mut StdRng,
    sql: &str,
    is_postgres: bool,
    number: usize,
    definitions: &mut Vec<String>,
) -> String {
    let name = format!("work_{number}");
    let is_read = sql.starts_with("SELECT");
    let form = rng.random_range(0..8);
    let is_dynamic = form == 0 && !is_read;
    let (body, constants) = extract(sql, rng, if is_dynamic { 0.0 } else { 0.6 }, |at| format!("p{at}"));
    let (parameters, arguments) = signature(rng, &constants, is_postgres);
    let parameters = parameters.join(", ");
    let first = reassignment(rng, &constants, "", is_postgres);
    let quoted = format!("'{}'", body.replace('\'', "''"));
    if !is_postgres {
        let body = match form {
            _ if is_dynamic => format!(
                "SET @text = {quoted}; PREPARE dynamic FROM @text; EXECUTE dynamic; DEALLOCATE PREPARE dynamic"
            ),
            1 | 2 => format!("WHILE i > 0 DO {body}; SET i = i - 1; END WHILE"),
            3 => format!("again: LOOP {body}; LEAVE again; END LOOP again"),
            4 => format!("IF i = 1 THEN {body}; END IF"),
            _ => body,
        };
        definitions.push(format!(
            "CREATE PROCEDURE {name}({parameters}) BEGIN DECLARE i INT DEFAULT 1; {first} {body}; END"
        ));
        if form == 5 {
            let passed = Vec::from_iter((0..constants.len()).map(|at| format!("p{at}"))).join(", ");
            definitions.push(format!("CREATE PROCEDURE outer_{name}({parameters}) CALL {name}({passed})"));
            return format!("CALL outer_{name}({arguments})");
        }
        return format!("CALL {name}({arguments})");
    }

    let counted = |body: &str| {
        format!("RETURNS int LANGUAGE plpgsql AS $$ DECLARE m int; BEGIN {first} {body}; RETURN m; END $$")
    };
    let count = "GET DIAGNOSTICS m = ROW_COUNT";
    let result = if is_read { "SETOF int" } else { "void" };
    let query = if is_read { format!("SELECT id FROM ({body}) locked") } else { body.clone() };
    let definition = match form {
        _ if is_dynamic => {
            counted(&format!("EXECUTE {quoted}{}; {count}", ["", " || ''"].choose(rng).unwrap()))
        }
        1 | 2 => format!("RETURNS {result} LANGUAGE sql BEGIN ATOMIC {query}; END"),
        3 => format!(
            "RETURNS {result} LANGUAGE sql SECURITY DEFINER SET search_path FROM CURRENT AS $$ {query} $$"
        ),
        _ if is_read => {
            format!("RETURNS SETOF int LANGUAGE plpgsql AS $$ BEGIN {first} RETURN QUERY {query}; END $$")
        }
        4 => counted(&format!("FOR i IN 1..1 LOOP {body}; {count}; END LOOP")),
        5 => counted(&format!("BEGIN {body}; {count}; EXCEPTION WHEN unique_violation THEN m := -1; END")),
        6 => return format!("DO $$ BEGIN {}; END $$", with_literals(sql, rng)),
        _ => counted(&format!("{body}; {count}")),
    };
    definitions.push(format!("CREATE FUNCTION {name}({parameters}) {definition}"));
    format!("SELECT {name}({arguments})")
}

/// Adds a table whose trigger runs the statement, and returns the write that fires it.
fn trigger(
    rng: &mut StdRng,
    sql: &str,
    is_postgres: bool,
    number: usize,
    definitions: &mut Vec<String>,
) -> String {
    let name = format!("event_{number}");
    let (body, constants) = extract(sql, rng, 0.6, |at| format!("NEW.p{at}"));
    let (columns, values) = signature(rng, &constants, is_postgres);
    let separator = if columns.is_empty() { "" } else { ", " };
    let key = if is_postgres { "serial" } else { "INT AUTO_INCREMENT" };
    definitions.push(format!("CREATE TABLE {name} (id {key} PRIMARY KEY{separator}{})", columns.join(", ")));
    let first = reassignment(rng, &constants, "NEW.", is_postgres);
    for (timing, body) in
        [("BEFORE", first), ("AFTER", format!("{body};"))].into_iter().filter(|(_, body)| !body.is_empty())
    {
        let head = format!("CREATE TRIGGER {name}_{timing} {timing} INSERT ON {name} FOR EACH ROW");
        if is_postgres {
            definitions.push(format!("CREATE FUNCTION {name}_{timing}() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body} RETURN NEW; END $$"));
            definitions.push(format!("{head} EXECUTE FUNCTION {name}_{timing}()"));
        } else {
            definitions.push(format!("{head} BEGIN {body} END"));
        }
    }
    let insert = format!("INSERT INTO {name} VALUES (DEFAULT{separator}{values})");
    if is_postgres && rng.random_bool(0.3) {
        format!("WITH made AS ({insert} RETURNING 1) SELECT * FROM made")
    } else {
        insert
    }
}
