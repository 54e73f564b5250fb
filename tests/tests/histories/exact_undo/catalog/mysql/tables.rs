//! Builds a random table by trying statements, of which the server takes those that fit together.

use super::{grammar::Grammar, values::Value};
use mysql_async::{Conn, prelude::Queryable};
use rand::prelude::*;

/// The attributes that have more than one word.
const ATTRIBUTES: [&str; 7] = [
    "NOT NULL",
    "NOT NULL",
    "DEFAULT 1",
    "DEFAULT NOW() ON UPDATE NOW()",
    "COMMENT 'a note'",
    "NOT NULL SRID 0",
    "REF_SYSTEM_ID = 4326",
];

/// Further definitions for the column `#`.
const DEFINITIONS: [&str; 16] = [
    "ADD UNIQUE (#)",
    "ADD UNIQUE (#(2))",
    "ADD UNIQUE (#, n) USING HASH",
    "ADD KEY (#)",
    "ADD KEY (#) USING BTREE KEY_BLOCK_SIZE = 4 COMMENT 'a note'",
    "ADD KEY (#) INVISIBLE",
    "ADD KEY (#) IGNORED",
    "ADD FULLTEXT (#)",
    "ADD FULLTEXT (#) WITH PARSER ngram",
    "ADD SPATIAL (#)",
    "ADD CHECK (# <> '2' OR n >= 0)",
    "ADD CHECK (# > 1) NOT ENFORCED",
    "ADD parent INT, ADD FOREIGN KEY (parent) REFERENCES $ (id) ON DELETE SET NULL ON UPDATE NO ACTION",
    "PARTITION BY LINEAR KEY ALGORITHM = 1 () PARTITIONS 2",
    "PARTITION BY RANGE COLUMNS (id) SUBPARTITION BY HASH (id) SUBPARTITIONS 2 \
     (PARTITION low VALUES LESS THAN (3), PARTITION high VALUES LESS THAN (MAXVALUE))",
    "ADD starts DATE DEFAULT '2025-01-01', ADD ends DATE DEFAULT '2026-01-01', ADD PERIOD FOR span (starts, ends)",
];

/// The expressions of a generated column that reads the column `#`.
const EXPRESSIONS: [&str; 10] = [
    "#",
    "#",
    "#",
    "CONCAT(#, 'x')",
    "IFNULL(#, 'live')",
    "# + n",
    "# * 2",
    "# - 1",
    "# / 3",
    "LOWER(LEFT(#, 2))",
];

/// What a trigger appends to a history, from the column `#` of the row `$`.
const HISTORY_VALUES: [&str; 8] = [
    "$.#",
    "$.#",
    "IFNULL($.#, 0)",
    "NEW.# - OLD.#",
    "CONCAT('was ', $.#)",
    "JSON_OBJECT('v', $.#)",
    "IF($.# > 1, 1, 0)",
    "$.# * 100",
];

pub(super) struct Column {
    pub name: String,
    /// The catalog's `DATA_TYPE`.
    pub data_type: String,
    pub is_generated: bool,
    pub is_virtual: bool,
}

pub(super) struct Table {
    pub name: String,
    /// The statements that have made and filled it.
    pub script: Vec<String>,
    pub columns: Vec<Column>,
    /// Triggers keep the sum of its column `n` in an excluded table.
    pub has_total: bool,
}

impl Table {
    /// The columns that a write may assign.
    pub(super) fn written(&self) -> Vec<&Column> {
        let is_written =
            |column: &&Column| ["id", "n"].contains(&&*column.name) || column.name.starts_with('c');
        self.columns.iter().filter(is_written).collect()
    }
}

/// A random type, as SQL.
pub(super) fn random_type(rng: &mut StdRng, grammar: &Grammar) -> String {
    // Times are few among the types, and are converted in the most ways.
    let spelling = match rng.random_range(0..10) {
        0 => ["TIME", "DATE", "DATETIME", "DATETIME(3)", "TIMESTAMP NULL"].choose(rng).unwrap(),
        1 => ["VARCHAR(#)", "JSON", "LONGTEXT"].choose(rng).unwrap(),
        _ => &**grammar.types.choose(rng).unwrap().choose(rng).unwrap(),
    };
    let length = rng.random_range(2..7);
    spelling.replace('#', &length.to_string()).replace('$', &rng.random_range(0..3).to_string())
}

