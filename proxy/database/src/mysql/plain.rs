//! Decides whether a MySQL or MariaDB table has only features that the undo is known to handle. It compares the words of SHOW
//! CREATE TABLE with the lists below. `created` is always the output of that statement.
//!
//! The generated test of the undo covers each of these words. A table with any other word is refused, so a feature of a future release
//! is refused until it is listed. The types are listed in `ColumnKind::of_mysql_type`, and the expressions in `super::expressions`.

use atone_sql::{
    mysql::sql::{SqlMode, tokens},
    token::Kind,
};

/// The words that a column's definition may have.
const OF_COLUMNS: &str = "UNSIGNED ZEROFILL NOT NULL DEFAULT CHARACTER SET COLLATE AUTO_INCREMENT ON UPDATE COMMENT INVISIBLE \
    GENERATED ALWAYS AS STORED VIRTUAL CHECK SRID REF_SYSTEM_ID COMPRESSED";

/// The words that the definition of an index or constraint may have.
const OF_KEYS: &str = "PRIMARY UNIQUE KEY FULLTEXT SPATIAL USING BTREE HASH WITH PARSER IGNORED KEY_BLOCK_SIZE CONSTRAINT FOREIGN \
    REFERENCES DELETE CASCADE RESTRICT NO ACTION ENFORCED PERIOD FOR";

/// The words that a table's options may have. They say only how and where the rows are stored.
const OF_TABLES: &str = "ENGINE CHARSET ROW_FORMAT STATS_PERSISTENT STATS_AUTO_RECALC STATS_SAMPLE_PAGES MAX_ROWS MIN_ROWS \
    AVG_ROW_LENGTH PACK_KEYS CHECKSUM DELAY_KEY_WRITE PAGE_CHECKSUM TRANSACTIONAL PAGE_COMPRESSED PAGE_COMPRESSION_LEVEL COMPRESSION \
    ENCRYPTION ENCRYPTED ENCRYPTION_KEY_ID TABLESPACE STORAGE DISK DATA DIRECTORY AUTOEXTEND_SIZE \
    PARTITION BY RANGE LIST COLUMNS LINEAR ALGORITHM PARTITIONS SUBPARTITION SUBPARTITIONS";

/// The words after which a value follows. That value may be any word, as in `COLLATE latin1_bin`, and need not be listed.
const BEFORE_VALUES: &str = "DEFAULT UPDATE SET COLLATE";

fn is_among(word: &str, list: &str) -> bool {
    list.split_ascii_whitespace().any(|listed| listed.eq_ignore_ascii_case(word))
}

/// The definition with the contents of its version comments as ordinary words. This also removes `/*` and `*/` from within
/// strings. That is harmless, because the caller ignores the contents of strings.
fn without_comment_marks(created: &str) -> String {
    let mut parts = created.split("/*");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        text.push(' ');

        // Drop the mark of a version comment, as in `/*!80023` or `/*M!100301`, and MariaDB's note on an old time format.
        let part = part.strip_prefix(" mariadb-5.3").unwrap_or(part);
        text.push_str(
            part.trim_start_matches(['M', '!']).trim_start_matches(|char: char| char.is_ascii_digit()),
        );
    }
    text.replace("*/", " ")
}

/// Why a table with this definition is refused, if it has something that is not listed.
pub(super) fn unlisted_property(created: &str) -> Option<String> {
    let text = without_comment_marks(created);
    let sql = text.as_bytes();
    let Ok(all) = tokens(sql, SqlMode::default()) else {
        return Some("the proxy cannot read its definition".to_owned());
    };
    let mut depth = 0;
    // The definitions of columns and keys are in the first parentheses. All others have arguments, expressions or partitions.
    let mut groups = 0;
    for (at, token) in all.iter().enumerate() {
        if token.is_punct(sql, b'(') {
            groups += usize::from(depth == 0);
            depth += 1;
        } else if token.is_punct(sql, b')') {
            depth -= 1;
        }

        // Look only at the column and key definitions, and at the table's options. Skip `CREATE TABLE name` and all other
        // parentheses.
        let is_in_definitions = depth == 1 && groups == 1;
        let is_in_options = depth <= 0 && groups > 0;
        if !is_in_definitions && !is_in_options {
            continue;
        }
        let word = text[token.span()].trim_matches('`');
        let previous = &all[at - 1];
        let starts_definition =
            |at: usize| depth == 1 && (all[at - 1].is_punct(sql, b'(') || all[at - 1].is_punct(sql, b','));
        // InnoDB accepts only ascending values in this column, so a deleted row could not come back.
        if starts_definition(at) && word == "FTS_DOC_ID" {
            return Some(
                "it has the column FTS_DOC_ID, which takes no old value again. Drop or rename that column"
                    .to_owned(),
            );
        }
        // MariaDB puts the name of a storage engine's option in quotes.
        let is_option =
            token.kind == Kind::Quoted && all.get(at + 1).is_some_and(|next| next.is_punct(sql, b'='));

        // A word needs no listing if it is a column's type, which is checked elsewhere, or the value of an option.
        let is_type = previous.kind == Kind::Quoted && starts_definition(at - 1);
        let follows_keyword =
            depth == 1 && previous.kind == Kind::Word && is_among(&text[previous.span()], BEFORE_VALUES);
        let is_value = previous.is_punct(sql, b'=') || follows_keyword;
        let is_listed = [OF_COLUMNS, OF_KEYS, OF_TABLES].iter().any(|list| is_among(word, list));
        if (token.kind == Kind::Word || is_option) && !is_type && !is_value && !is_listed {
            return Some(format!(
                "its definition has {word}, whose effect on an undo is not known. Remove that, or set mode = \"auto\""
            ));
        }
    }
    None
}

