//! What a MySQL or MariaDB server offers for a table and a session.
//!
//! Neither has a list of its types or options. But both list their keywords, and prepare a CREATE TABLE without running it. So each
//! keyword is tried in each place.

use mysql_async::{Conn, prelude::Queryable};
use std::collections::BTreeMap;

/// The options of MariaDB's storage engine are no keywords.
const ENGINE_OPTIONS: [&str; 2] = ["PAGE_COMPRESSED = 1", "PAGE_COMPRESSED = 1 PAGE_COMPRESSION_LEVEL = 3"];

pub(super) struct Grammar {
    /// By the catalog's `DATA_TYPE`: its spellings, with `#` and `$` for a length and a scale.
    pub types: Vec<Vec<String>>,
    pub column_attributes: Vec<String>,
    pub table_options: Vec<String>,
    /// The collations of each character set.
    pub collations: Vec<Vec<String>>,
    pub sql_modes: Vec<String>,
}

/// The candidates with which the server can prepare this statement.
async fn accepted(conn: &mut Conn, statement: &str, candidates: impl Iterator<Item = String>) -> Vec<String> {
    let mut found = Vec::new();
    for candidate in candidates {
        let sql = statement.replace('%', &candidate.replace('#', "6").replace('$', "2"));
        if conn.query_drop(format!("PREPARE probe FROM '{}'", sql.replace('\'', "''"))).await.is_ok() {
            found.push(candidate);
        }
    }
    found
}

impl Grammar {
    /// The session must have a default schema.
    pub(super) async fn read(conn: &mut Conn) -> Self {
        let words = "SELECT UPPER(WORD) FROM information_schema.KEYWORDS WHERE WORD REGEXP '^[A-Za-z_0-9]+$' \
             UNION SELECT UPPER(PLUGIN_NAME) FROM information_schema.PLUGINS WHERE PLUGIN_TYPE = 'DATA TYPE' ORDER BY 1";
        let words: Vec<String> = conn.query(words).await.unwrap();
        let in_forms = |forms: &'static [&str]| {
            words.iter().flat_map(move |word| forms.iter().map(|form| form.replace('%', word)))
        };

        let labels = "%('a', 'A ', '1', 'ß')";
        let mut candidates = Vec::from_iter(in_forms(&["%", "%(#)", "%(#,$)"]));
        candidates.extend(words.iter().map(|word| labels.replace('%', word)));
        let mut types = BTreeMap::<String, Vec<String>>::new();
        for spelling in accepted(conn, "CREATE TABLE probe (c %)", candidates.into_iter()).await {
            let create = format!("CREATE TABLE probe (c {})", spelling.replace('#', "6").replace('$', "2"));
            if conn.query_drop(create).await.is_ok() {
                let name = "SELECT DATA_TYPE FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'probe'";
                types.entry(conn.query_first(name).await.unwrap().unwrap()).or_default().push(spelling);
                conn.query_drop("DROP TABLE probe").await.unwrap();
            }
        }

        let mut column_attributes = accepted(conn, "CREATE TABLE probe (c INT %)", in_forms(&["%"])).await;
        column_attributes.extend(accepted(conn, "CREATE TABLE probe (c TEXT %)", in_forms(&["%"])).await);
        let mut table_options =
            accepted(conn, "CREATE TABLE probe (c INT) %", in_forms(&["% = 1", "ROW_FORMAT = %"])).await;
        // MariaDB takes any name for an option of a storage engine, until it creates the table.
        if table_options.len() > words.len() / 4 {
            let mut real = Vec::from_iter(ENGINE_OPTIONS.map(String::from));
            for option in table_options {
                if conn.query_drop(format!("CREATE TEMPORARY TABLE probe (c INT) {option}")).await.is_ok() {
                    conn.query_drop("DROP TEMPORARY TABLE probe").await.unwrap();
                    real.push(option);
                }
            }
            table_options = real;
        }

        let listed = "SELECT CHARACTER_SET_NAME, COLLATION_NAME FROM information_schema.COLLATIONS \
             WHERE CHARACTER_SET_NAME IS NOT NULL ORDER BY 1, 2";
        let mut collations = BTreeMap::<String, Vec<String>>::new();
        for (charset, collation) in conn.query::<(String, String), _>(listed).await.unwrap() {
            collations.entry(charset).or_default().push(collation);
        }

        let mut sql_modes = Vec::new();
        for bit in 0..40 {
            if conn.query_drop(format!("SET sql_mode = {}", 1_u64 << bit)).await.is_ok() {
                sql_modes.extend(conn.query_first::<String, _>("SELECT @@sql_mode").await.unwrap());
            }
        }
        conn.query_drop("SET sql_mode = DEFAULT").await.unwrap();
        Self {
            types: types.into_values().collect(),
            column_attributes,
            table_options,
            collations: collations.into_values().collect(),
            sql_modes,
        }
    }
}
