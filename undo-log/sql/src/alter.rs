//! Recognizes additive DDL, in either dialect. DDL is *additive* if undo records from before it still apply after it. When in
//! doubt, it is not additive.
//!
//! Such DDL can run while global transactions are undecided. Examples are a new column that an INSERT may omit, an index that is
//! not unique, and a change from `VARCHAR(20)` to `VARCHAR(40)`.
//!
//! The text alone cannot decide that. So `additive` returns an `Extension`, which the caller compares with the
//! table's definition.
//!
//! A list of words, such as `CONSTRAINING` or the argument of `has`, means any one of those words. `has_phrase` and `is_phrase`
//! mean all of them in a row.
//!
//! A `Cursor` is a range of tokens. Its `items` are the parts between its commas, `top_level` leaves out what is in parentheses,
//! and `inside(at)` is the content of the parenthesis that opens at that index.

use crate::{
    table::{ColumnKind, Conversion, Storage},
    token::{Cursor, Dialect, Kind, Token},
};

/// Words that constrain or compute a column, or give it a type that cannot be captured.
const CONSTRAINING: &str = "UNIQUE PRIMARY KEY REFERENCES CHECK AUTO_INCREMENT SERIAL BIGSERIAL SMALLSERIAL GENERATED AS \
    VERSIONING VECTOR";
/// The words after ADD that begin something other than a single column. The parenthesis begins a list of columns.
const OTHER_OBJECTS: &str = "INDEX KEY FULLTEXT CONSTRAINT PRIMARY UNIQUE FOREIGN CHECK EXCLUDE NOT PARTITION PERIOD SYSTEM SPATIAL VECTOR (";
/// The names that a default may use. Any other may be a column, whose undecided value it would copy, or a function that writes.
const IN_DEFAULTS: &str = "NULL TRUE FALSE NOW CURRENT_TIMESTAMP CURRENT_DATE LOCALTIMESTAMP UUID GEN_RANDOM_UUID JSON_ARRAY JSON_OBJECT";
/// Words with which a new definition may change the stored bytes.
const CONVERTING: &str = "SET CHARSET COLLATE BINARY ASCII UNICODE BYTE ZEROFILL USING ARRAY [";

/// DDL that is additive if its table allows it. With `changes_columns`, each redefinition must widen its column. The table must
/// then also have a key, because a row's lock key would otherwise be the whole row, and would change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Extension {
    /// It does more than add indexes.
    pub changes_columns: bool,
    /// The new definitions of existing columns.
    pub redefined: Vec<Redefinition>,
    /// The first word of each new column's type, in lower case. The proxy must be able to capture that type.
    pub added_types: Vec<String>,
    /// The columns of the index that a CREATE INDEX adds, without quotes. On PostgreSQL, they must not be so wide that the index
    /// could reject a row which an undo brings back.
    pub indexed: Vec<String>,
    /// The word after that statement's USING, in lower case.
    pub index_method: Option<String>,
    /// It creates a partition of the table.
    pub adds_partition: bool,
}

/// A new definition of an existing column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redefinition {
    /// The column, without quotes. It is in lower case if it had none.
    pub column: String,
    /// Each way in which the statement spells it. MySQL renames the column to that, so `MODIFY Name …` would rename `name`. The
    /// caller therefore requires each spelling to equal the table's.
    pub spellings: Vec<String>,
    /// The tokens of the new definition, from its type on.
    words: Vec<String>,
}

