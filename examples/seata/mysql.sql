CREATE TABLE purchase (id INT PRIMARY KEY, item INT NOT NULL);
CREATE TABLE stock (item INT PRIMARY KEY, sold INT NOT NULL);
INSERT INTO stock WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50) SELECT i, 0 FROM n;
CREATE TABLE undo_log (xid VARCHAR(128), branch_id BIGINT, context VARCHAR(128), rollback_info LONGBLOB, log_status INT, log_created DATETIME(6), log_modified DATETIME(6), PRIMARY KEY (xid, branch_id));