/// Why a table is refused on MariaDB, if a hash index or a virtual column reads one of its stored generated columns of a long
/// type.
///
/// To delete a row, the server computes such a column into a buffer that the next INSERT then uses too. That INSERT stores a mix of both
/// values, and an undo often deletes one row and inserts another.
pub(super) fn recomputed_long_column(created: &str) -> Option<String> {
    let is_long = |line: &&str| {
        let kind = line.split_once("` ").and_then(|(_, rest)| rest.split(' ').next()).unwrap_or_default();
        kind.ends_with("text") || kind.ends_with("blob")
    };

    // Find a stored generated column of a long type whose name occurs in a virtual column or a hash index.
    let stored = created.lines().filter(|line| line.contains(") STORED")).filter(is_long);
    let readers = Vec::from_iter(
        created.lines().filter(|line| line.contains(") VIRTUAL") || line.contains(") USING HASH")),
    );
    let mut names =
        stored.filter_map(|line| line.trim_start().split_inclusive("` ").next()).map(str::trim_end);
    let name = names.find(|name| readers.iter().any(|line| line.contains(name)))?;
    Some(format!(
        "a unique hash or a virtual column reads its generated column {name}, for which MariaDB can then store a wrong value. \
         Make that column a VARCHAR"
    ))
}

#[cfg(test)]
mod tests {
    use super::unlisted_property;

    fn refusal(column: &str, options: &str) -> Option<String> {
        unlisted_property(&format!(
            "CREATE TABLE `t` (\n  `id` int(11) NOT NULL,\n  `c` {column},\n  PRIMARY KEY (`id`)\n) ENGINE=InnoDB{options}"
        ))
    }

    #[test]
    fn a_word_of_a_future_release_refuses_the_table_wherever_it_stands() {
        for (column, options) in [
            ("text NEW_WORD", ""),
            ("text DEFAULT NULL /*!90700 NEW_WORD POLICY `p` */", ""),
            ("text /*M!130001 NEW_WORD*/ DEFAULT 'a'", ""),
            ("text", " NEW_WORD=1"),
            ("text", " DEFAULT CHARSET=utf8mb4 `NEW_WORD`='ON'"),
            ("int", "\n/*!50100 PARTITION BY NEW_WORD (`id`) */"),
        ] {
            assert!(
                refusal(column, options).is_some_and(|why| why.contains("NEW_WORD")),
                "{column}{options}"
            );
        }
    }

    #[test]
    fn a_long_generated_column_is_refused_only_with_a_reader() {
        let is_refused = |kind: &str, reader: &str| {
            let created = format!(
                "CREATE TABLE `t` (\n  `g` {kind} GENERATED ALWAYS AS (ifnull(`c`,'a')) STORED,\n  {reader}\n)"
            );
            super::recomputed_long_column(&created).is_some()
        };
        assert!(is_refused("longtext", "UNIQUE KEY `u` (`g`,`n`) USING HASH"));
        assert!(is_refused("blob", "`v` int(11) GENERATED ALWAYS AS (octet_length(`g`)) VIRTUAL"));
        assert!(!is_refused("varchar(9)", "UNIQUE KEY `u` (`g`) USING HASH"));
        assert!(!is_refused("text", "UNIQUE KEY `u` (`c`) USING HASH"));
        assert!(!is_refused("text", "KEY `u` (`g`(9))"));
    }

    #[test]
    fn values_names_and_comments_are_no_properties() {
        for column in [
            "varchar(9) CHARACTER SET koi8r COLLATE koi8r_bin DEFAULT 'NEW /* WORD' COMMENT 'it''s */ NEW'",
            "datetime(3) DEFAULT current_timestamp(3) ON UPDATE current_timestamp(3)",
            "enum('new','word') DEFAULT NULL",
            "int GENERATED ALWAYS AS (new_word(`id`)) STORED",
        ] {
            assert_eq!(refusal(column, " ROW_FORMAT=COMPACT COMMENT='NEW'"), None, "{column}");
        }
    }
}