/// What these clauses of an ALTER TABLE add or redefine. `None` if a clause is certainly not additive.
pub fn additive(clauses: Cursor<'_>) -> Option<Extension> {
    let sql = clauses.sql();
    let mut extension = Extension::default();
    for clause in clauses.without_semicolons().items() {
        // `rest` is the clause without its verb, and without an optional `COLUMN` and `IF NOT EXISTS`.
        let rest = clause.skip(1).after("COLUMN");
        let rest = rest.skip(if rest.is_phrase(0, "IF NOT EXISTS") { 3 } else { 0 });
        let all = words(sql, rest.tokens());
        let verb = clause.lower_name(0)?;

        // PostgreSQL has no `ADD KEY` or `ADD INDEX`, so those words name a column there, as any word after COLUMN does.
        let may_add_index = clause.dialect() == Dialect::MySql;
        let is_column =
            |name: &str| !is_among(name, OTHER_OBJECTS) || (clause.is(1, "COLUMN") && name != "(");

        // An option, an index or a new column needs nothing more. MODIFY, ALTER … TYPE and CHANGE redefine a column, but CHANGE
        // only if it keeps the name. `all` has the words after the verb.
        let (column, definition) = match (&*verb, &Vec::from_iter(all.iter().map(String::as_str))[..]) {
            // `ALGORITHM [=] name` and `LOCK [=] name` only say how MySQL runs the DDL.
            ("algorithm" | "lock", rest) if rest.len() <= 2 => continue,
            ("add", ["INDEX" | "KEY" | "FULLTEXT", ..]) if may_add_index && indexes_columns(rest) => continue,
            ("add", [name, kind, ..]) if is_column(name) && may_be_omitted(rest.skip(1)) => {
                extension.added_types.push(name_of(kind));
                extension.changes_columns = true;
                continue;
            }
            ("modify", [_, ..]) => (&all[0], &all[1..]),
            ("alter", [_, "TYPE", ..]) => (&all[0], &all[2..]),
            ("alter", [_, "SET", "DATA", "TYPE", ..]) => (&all[0], &all[4..]),
            ("change", [old, new, ..]) if old == new => (&all[0], &all[2..]),
            _ => return None,
        };
        let column = name_of(column);

        // Collect every token that spells the column's name, in whatever case.
        let written = clauses.tokens().iter().map(|token| String::from_utf8_lossy(token.text(sql)));
        let spellings =
            written.map(|text| unquoted(&text).to_owned()).filter(|text| text.eq_ignore_ascii_case(&column));
        let spellings = spellings.collect();
        extension.changes_columns = true;
        extension.redefined.push(Redefinition { column, spellings, words: definition.to_vec() });
    }
    Some(extension)
}

/// Like `additive`, for what follows the table's name in a CREATE INDEX that is not unique.
pub fn additive_index(all: Cursor<'_>) -> Option<Extension> {
    let sql = all.sql();
    if !indexes_columns(all) {
        return None;
    }
    // The columns of INCLUDE are in the index too. The list after WITH has options.
    let lists =
        all.top_level().filter(|at| *at == 0 || !all.is(at - 1, "WITH")).filter_map(|at| all.inside(at));
    let first_word = |part: Cursor<'_>| words(sql, part.tokens()).first().map(|word| name_of(word));
    let indexed = lists.flat_map(|list| list.items()).filter_map(first_word).collect();
    let index_method = all.find("USING").and_then(|at| first_word(all.skip(at + 1)));
    Some(Extension { indexed, index_method, ..Extension::default() })
}

impl Redefinition {
    /// Whether the new definition can hold every value of the old one, and an undo can convert those values. `old` are the tokens
    /// in `sql` of the column's present definition, from its type on.
    pub fn widens(&self, sql: &[u8], old: &[Token], is_postgres: bool) -> bool {
        let old = words(sql, old);
        let [old, new] = [&old, &self.words].map(|words| Vec::from_iter(words.iter().map(String::as_str)));

        // The new type must be of the same family, and at least as large. `Conversion::between` must also know how to turn a
        // value in an undo record into one of the new type. On PostgreSQL it does so for `varchar` to `text`, but not the other
        // way.
        let Some(old_type) = Capacity::of(&old) else { return false };
        let Some(new_type) = Capacity::of(&new) else { return false };
        if old_type.family != new_type.family || old_type.size > new_type.size {
            return false;
        }
        if Conversion::between(&old_type.kind(is_postgres), &new_type.kind(is_postgres), Storage::Plain)
            .is_none()
        {
            return false;
        }

        // The new definition must also add no constraint and no conversion, keep the sign, and still allow NULL if the old one
        // did. The old one must not have a character set of its own, or be zero-filled, generated or an array. The new definition
        // replaces all of the old one and may have none of these, so the column would lose them.
        let adds_rule = has_any(&new, CONSTRAINING) || has_any(&new, CONVERTING);
        let changes_sign = has_any(&old, "UNSIGNED") != has_any(&new, "UNSIGNED");
        let forbids_null = is_not_null(&new) && !is_not_null(&old);
        let was_special = has_any(&old, "SET ZEROFILL AS [");
        !(adds_rule || changes_sign || forbids_null || was_special)
    }
}

/// Types whose values can be compared by their size alone.
#[derive(PartialEq)]
enum Family {
    Integer,
    Text,
    /// A decimal with this number of digits after the point.
    Decimal(u64),
}

