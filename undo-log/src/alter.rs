//! Recognizes an additive ALTER TABLE, in either dialect. Undo records from before it still apply after it.

use crate::token::{Kind, Token};

/// Words that constrain or compute a column, or give it a type that cannot be captured.
const CONSTRAINING: &str = "UNIQUE PRIMARY KEY REFERENCES CHECK AUTO_INCREMENT SERIAL BIGSERIAL SMALLSERIAL GENERATED AS \
    VERSIONING VECTOR";
/// What ADD can add besides a column or a non-unique index.
const OTHER_OBJECTS: &str =
    "CONSTRAINT PRIMARY UNIQUE FOREIGN CHECK EXCLUDE NOT PARTITION PERIOD SYSTEM SPATIAL VECTOR (";
/// What may precede a parenthesis in a default. Other functions may write.
const HARMLESS_CALLS: &str = "DEFAULT NOW CURRENT_TIMESTAMP UUID GEN_RANDOM_UUID JSON_ARRAY JSON_OBJECT";
/// Words with which a new definition may change the stored bytes.
const CONVERTING: &str = "SET CHARSET COLLATE BINARY ASCII UNICODE BYTE ZEROFILL USING ARRAY [";

/// A new definition of an existing column. It is additive only if it [widens](Self::widens) the old one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redefinition {
    /// The column, without quotes. It is in lower case if it had none.
    pub column: String,
    words: Vec<String>,
}

/// The columns that these clauses of an ALTER TABLE redefine. `None` if a clause is certainly not additive.
pub fn additive(sql: &[u8], clauses: &[Token]) -> Option<Vec<Redefinition>> {
    let (words, mut depth, mut redefined) = (words(sql, clauses), 0, Vec::new());
    let words: Vec<&str> = words.iter().map(String::as_str).filter(|word| *word != ";").collect();
    let ends_clause = |word: &&str| {
        depth += i32::from(*word == "(") - i32::from(*word == ")");
        depth == 0 && *word == ","
    };
    for clause in words.split(ends_clause) {
        let (verb, rest) = clause.split_first()?;
        let rest = rest.strip_prefix(&["COLUMN"]).unwrap_or(rest);
        let (column, definition) = match (*verb, rest.strip_prefix(&["IF", "NOT", "EXISTS"]).unwrap_or(rest))
        {
            ("ALGORITHM" | "LOCK", rest) if rest.len() <= 2 => continue,
            ("ADD", [name, rest @ ..]) if !is_among(name, OTHER_OBJECTS) && may_be_omitted(rest) => continue,
            ("MODIFY", [name, rest @ ..])
            | ("ALTER", [name, "TYPE", rest @ ..] | [name, "SET", "DATA", "TYPE", rest @ ..]) => (name, rest),
            ("CHANGE", [old, name, rest @ ..]) if old == name => (name, rest),
            _ => return None,
        };
        let column = match column.starts_with(['`', '"']) {
            true => column.trim_matches(['`', '"']).to_owned(),
            false => column.to_ascii_lowercase(),
        };
        redefined.push(Redefinition { column, words: definition.iter().map(ToString::to_string).collect() });
    }
    Some(redefined)
}

impl Redefinition {
    /// Whether it can hold every value of the old definition, whose tokens start at its type.
    pub fn widens(&self, sql: &[u8], old: &[Token]) -> bool {
        let old = words(sql, old);
        let [old, new] = [&old, &self.words].map(|words| Vec::from_iter(words.iter().map(String::as_str)));
        let is_wider =
            capacity(&old).zip(capacity(&new)).is_some_and(|(old, new)| old.0 == new.0 && old.1 <= new.1);
        is_wider
            && !has_any(&new, CONSTRAINING)
            && !has_any(&new, CONVERTING)
            && !has_any(&old, "SET ZEROFILL AS [")
            && has_any(&old, "UNSIGNED") == has_any(&new, "UNSIGNED")
            && (is_not_null(&old) || !is_not_null(&new))
    }
}

/// Types whose values convert to each other exactly.
#[derive(PartialEq)]
enum Family {
    Integer,
    Text,
    /// With its scale.
    Decimal(u64),
}

/// A type's family, and its size within that.
fn capacity(definition: &[&str]) -> Option<(Family, u64)> {
    Some(match definition.strip_prefix(&["CHARACTER"]).unwrap_or(definition) {
        ["TINYINT", ..] => (Family::Integer, 1),
        ["SMALLINT" | "INT2", ..] => (Family::Integer, 2),
        ["MEDIUMINT", ..] => (Family::Integer, 3),
        ["INT" | "INTEGER" | "INT4", ..] => (Family::Integer, 4),
        ["BIGINT" | "INT8", ..] => (Family::Integer, 8),
        ["VARCHAR" | "VARYING", "(", length, ..] => (Family::Text, length.parse().ok()?),
        ["TEXT", "(", ..] => return None,
        ["TEXT" | "VARCHAR" | "VARYING", ..] => (Family::Text, u64::MAX - 2),
        ["MEDIUMTEXT", ..] => (Family::Text, u64::MAX - 1),
        ["LONGTEXT", ..] => (Family::Text, u64::MAX),
        ["DECIMAL" | "NUMERIC", "(", digits, ",", scale, ..] => {
            (Family::Decimal(scale.parse().ok()?), digits.parse().ok()?)
        }
        _ => return None,
    })
}

/// Whether an INSERT may omit a column with this definition. That holds for the rest of an index definition too.
fn may_be_omitted(definition: &[&str]) -> bool {
    let default =
        definition.iter().position(|word| *word == "DEFAULT").map_or(&[][..], |at| &definition[at..]);
    !has_any(definition, CONSTRAINING)
        && !has_any(definition, "PARTITION PARTITIONING")
        && (!default.is_empty() || !is_not_null(definition))
        && default.windows(2).all(|pair| pair[1] != "(" || is_among(pair[0], HARMLESS_CALLS))
}

fn is_not_null(definition: &[&str]) -> bool {
    definition.windows(2).any(|pair| pair == ["NOT", "NULL"])
}

fn has_any(definition: &[&str], list: &str) -> bool {
    definition.iter().any(|word| is_among(word, list))
}

fn is_among(word: &str, list: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

/// The text of each token. Unquoted words are in upper case.
fn words(sql: &[u8], tokens: &[Token]) -> Vec<String> {
    let word = |token: &Token| {
        let text = String::from_utf8_lossy(token.text(sql));
        if token.kind == Kind::Word { text.to_ascii_uppercase() } else { text.into_owned() }
    };
    tokens.iter().map(word).collect()
}
