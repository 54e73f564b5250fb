//! The forms of sample triggers.

use super::{AssignmentEffect::*, Inputs::*, *};
use crate::mysql::sql::SqlMode;

fn source(body: &str) -> TriggerSource {
    let sql = format!("CREATE DEFINER=`dba`@`%` TRIGGER g BEFORE UPDATE ON t FOR EACH ROW {body}");
    TriggerSource::read(&sql, SqlMode::default(), "atone").expect(body)
}

#[test]
fn an_assignment_is_classified_with_its_conditions() {
    for (body, effect, inputs) in [
        ("SET NEW.c = NOW(3)", Stamps, Environment),
        ("BEGIN SET `new`.`C` := (CURRENT_TIMESTAMP); END", Stamps, Environment),
        ("SET NEW.c = NOW() + INTERVAL 1 DAY", Overwrites, Environment),
        ("IF NEW.a = 2 THEN SET NEW.c = NOW(); END IF", Overwrites, Environment),
        ("b: BEGIN IF NEW.a THEN LEAVE b; END IF; SET NEW.c = NOW(); END b", Transforms, Anything),
        ("BEGIN DECLARE now INT DEFAULT OLD.a; SET NEW.c = now; END", Overwrites, Anything),
        ("SET NEW.c = UNIX_TIMESTAMP(NEW.a)", Overwrites, NewRow),
        ("SET NEW.c = IFNULL(OLD.c, 0) + 1", Increments, Anything),
        ("SET NEW.c = OLD.a + 1", Overwrites, Anything),
        ("SET NEW.c = OLD.c + 1 + NEW.a", Overwrites, Anything),
        ("SET NEW.c = LOWER(TRIM(NEW.c))", Transforms, NewRow),
        ("SET NEW.c = shop.lower(NEW.c)", Transforms, Anything),
        ("SET NEW.c = (SELECT 1)", Overwrites, Anything),
        ("IF (NEW.c IS NULL) THEN SET NEW.c = UUID(); END IF", FillsNull, Environment),
        ("IF NEW.c IS NULL OR NEW.c = '' THEN SET NEW.c = UUID(); END IF", FillsEmpty, Environment),
        ("IF NEW.c IS NULL THEN DO 0; ELSE SET NEW.c = 1; END IF", Overwrites, NewRow),
        ("IF OLD.a THEN DO 0; ELSEIF NEW.a THEN SET NEW.c = 1; END IF", Overwrites, Anything),
    ] {
        let found = source(body).form.expect(body).assignments.remove(0);
        assert_eq!((&*found.column, found.effect, found.inputs), ("c", effect, inputs), "{body}");
    }
}

#[test]
fn a_branch_has_the_conditions_of_those_before_it() {
    let body = "CASE NEW.a WHEN 1 THEN DO 0; WHEN CASE WHEN NEW.end THEN 2 END THEN SET NEW.c = 0; END CASE";
    assert_eq!(
        source(body).form.unwrap().assignments[0].condition,
        "((NEW.a) = (1)) IS NOT TRUE AND ((NEW.a) = (CASE WHEN NEW.end THEN 2 END)) IS TRUE"
    );
}

#[test]
fn only_a_body_that_is_wholly_inside_the_condition_skips_the_undo() {
    let body = "BEGIN DECLARE CONTINUE HANDLER FOR NOT FOUND, SQLSTATE '23000' BEGIN END; \
        REPEAT INSERT INTO log SET n = 1; UNTIL TRUE END REPEAT; WHILE 0 DO DO 0; END WHILE; END";
    let converted = &source(body).conversion("g")[4];
    let skips = |sql: &str, user| {
        TriggerSource::read(sql, SqlMode::default(), user).unwrap().form.unwrap().skips_undo
    };
    assert!(skips(converted, "atone"));
    assert!(!skips(converted, "Atone") && !skips(converted, "aton"));
    assert!(!skips(&converted.replace("\nEND IF", "ELSE SET NEW.c = 1; END IF"), "atone"));
    let in_block = converted.replace("\nIF @", " BEGIN IF @");
    assert!(skips(&format!("{in_block}; END"), "atone"));
    assert!(!skips(&format!("{in_block}; IF 1 THEN SET NEW.c = 1; END IF; END"), "atone"));
}

#[test]
fn only_an_insert_without_an_update_appends() {
    for (body, appends) in [
        ("INSERT INTO log (a) VALUES (NEW.update)", true),
        ("INSERT IGNORE log SELECT 1", true),
        ("INSERT INTO log VALUES (1) ON DUPLICATE KEY UPDATE a = 1", false),
        ("REPLACE INTO log VALUES (1)", false),
        ("DELETE FROM log", false),
    ] {
        assert_eq!(source(body).form.unwrap().writes[0].appends(), appends, "{body}");
    }
}

#[test]
fn an_inserts_columns_are_those_of_its_column_list() {
    for (body, expected) in [
        ("INSERT INTO log (a, log.B) VALUES (1, 2)", Some("a b")),
        ("INSERT INTO log (a) (SELECT MAX(v) FROM u)", Some("a")),
        ("INSERT INTO log SET a = 1", Some("a")),
        ("INSERT INTO log PARTITION (p1) VALUES (1)", None),
        ("INSERT INTO log WITH c AS (SELECT 1) SELECT * FROM c", None),
    ] {
        let kind = source(body).form.unwrap().writes.remove(0).kind;
        let TriggerWriteKind::Insert { columns, .. } = kind else { panic!("{body}") };
        assert_eq!(columns.map(|names| names.join(" ")).as_deref(), expected, "{body}");
    }
}
