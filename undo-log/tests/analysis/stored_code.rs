//! The searches that a statement reaches through routines, triggers and views.

use super::conditions::table;
use atone_sql::{
    condition::ValueType,
    mysql::sql::{SqlMode, token_list},
    postgres::{code_of_body, code_of_statement, outline},
    stored_code::{
        Code, Definition, Event, Origin, OwnSearches, Parameter, Routine, Searches, StoredCode, Timing,
        Trigger, View,
    },
    table::{Key, KeyPart, Table},
};

fn routine(code: Code, parameters: [&str; 2]) -> Routine {
    let parameter = |name: &str| Parameter { name: name.into(), value_type: Some(ValueType::Integer(0, 99)) };
    Routine { code, parameters: parameters.map(parameter).into(), has_outputs: false, origin: Origin::Code }
}

fn postgres(body: &str) -> Routine {
    routine(code_of_body(body, &["x".into(), "y".into()]), ["x", "y"])
}

fn mysql(body: &str) -> Routine {
    let tokens = token_list(body, SqlMode::default()).unwrap();
    routine(Code::of_body(tokens.cursor(), ["x", "y"].into_iter(), &|_| None), ["x", "y"])
}

/// The searches of a statement on `t`, whose key is `id`: each with its role, its predicate and its columns.
fn searches(statement: &str, definitions: Vec<(&str, Definition)>) -> String {
    let mut stored = StoredCode::default();
    definitions.into_iter().for_each(|(name, definition)| stored.add("s", name, definition));
    let code = code_of_statement(&outline(statement, true).unwrap());
    let Searches::Listed(searches) = stored.reach(&code, OwnSearches::Wanted, &|_, _| true, None) else {
        return "everywhere".into();
    };
    let table = Table {
        key: Key { name: "key".into(), parts: vec![KeyPart { column: 0, prefix: None }] },
        ..table()
    };
    let shown = searches.iter().filter(|search| search.name == "t").filter_map(|search| {
        let restriction = search.on(&table)?;
        let columns =
            restriction.mentions.columns(&table, &[]).map_or("*".into(), |columns| columns.join(" "));
        Some(format!("{:?} {} [{columns}]", search.row_use, restriction.predicate))
    });
    Vec::from_iter(shown).join("; ")
}

#[test]
fn a_search_gets_the_arguments_that_stay_constant() {
    for (body, expected) in [
        ("UPDATE t SET b = 1 WHERE t.id = x AND y = a", "Locked id = 1 AND a = 2 [id a]"),
        ("DELETE FROM t WHERE id = x OR a > y", "Locked (id = 1 OR a > 2) [id a]"),
        ("IF x > 0 THEN DELETE FROM t WHERE id = x; END IF", "Locked id = 1 [id]"),
        ("SELECT 1, 2 INTO z, y; DELETE FROM t WHERE id = x AND a = y", "Locked id = 1 AND ? [id a]"),
        ("DECLARE a INT; DELETE FROM t WHERE a = x", "Locked ? [a]"),
        ("SELECT a INTO z FROM t WHERE id = x FOR UPDATE", "Locked id = 1 [id]"),
        ("UPDATE u SET a = 1 WHERE k IN (SELECT id FROM t WHERE b = 5)", "Consulted b = 5 [id a b]"),
        ("SELECT a FROM t WHERE b = 1; UPDATE u SET a = 1", ""),
        ("UPDATE t SET a = 1 WHERE id = x WHERE b = 1", "Consulted ? [*]"),
        ("EXECUTE z", "everywhere"),
    ] {
        for code in [postgres(body), mysql(body)] {
            assert_eq!(searches("CALL p(1, 2)", vec![("p", Definition::Routine(code))]), expected, "{body}");
        }
    }
}

#[test]
fn each_dialect_has_its_own_statements() {
    for (code, expected) in [
        (
            mysql("WHILE y > 0 DO UPDATE t SET b = 1 WHERE id = x AND a = y; SET y = y - 1; END WHILE"),
            "Locked id = 1 AND ? [id a]",
        ),
        (mysql("UPDATE u, t SET b = 1 WHERE t.id = x"), "Consulted id = 1 AND ? [id]"),
        (
            postgres("BEGIN ATOMIC DELETE FROM s.t WHERE ((t.id = p.x) AND (t.a = $2)); END"),
            "Locked id = 1 AND a = 2 [id a]",
        ),
        (postgres("BEGIN $1 := 5; DELETE FROM t WHERE id = x; END"), "Locked ? [id]"),
        (postgres("DECLARE z ALIAS FOR x; BEGIN z := 5; DELETE FROM t WHERE id = x; END"), "Locked ? [id]"),
        (postgres("EXECUTE 'DELETE FROM t WHERE id = $1 AND a = 5' USING y"), "Locked ? AND a = 5 [id a]"),
        (postgres("EXECUTE 'DELETE FROM ' || 't'"), "everywhere"),
        (postgres("INSERT INTO t (a, id) VALUES (x, y) ON CONFLICT DO NOTHING"), "Consulted id = 2 [id]"),
        (
            postgres("BEGIN INSERT INTO t VALUES (x); EXCEPTION WHEN unique_violation THEN NULL; END"),
            "Consulted id = 1 [id]",
        ),
        (postgres("INSERT INTO t VALUES (x)"), ""),
    ] {
        let shown = format!("{code:?}");
        assert_eq!(searches("CALL p(1, 2)", vec![("p", Definition::Routine(code))]), expected, "{shown}");
    }
}