/// Which values a type can hold.
struct Capacity {
    family: Family,
    /// An integer's bytes, a text's length or a decimal's digits. Texts without a length have the three highest numbers, in the
    /// order TEXT, MEDIUMTEXT, LONGTEXT.
    size: u64,
    /// Its name in PostgreSQL's catalog. It is empty for a type that only MySQL has.
    name: &'static str,
}

impl Capacity {
    /// The capacity of the type at the start of a definition. `None` for any type that is not listed here.
    fn of(definition: &[&str]) -> Option<Self> {
        let (family, size, name) = match definition.strip_prefix(&["CHARACTER"]).unwrap_or(definition) {
            ["TINYINT", ..] => (Family::Integer, 1, ""),
            ["SMALLINT" | "INT2", ..] => (Family::Integer, 2, "int2"),
            ["MEDIUMINT", ..] => (Family::Integer, 3, ""),
            ["INT" | "INTEGER" | "INT4", ..] => (Family::Integer, 4, "int4"),
            ["BIGINT" | "INT8", ..] => (Family::Integer, 8, "int8"),
            ["VARCHAR" | "VARYING", "(", length, ..] => (Family::Text, length.parse().ok()?, "varchar"),
            ["VARCHAR" | "VARYING", ..] => (Family::Text, u64::MAX - 2, "varchar"),
            // MySQL turns `TEXT(n)` into one of several types, depending on `n` and the character set.
            ["TEXT", "(", ..] => return None,
            ["TEXT", ..] => (Family::Text, u64::MAX - 2, "text"),
            ["MEDIUMTEXT", ..] => (Family::Text, u64::MAX - 1, ""),
            ["LONGTEXT", ..] => (Family::Text, u64::MAX, ""),
            ["DECIMAL" | "NUMERIC", "(", digits, ",", scale, ..] => {
                (Family::Decimal(scale.parse().ok()?), digits.parse().ok()?, "numeric")
            }
            _ => return None,
        };
        Some(Self { family, size, name })
    }

    /// How an undo record describes a column of this type.
    fn kind(&self, is_postgres: bool) -> ColumnKind {
        match self.family {
            _ if is_postgres => ColumnKind::Postgres(format!("pg_catalog.{}", self.name)),
            Family::Integer | Family::Decimal(_) => ColumnKind::Number,
            Family::Text => ColumnKind::Text(String::new()),
        }
    }
}

/// Whether an INSERT may omit a column with this definition, and its default depends on no row. The undo of a DELETE does not
/// know the new column, and inserts its row without it.
fn may_be_omitted(definition: Cursor<'_>) -> bool {
    let is_constant = |default: Cursor<'_>| {
        // `default` is everything after DEFAULT, as in `0 NOT NULL COMMENT 'x'`, so it may include further options. Only its
        // first token or parenthesis is looked at, and each function call after that.
        let is_evaluated = |at: &usize| *at < default.next(0) || default.is_call(*at);
        default
            .indexes()
            .filter(is_evaluated)
            .all(|at| !default.is_name(at) || default.spells(at, IN_DEFAULTS))
    };

    // The column must have no constraint, and no partitioning clause may follow it.
    let is_constrained = definition.indexes().any(|at| definition.spells(at, CONSTRAINING));
    if is_constrained || definition.has("PARTITION PARTITIONING") {
        return false;
    }
    match definition.indexes().find(|at| definition.is(*at, "DEFAULT")) {
        Some(at) => is_constant(definition.skip(at + 1)),
        None => !definition.has_phrase("NOT NULL"),
    }
}

/// Whether an index has only columns and their prefixes. An expression or a condition may fail on a before image.
fn indexes_columns(definition: Cursor<'_>) -> bool {
    let Some(parts) = definition.top_level().find_map(|at| definition.inside(at)) else { return false };

    // The only parentheses allowed are those of MySQL's prefix length, as in `name(10)`. On PostgreSQL that would be a call.
    let is_prefix = |at: usize| {
        let has_length = parts.inside(at).is_some_and(|length| length.text().parse::<u32>().is_ok());
        parts.dialect() == Dialect::MySql && at > 0 && parts.is_call(at - 1) && has_length
    };
    !definition.has("WHERE PARTITION PARTITIONING")
        && parts.indexes().all(|at| !parts.is_punct(at, b'(') || is_prefix(at))
}

/// The name that a word of [`words`] gives.
fn name_of(word: &str) -> String {
    if word.starts_with(['`', '"']) { unquoted(word).to_owned() } else { word.to_ascii_lowercase() }
}

fn unquoted(name: &str) -> &str {
    name.trim_matches(['`', '"'])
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
