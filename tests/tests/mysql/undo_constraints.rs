//! Rollbacks that a unique key, a foreign key or a CHECK would block, although nobody else has written.

use crate::case::{check, check_on};
use atone_tests::servers::Kind;

#[tokio::test]
async fn swapped_unique_values() {
    let tables = "CREATE TABLE photo (id INT PRIMARY KEY, place INT NOT NULL UNIQUE);
INSERT INTO photo VALUES (1, 1), (2, 2), (3, 3), (4, 4);
CREATE TABLE vote (id INT PRIMARY KEY, photo INT, FOREIGN KEY (photo) REFERENCES photo (id) ON DELETE CASCADE);
INSERT INTO vote VALUES (1, 1), (3, 3), (4, 4);";
    let statements = [
        "REPLACE INTO photo VALUES (1, 2), (2, 1)",
        "INSERT INTO photo VALUES (3, 0), (4, 3), (3, 4) ON DUPLICATE KEY UPDATE place = VALUES(place)",
    ];
    check("swapped_uniques", tables, &statements).await;
}

#[tokio::test]
async fn a_cascaded_key_that_changes_only_its_letter_case() {
    let tables = "CREATE TABLE login (name VARCHAR(9) PRIMARY KEY);
CREATE TABLE perk (id INT PRIMARY KEY, name VARCHAR(9), FOREIGN KEY (name) REFERENCES login (name) ON UPDATE CASCADE);
INSERT INTO login VALUES ('Ann');
INSERT INTO perk VALUES (1, 'Ann');";
    check("letter_case", tables, &["UPDATE login SET name = LOWER(name)"]).await;
}

#[tokio::test]
async fn children_that_are_older_than_their_parent() {
    for action in ["CASCADE", "RESTRICT"] {
        let tables = format!("CREATE TABLE plan (id INT PRIMARY KEY);
CREATE TABLE fee (id INT PRIMARY KEY, plan INT, FOREIGN KEY (plan) REFERENCES plan (id) ON DELETE {action} ON UPDATE {action});
INSERT INTO plan VALUES (1);
SET foreign_key_checks = 0;
INSERT INTO fee VALUES (7, 7), (8, 8);");
        let statements = [
            "SET foreign_key_checks = 0",
            "INSERT INTO fee VALUES (9, 9)",
            "INSERT INTO plan VALUES (9), (10)",
            "SET foreign_key_checks = 1",
            "INSERT INTO plan VALUES (8)",
            "UPDATE plan SET id = 7 WHERE id = 1",
        ];
        check("older_children", &tables, &statements).await;
    }
}

/// MySQL validates the stored rows whenever a CHECK is added or enforced.
#[tokio::test]
async fn old_rows_that_violate_a_check() {
    let tables = "CREATE TABLE t (id INT PRIMARY KEY, n INT, CHECK (n > 0));
SET check_constraint_checks = 0;
INSERT INTO t VALUES (1, 0), (2, 0);";
    let statements = ["UPDATE t SET n = 1 WHERE id = 1", "DELETE FROM t WHERE id = 2", "UPDATE t SET n = -1"];
    check_on(Kind::Maria, "violated_check", tables, &statements).await;
}