/// The session that builds one table.
pub(super) struct Builder<'a> {
    pub conn: &'a mut Conn,
    pub rng: &'a mut StdRng,
    pub grammar: &'a Grammar,
    pub table: Table,
}

impl Builder<'_> {
    /// Runs a statement, and returns whether the server has taken it.
    async fn attempt(&mut self, sql: String) -> bool {
        let passes = self.conn.query_drop(&sql).await.is_ok();
        self.table.script.extend(passes.then_some(sql));
        passes
    }

    async fn alter(&mut self, change: &str) -> bool {
        self.attempt(format!("ALTER TABLE {} {change}", self.table.name)).await
    }

    /// A type with attributes. Those that do not fit it are left out on a second attempt.
    fn definitions(&mut self) -> [String; 2] {
        let plain = random_type(self.rng, self.grammar);
        let mut full = plain.clone();
        if ["CHAR", "TEXT", "ENUM", "SET"].iter().any(|text| plain.contains(text))
            && self.rng.random_bool(0.6)
        {
            full += &format!(
                " COLLATE {}",
                self.grammar.collations.choose(self.rng).unwrap().choose(self.rng).unwrap()
            );
        }
        match self.rng.random_range(0..5) {
            0 => full += &format!(" {}", self.grammar.column_attributes.choose(self.rng).unwrap()),
            1 => full += &format!(" {}", ATTRIBUTES.choose(self.rng).unwrap()),
            _ => {}
        }
        [full, plain]
    }

    async fn define(&mut self, verb: &str, column: &str) {
        for definition in self.definitions() {
            if self.alter(&format!("{verb} {column} {definition}")).await {
                return;
            }
        }
    }

    async fn read_columns(&mut self) {
        let query = "SELECT COLUMN_NAME, DATA_TYPE, IFNULL(GENERATION_EXPRESSION, '') <> '', EXTRA LIKE '%VIRTUAL%' \
             FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = ? ORDER BY ORDINAL_POSITION LIMIT 100";
        let column =
            |(name, data_type, is_generated, is_virtual): (String, String, Option<bool>, Option<bool>)| {
                Column {
                    name,
                    data_type,
                    is_generated: is_generated == Some(true),
                    is_virtual: is_virtual == Some(true),
                }
            };
        self.table.columns = self.conn.exec_map(query, (&self.table.name,), column).await.unwrap();
    }

    fn any_column(&mut self) -> String {
        format!("c{}", self.rng.random_range(0..2))
    }

    /// `may_index_virtual`: the server's own threads compute a virtual column as this session does.
    pub(super) async fn build(mut self, may_index_virtual: bool) -> Table {
        // The columns, and a key: a number, a column of any type, or none.
        let name = self.table.name.clone();
        let key = self.rng.random_range(0..10);
        let id =
            ["id INT PRIMARY KEY", "id INT AUTO_INCREMENT PRIMARY KEY"].get(key / 3).unwrap_or(&"id INT");
        assert!(self.attempt(format!("CREATE TABLE {name} ({id}, n INT DEFAULT 0)")).await);
        for column in ["c0", "c1"] {
            self.define("ADD", column).await;
        }
        if (6..9).contains(&key) && !self.alter("ADD PRIMARY KEY (c0)").await {
            self.alter("ADD PRIMARY KEY (id)").await;
        }

        // Options, indexes and expressions.
        if self.rng.random_bool(0.4) {
            let option = self.grammar.table_options.choose(self.rng).unwrap();
            self.alter(option).await;
        }
        for _ in 0..self.rng.random_range(0..3) {
            let column = self.any_column();
            let definition = DEFINITIONS.choose(self.rng).unwrap().replace('#', &column).replace('$', &name);
            self.alter(&definition).await;
        }
        if self.rng.random_bool(0.35) {
            self.add_generated_column(may_index_virtual).await;
        }

        // The rows, and changes after which a column may hold what no statement could store.
        self.read_columns().await;
        for id in 1..=6 {
            let columns = self.table.written();
            let value = |column: &&Column| match &*column.name {
                "id" => id.to_string(),
                _ => Value::random(self.rng, &column.data_type).literal(),
            };
            let values = Vec::from_iter(columns.iter().map(value)).join(", ");
            let names = Vec::from_iter(columns.iter().map(|column| &*column.name)).join(", ");
            self.attempt(format!("INSERT IGNORE INTO {name} ({names}) VALUES ({values})")).await;
        }
        match self.rng.random_range(0..10) {
            0 => self.define("MODIFY", "c1").await,
            1 => {
                let kind = random_type(self.rng, self.grammar);
                self.alter(&format!("ADD c2 {kind} NOT NULL")).await;
            }
            2 if self
                .table
                .columns
                .iter()
                .any(|column| column.name == "c1" && column.data_type == "double") =>
            {
                self.alter("MODIFY c1 DOUBLE(10, 2)").await;
            }
            3 => self.add_history().await,
            4 => self.add_total().await,
            _ => {}
        }
        self.read_columns().await;
        self.table
    }

    async fn add_generated_column(&mut self, may_index_virtual: bool) {
        self.read_columns().await;
        let column = self.any_column();
        let expression = EXPRESSIONS.choose(self.rng).unwrap().replace('#', &column);
        // The type is often that of its input, without a length or a fraction.
        let input = self.table.columns.iter().find(|one| one.name == column).map(|one| one.data_type.clone());
        let is_stored = !may_index_virtual || self.rng.random();
        let storage = if is_stored { "STORED" } else { "VIRTUAL" };
        let kinds = [
            input.filter(|_| self.rng.random_bool(0.7)),
            Some(random_type(self.rng, self.grammar)),
            Some("VARCHAR(30)".into()),
        ];
        for kind in kinds.into_iter().flatten() {
            if self.alter(&format!("ADD g {kind} AS ({expression}) {storage}")).await {
                break;
            }
        }
        let index = ["ADD KEY (g)", "ADD UNIQUE (g, n)", "COMMENT 'no index'"].choose(self.rng).unwrap();
        self.alter(index).await;
    }

    /// Gives the table triggers that append one of its values to a column of a random type.
    async fn add_history(&mut self) {
        let name = self.table.name.clone();
        let column = *["n", "c0", "c1"].choose(self.rng).unwrap();
        let like = format!(
            "CREATE TABLE {name}_history (nr SERIAL PRIMARY KEY) SELECT {column} v FROM {name} LIMIT 0"
        );
        let kinds = [
            random_type(self.rng, self.grammar),
            "BIGINT".into(),
            "INT UNSIGNED".into(),
            "TEXT".into(),
            "JSON".into(),
        ];
        let own = format!(
            "CREATE TABLE {name}_history (nr SERIAL PRIMARY KEY, v {})",
            kinds.choose(self.rng).unwrap()
        );
        let create = if self.rng.random_bool(0.3) { like } else { own };
        self.attempt(create).await;
        let value = HISTORY_VALUES.choose(self.rng).unwrap().replace('#', column);
        for (event, row) in [("INSERT", "NEW"), ("UPDATE", "NEW"), ("DELETE", "OLD")] {
            let body = format!("INSERT INTO {name}_history (v) VALUES ({})", value.replace('$', row));
            self.attempt(format!(
                "CREATE TRIGGER {name}_{event} AFTER {event} ON {name} FOR EACH ROW {body}"
            ))
            .await;
        }
    }

    async fn add_total(&mut self) {
        let name = self.table.name.clone();
        self.table.has_total =
            self.attempt(format!("CREATE TABLE {name}_total (id INT PRIMARY KEY, v BIGINT)")).await;
        self.attempt(format!("INSERT INTO {name}_total VALUES (1, 0)")).await;
        for (event, terms) in [("INSERT", "+ NEW"), ("UPDATE", "+ NEW - OLD"), ("DELETE", "- OLD")] {
            let timing = if self.rng.random_bool(0.25) { "BEFORE" } else { "AFTER" };
            let terms = terms.replace("NEW", "IFNULL(NEW.n, 0)").replace("OLD", "IFNULL(OLD.n, 0)");
            let body = format!("UPDATE {name}_total SET v = v {terms} WHERE id = 1");
            self.attempt(format!(
                "CREATE TRIGGER {name}_{event} {timing} {event} ON {name} FOR EACH ROW {body}"
            ))
            .await;
        }
    }
}
