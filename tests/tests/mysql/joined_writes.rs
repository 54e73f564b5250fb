//! UPDATE and DELETE with aliases, joins, several targets, hints, partitions and WITH.

use crate::case::{check, check_on, schema};
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE emp (id INT PRIMARY KEY, grade INT, pay DECIMAL(12, 2), name VARCHAR(9) UNIQUE);
INSERT INTO emp VALUES (1, 1, 100, 'a'), (2, 1, 200, 'b'), (3, 2, 300, 'c'), (4, 9, 400, 'd'), (5, 9, 500, 'e'), (6, 8, 0, 'f');
CREATE TABLE merit (id INT PRIMARY KEY, grade INT, pct DECIMAL(6, 4), KEY by_grade (grade));
INSERT INTO merit VALUES (1, 1, 0.5), (2, 1, 0.5), (3, 2, 0.25), (4, 7, 0), (5, 6, 0);
CREATE TABLE part (id INT PRIMARY KEY, v INT) PARTITION BY RANGE (id) (PARTITION p0 VALUES LESS THAN (10), PARTITION p1 VALUES LESS THAN MAXVALUE);
INSERT INTO part VALUES (1, 1), (2, 2), (11, 11);
CREATE VIEW grades AS SELECT DISTINCT grade FROM merit;
";

#[tokio::test]
async fn one_table_with_aliases_hints_and_partitions() {
    let statements = [
        "DELETE e FROM emp e WHERE e.id = 1",
        "DELETE FROM e USING emp AS e WHERE e.id IN (SELECT id FROM merit WHERE pct = 0.25)",
        "UPDATE emp FORCE INDEX (PRIMARY) SET pay = 1 WHERE id = 2",
        "UPDATE LOW_PRIORITY merit m USE INDEX FOR ORDER BY (by_grade) SET m.pct = 0.1 ORDER BY grade, id LIMIT 1",
        "UPDATE part PARTITION (p0) SET v = v + 1",
        "DELETE QUICK FROM part PARTITION (p1)",
        "INSERT INTO part PARTITION (p1) VALUES (12, 0)",
        "UPDATE IGNORE emp SET name = 'z' WHERE grade = 9",
        "UPDATE IGNORE emp SET id = id + 1 WHERE id IN (2, 4)",
        "DELETE IGNORE FROM merit WHERE id = 4",
    ];
    check("one_table", TABLES, &statements).await;
}

#[tokio::test]
async fn updates_of_joins() {
    let statements = [
        "UPDATE emp e JOIN merit m ON e.grade = m.grade SET e.pay = e.pay * 2, m.pct = m.pct / 2",
        "UPDATE emp a LEFT JOIN merit m ON a.grade = m.grade SET m.pct = 0, a.pay = a.id",
        "UPDATE emp a JOIN emp b ON a.id = b.id + 3 SET a.pay = b.pay",
        "UPDATE emp, merit SET pay = 7, pct = 0.75 WHERE emp.id = 1 AND merit.id = 4",
        "UPDATE emp JOIN (SELECT grade, COUNT(*) AS n FROM merit GROUP BY grade) c USING (grade) SET pay = c.n",
        "UPDATE emp JOIN grades USING (grade) SET name = CONCAT(name, 'x') WHERE id IN (SELECT id FROM part)",
        "UPDATE emp JOIN merit USING (id) SET pay = pay WHERE id > 1",
        "UPDATE emp JOIN merit USING (id) SET pay = 1 WHERE id > 100",
        "UPDATE emp JOIN merit USING (id) SET name = 'same'",
    ];
    check("join_updates", TABLES, &statements).await;
}

#[tokio::test]
async fn deletes_from_joins() {
    let statements = [
        "DELETE e FROM emp e JOIN merit m ON m.grade = e.grade WHERE e.id = 1",
        "DELETE e, m FROM emp e LEFT JOIN merit m ON m.grade = e.grade WHERE e.id IN (2, 6)",
        "DELETE FROM merit.* USING merit LEFT JOIN emp USING (grade) WHERE emp.id IS NULL",
        "DELETE a FROM emp a, emp b WHERE a.grade = b.grade AND a.id > b.id",
    ];
    check("join_deletes", TABLES, &statements).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn with_before_a_write() {
    let statements = [
        "WITH c AS (SELECT 1 AS id) UPDATE emp SET pay = 5 WHERE id IN (SELECT id FROM c)",
        "WITH c (id) AS (SELECT 2), d AS (SELECT 3 AS n) UPDATE emp JOIN c USING (id), d SET pay = d.n",
        "WITH RECURSIVE c AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM c WHERE n < 3) DELETE m FROM merit m JOIN c ON c.n = m.id",
        "WITH c AS (SELECT 4 AS id) DELETE FROM emp WHERE id IN (SELECT id FROM c)",
    ];
    check_on(Kind::MySql, "with_writes", TABLES, &statements).await;
}

#[tokio::test]
async fn a_join_with_parameters() {
    let schema = schema("join_parameters", TABLES).await;
    for kind in Kind::mysql_servers() {
        let (before, mut conn) = (schema.dump(kind).await, schema.app(kind).await);
        sql::begin(&mut conn).await.unwrap();
        let update = "UPDATE emp e JOIN merit m ON m.grade = e.grade + ? SET e.pay = ? WHERE e.name <> ?";
        conn.exec_drop(update, (1, 55, "b")).await.unwrap();
        assert_eq!(conn.affected_rows(), 1, "{kind:?}");
        assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
    }
}