#[test]
fn a_procedure_with_outputs_may_change_what_it_is_passed() {
    for (has_outputs, expected) in [(false, "Locked id = 1 [id]"), (true, "Locked ? [id]")] {
        let outer = Definition::Routine(mysql("CALL q(x); DELETE FROM t WHERE id = x"));
        let inner = Definition::Routine(Routine { has_outputs, ..mysql("SET x = 5") });
        assert_eq!(searches("CALL p(1, 2)", vec![("p", outer), ("q", inner)]), expected);
    }
}

#[test]
fn a_trigger_gets_the_values_of_its_rows() {
    let trigger = |timing, body: &str| {
        let routine = routine(code_of_body(body, &[]), ["k", "m"]);
        ("u", Definition::Trigger(Trigger { routine, events: vec![Event::Insert, Event::Update], timing }))
    };
    for (statement, before, expected) in [
        ("INSERT INTO u VALUES (1, 5), (2, 5)", "RETURN NEW", "Locked id = 1 [id]; Locked id = 2 [id]"),
        (
            "WITH w AS (INSERT INTO u (m, k) VALUES (5, $1) RETURNING k) TABLE w",
            "NEW.m := 0; RETURN NEW",
            "Locked id = $1 [id]",
        ),
        ("UPDATE u SET m = 0 WHERE k = 3", "RETURN NEW", "Locked id = 3 [id]"),
        ("UPDATE u SET k = 4 WHERE k = 3", "RETURN NEW", "Locked ? [id]"),
        ("INSERT INTO u VALUES (1)", "NEW.k := 2; RETURN NEW", "Locked ? [id]"),
        ("INSERT INTO u VALUES (1)", "RETURN changed(NEW)", "Locked ? [id]"),
        ("INSERT INTO u SELECT 1", "RETURN NEW", "Locked ? [id]"),
        ("DELETE FROM u", "RETURN NEW", ""),
    ] {
        let triggers = vec![
            trigger(Timing::Before, before),
            trigger(Timing::After, "DELETE FROM t WHERE id = NEW.k; RETURN NULL"),
        ];
        assert_eq!(searches(statement, triggers), expected, "{statement} after {before}");
    }
}

#[test]
fn a_search_on_a_view_is_one_on_its_tables() {
    for (query, expected) in [
        ("SELECT id, a FROM t WHERE b = 1", "Locked id = 7 AND b = 1 [id b]"),
        ("SELECT a AS id FROM t WHERE b = 1", "Consulted b = 1 [*]"),
        ("SELECT id FROM t LIMIT 5", "Consulted ? [*]"),
    ] {
        let view = Definition::View(View::of(&outline(query, true).unwrap()));
        assert_eq!(searches("DELETE FROM v WHERE id = 7", vec![("v", view)]), expected, "{query}");
    }
    let namesake = Definition::View(View::of(&outline("SELECT id FROM data.t WHERE b = 1", true).unwrap()));
    assert_eq!(searches("DELETE FROM t WHERE id = 7", vec![("t", namesake)]).matches("Locked").count(), 2);
}

#[test]
fn only_the_claimed_jobs_are_exempt() {
    for (body, expected) in [
        ("UPDATE t SET a = 1 WHERE id = (SELECT id FROM t WHERE a = 0 LIMIT 1 FOR UPDATE SKIP LOCKED)", ""),
        (
            "WITH job AS (SELECT id FROM t FOR UPDATE SKIP LOCKED) DELETE FROM t USING job WHERE job.id = t.id",
            "",
        ),
        ("SELECT id INTO z FROM t LIMIT 1 FOR UPDATE SKIP LOCKED; DELETE FROM t WHERE id = z", ""),
        ("FOR r IN SELECT id FROM t FOR UPDATE SKIP LOCKED LOOP DELETE FROM t WHERE id = r.id; END LOOP", ""),
        ("SELECT a INTO z FROM t FOR UPDATE SKIP LOCKED; DELETE FROM t WHERE a = z", "Locked ? [a]"),
        (
            "UPDATE t SET a = 0 WHERE a = 2; SELECT id INTO z FROM t FOR UPDATE SKIP LOCKED",
            "Locked a = 2 [a]",
        ),
    ] {
        assert_eq!(
            searches("CALL p(1, 2)", vec![("p", Definition::Routine(postgres(body)))]),
            expected,
            "{body}"
        );
    }
}
