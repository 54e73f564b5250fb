//! Reads a table's own expressions: those of its generated columns, indexes and CHECK constraints.
//!
//! It reads SHOW CREATE TABLE, where the server puts each definition on its own line, each expression in parentheses, and each
//! column in back quotes.
//!
//! An undo makes the server evaluate these expressions again, in another session. So the proxy must know which of them depend on
//! the session, above all on its time zone. Those are called *zoned*, and the others *pure*.
//!
//! The result is a `ZonedExpression` for each zoned one. Its `Role` says what the server does with the value: it stores, indexes
//! or checks it. `Converts` says which times it converts with the session's zone: none, those of its TIMESTAMP columns, or any,
//! including times that the row images do not show. A virtual column that may fail in the undo is listed in the same way.
//!
//! A *stored column* is one that is not generated, so that the row images have it. `Place::StoredColumn` is something else: a
//! generated column that is declared STORED.

use crate::catalog::expressions::{Converts, Role, ZonedExpression};
use atone_sql::{
    mysql::sql::{SqlMode, identifier, tokens},
    table::{Column, ColumnKind, Table},
    token::{Kind, Token},
};
use std::collections::BTreeSet;

/// The functions and the type that convert between the session's zone and UTC.
const CONVERSIONS: &str = "FROM_UNIXTIME UNIX_TIMESTAMP TIMESTAMP";
/// These may read a time from a string. One that ends in an offset is converted to the session's zone.
const TIMES: &str = "DATE DATETIME TIME YEAR MONTH DAYOFMONTH HOUR TO_DAYS EXTRACT";
/// The words that only compare and combine values.
const LOGIC: &str = "AND OR XOR NOT IS NULL IN BETWEEN LIKE TRUE FALSE CASE WHEN THEN ELSE END";

/// The functions and types whose results no setting changes, if their arguments are numbers, strings of varying length or JSON.
const PURE: &str = "IF IFNULL COALESCE NULLIF GREATEST LEAST ABS CONCAT CONCAT_WS LOWER UPPER LCASE UCASE TRIM LEFT RIGHT SUBSTR \
    LENGTH OCTET_LENGTH CHAR_LENGTH JSON_VALID JSON_EXTRACT JSON_UNQUOTE GENERATED ALWAYS AS CHARACTER UNSIGNED \
    TINYINT SMALLINT MEDIUMINT INT BIGINT DECIMAL VARCHAR TEXT";

/// Further functions and types that raise no error under the undo's `sql_mode`, at most a warning. Nor do those of the lists above,
/// except for `FAILING`.
const NEVER_FAILING: &str =
    "MOD MD5 DATE_FORMAT CAST CHARSET SIGNED CHAR TINYTEXT MEDIUMTEXT LONGTEXT DOUBLE FLOAT";
/// The function of `PURE` that can overflow.
const FAILING: &str = "ABS";

/// The expressions of one table.
pub(super) struct Expressions<'a> {
    table: &'a Table,
    /// The output of SHOW CREATE TABLE. All tokens hold offsets into it.
    created: &'a str,
    all: Vec<Expression>,
    /// The quoted names in the definitions of indexes, in lower case.
    indexed: BTreeSet<String>,
}

struct Expression {
    /// The first quoted name in its line: that of the column, index or constraint.
    name: String,
    place: Place,
    /// With the parentheses around it.
    tokens: Vec<Token>,
    /// For a generated column, the tokens between its name and its expression, which start with its type. Otherwise it is empty.
    column_type: Vec<Token>,
}

/// Where an expression stands in the table's definition.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    StoredColumn,
    VirtualColumn { is_nullable: bool },
    Index,
    Check,
    UnenforcedCheck,
}

impl<'a> Expressions<'a> {
    /// Finds the expressions in `created`, the output of SHOW CREATE TABLE. Fails with the reason for refusing the table.
    pub(super) fn read(table: &'a Table, created: &'a str) -> Result<Self, String> {
        let mut found = Self { table, created, all: Vec::new(), indexed: BTreeSet::new() };
        let may_have_expression = |line: &&str| {
            line.starts_with("  ") && [" AS (", "CHECK (", "KEY "].iter().any(|mark| line.contains(mark))
        };
        for line in created.lines().filter(may_have_expression) {
            // Options such as INVISIBLE follow in version comments, which the lexer refuses. So cut the line at a comment. A `/*`
            // may also be inside a string, so take the first cut that can be lexed.
            let ends = line.match_indices(" /*").map(|(at, _)| at).chain([line.len()]);
            let lexed =
                ends.into_iter().find_map(|end| tokens(&line.as_bytes()[..end], SqlMode::default()).ok());
            let mut line_tokens =
                lexed.ok_or_else(|| format!("the proxy cannot read its definition {}", line.trim()))?;

            // Make the tokens' offsets relative to the whole definition.
            let offset = line.as_ptr().addr() - created.as_ptr().addr();
            for token in &mut line_tokens {
                token.start += offset;
                token.end += offset;
            }
            found.add_line(line, &line_tokens);
        }
        Ok(found)
    }

    /// Adds the expressions in one line of the definition. `line_tokens` are that line's tokens.
    fn add_line(&mut self, line: &str, line_tokens: &[Token]) {
        let sql = self.created.as_bytes();
        let name = line_tokens
            .iter()
            .find(|token| token.kind == Kind::Quoted)
            .map_or("", |name| &self.created[name.span()]);

        // `KEY` is the first word, or the second as in `UNIQUE KEY`.
        let is_index = self.has_word(&line_tokens[..line_tokens.len().min(2)], "KEY");
        if is_index {
            self.indexed.extend(self.names(line_tokens));
        }

        // Look at each group in parentheses. The token before it tells what it is. An index's expressions are inside its column
        // list.
        let column_list =
            if is_index { line_tokens.iter().position(|token| token.is_punct(sql, b'(')) } else { None };
        let mut at = column_list.unwrap_or(0) + 1;
        while at < line_tokens.len() {
            if !line_tokens[at].is_punct(sql, b'(') {
                at += 1;
                continue;
            }
            let end = at + self.group_length(&line_tokens[at..]);
            let before = &line_tokens[at - 1];
            let place = if before.is_word(sql, "AS") {
                Some(if self.has_word(&line_tokens[end..], "VIRTUAL") {
                    // `NOT NULL` directly follows `VIRTUAL`.
                    let is_not_null = line_tokens.get(end + 1).is_some_and(|next| next.is_word(sql, "NOT"));
                    Place::VirtualColumn { is_nullable: !is_not_null }
                } else {
                    Place::StoredColumn
                })
            } else if before.is_word(sql, "CHECK") {
                let is_enforced = !line.trim_end_matches(',').ends_with("NOT ENFORCED */");
                Some(if is_enforced { Place::Check } else { Place::UnenforcedCheck })
            } else {
                // An index's expression follows `(` or `,`. A group that follows a name is the length of a prefix.
                (is_index && before.kind == Kind::Punct).then_some(Place::Index)
            };
            if let Some(place) = place {
                let column_type =
                    if before.is_word(sql, "AS") { line_tokens[1..at].to_vec() } else { Vec::new() };
                self.all.push(Expression {
                    name: name.to_owned(),
                    place,
                    tokens: line_tokens[at..end].to_vec(),
                    column_type,
                });
            }
            at = end;
        }
    }

    /// The number of tokens from an opening parenthesis to the closing one.
    fn group_length(&self, tokens: &[Token]) -> usize {
        let sql = self.created.as_bytes();
        let mut depth = 0;
        let closing = tokens.iter().position(|token| {
            depth += i32::from(token.is_punct(sql, b'(')) - i32::from(token.is_punct(sql, b')'));
            depth == 0
        });
        closing.map_or(tokens.len(), |at| at + 1)
    }

    /// Whether one of the tokens is among these words, which are separated by spaces.
    fn has_word(&self, tokens: &[Token], words: &str) -> bool {
        tokens.iter().any(|token| words.split(' ').any(|word| token.is_word(self.created.as_bytes(), word)))
    }

    /// The quoted names among the tokens, in lower case and with their quotes.
    fn names(&self, tokens: &[Token]) -> BTreeSet<String> {
        let quoted = tokens.iter().filter(|token| token.kind == Kind::Quoted);
        quoted.map(|name| self.created[name.span()].to_lowercase()).collect()
    }

    fn text(&self, tokens: &[Token]) -> &str {
        tokens.first().zip(tokens.last()).map_or("", |(first, last)| &self.created[first.start..last.end])
    }

    /// The tokens of an expression, and of all generated columns that it reads, directly or not, with their types.
    fn expanded(&self, expression: &Expression) -> Vec<Token> {
        let mut all = [&expression.column_type[..], &expression.tokens].concat();
        // A generated column reads only earlier generated columns, so one pass from the last to the first finds them all.
        for column in self.all.iter().rev().filter(|other| !other.column_type.is_empty()) {
            if self.names(&all).contains(&column.name.to_lowercase()) {
                all.extend_from_slice(&column.column_type);
                all.extend_from_slice(&column.tokens);
            }
        }
        all
    }

    /// The stored columns among these tokens.
    fn inputs(&self, tokens: &[Token]) -> Vec<&'a Column> {
        let names = self.names(tokens);
        self.table
            .columns
            .iter()
            .filter(|column| names.contains(&identifier(&column.name).to_lowercase()))
            .collect()
    }

    /// The stored columns that a CHECK reads together with another one, directly or through generated columns.
    /// `CHECK (sold <= total)` gives both. An undo that changes only one of them could violate that CHECK.
    pub(super) fn related_by_check(&self) -> Vec<String> {
        let checks = self.all.iter().filter(|one| matches!(one.place, Place::Check | Place::UnenforcedCheck));
        let inputs = checks.map(|check| self.inputs(&self.expanded(check)));
        inputs.filter(|columns| columns.len() > 1).flatten().map(|column| column.name.clone()).collect()
    }

    /// Whether an expression certainly gives the same result in every session. That is so if it only compares values (`LOGIC`).
    /// It may also use `+`, `*` and the functions of `PURE`, if no setting affects the types of its `inputs`.
    /// A subtraction depends on `NO_UNSIGNED_SUBTRACTION`, and a division on `div_precision_increment`.
    fn is_pure(&self, tokens: &[Token], inputs: &[&Column]) -> bool {
        // `PAD_CHAR_TO_FULL_LENGTH` changes a CHAR, and `TIME_TRUNCATE_FRACTIONAL` a time that is converted.
        let is_stable = |column: &&Column| {
            matches!(
                column.kind,
                ColumnKind::Number | ColumnKind::Text(_) | ColumnKind::Json | ColumnKind::Binary
            )
        };
        self.has_only(tokens, &[LOGIC], b"(),<=>!")
            || (inputs.iter().all(is_stable) && self.has_only(tokens, &[LOGIC, PURE], b"(),<=>!+*"))
    }

    /// Whether an expression has only these words and signs, besides columns, constants, character sets and collations. Each
    /// element of `word_lists` has several words, with spaces in between.
    fn has_only(&self, tokens: &[Token], word_lists: &[&str], signs: &[u8]) -> bool {
        /// The words that precede the name of a character set or collation.
        const BEFORE_CHARSET: &str = "SET COLLATE";
        let sql = self.created.as_bytes();
        let is_among = |at: usize, words: &str| self.has_word(&tokens[at..=at], words);
        tokens.iter().enumerate().all(|(at, token)| match token.kind {
            Kind::Word => {
                let names_charset =
                    token.text(sql).starts_with(b"_") || (at > 0 && is_among(at - 1, BEFORE_CHARSET));
                names_charset
                    || is_among(at, BEFORE_CHARSET)
                    || word_lists.iter().any(|words| is_among(at, words))
            }
            Kind::Punct => signs.iter().any(|sign| token.is_punct(sql, *sign)),
            Kind::Quoted | Kind::String | Kind::Number => true,
            Kind::Variable | Kind::Param => false,
        })
    }

    /// The expressions whose results in an undo matter and may depend on the session, and those that may fail there.
    pub(super) fn zoned(&self, mariadb: bool) -> Vec<ZonedExpression> {
        let zoned = self.all.iter().filter_map(|expression| self.as_zoned(expression, mariadb));
        zoned.chain(self.all.iter().filter_map(|expression| self.as_fallible(expression, mariadb))).collect()
    }

    /// Describes a virtual column that the server may fail to compute in an undo. `None` for any other expression.
    ///
    /// ALTER TABLE adds a virtual column without computing it for the existing rows. So a row can exist that no statement could
    /// write back, such as one whose `n * 2` overflows. Only an index makes the server compute all values.
    fn as_fallible(&self, expression: &Expression, mariadb: bool) -> Option<ZonedExpression> {
        let Place::VirtualColumn { is_nullable } = expression.place else { return None };
        let expanded = self.expanded(expression);
        let inputs = self.inputs(&expanded);
        if self.is_indexed(expression) || (is_nullable && self.never_fails(&expanded, &inputs, mariadb)) {
            return None;
        }
        let subtracts = expression.tokens.iter().any(|token| token.is_punct(self.created.as_bytes(), b'-'));
        Some(ZonedExpression {
            name: expression.name.clone(),
            role: Role::Virtual { is_nullable, subtracts },
            sql: self.text(&expression.tokens).to_owned(),
            inputs: inputs.into_iter().map(|column| column.name.clone()).collect(),
            converts: Converts::Nothing,
        })
    }

    fn is_indexed(&self, column: &Expression) -> bool {
        self.indexed.contains(&column.name.to_lowercase())
    }

    /// Whether an expression certainly raises no error in an undo, whatever values its `inputs` have. Arithmetic can overflow.
    fn never_fails(&self, tokens: &[Token], inputs: &[&Column], mariadb: bool) -> bool {
        // Types that hold bytes are left out, because bytes may be invalid in the character set to which they are converted.
        use ColumnKind::{Char, Float, Json, Number, Temporal, Text, Timestamp};
        let is_listed = |column: &&Column| {
            matches!(column.kind, Number | Float | Char(_) | Text(_) | Json | Temporal | Timestamp)
        };
        inputs.iter().all(is_listed)
            && self.has_only(tokens, &[LOGIC, PURE, TIMES, CONVERSIONS, NEVER_FAILING], b"(),<=>!%")
            && !self.has_word(tokens, FAILING)
            && (mariadb || self.reads_only_valid_json(tokens))
    }

    /// Whether JSON is read only as in `j->'$.a'` and `j->>'$.a'`, from a JSON column and with a constant path. MySQL raises an
    /// error for any other text that is not valid, where MariaDB gives NULL.
    fn reads_only_valid_json(&self, tokens: &[Token]) -> bool {
        let sql = self.created.as_bytes();
        tokens.iter().enumerate().all(|(at, token)| {
            let call = &tokens[at + 1..];
            if token.is_word(sql, "JSON_UNQUOTE") {
                call.get(1).is_some_and(|first| first.is_word(sql, "JSON_EXTRACT"))
            } else if token.is_word(sql, "JSON_EXTRACT") {
                let Some((document, paths)) = call[..self.group_length(call)].split_at_checked(2) else {
                    return false;
                };
                matches!(self.inputs(document)[..], [column] if column.kind == ColumnKind::Json)
                    && self.names(paths).is_empty()
            } else {
                true
            }
        })
    }

    /// Describes one expression. `None` if it is pure, or if its result does not matter in an undo.
    fn as_zoned(&self, expression: &Expression, mariadb: bool) -> Option<ZonedExpression> {
        let role = match expression.place {
            Place::StoredColumn => {
                // The role keeps the column's type without its attributes, such as `decimal(10,2)`. The proxy needs it to compare
                // the stored value with the expression's result.
                Role::Stored(self.text(&expression.column_type).split(' ').next()?.to_owned())
            }
            // Without an index, the server keeps no result of a virtual column, so only an error matters (`as_fallible`).
            Place::VirtualColumn { .. } if !self.is_indexed(expression) => return None,
            Place::VirtualColumn { .. } | Place::Index => Role::Indexed,
            // On MariaDB the undo switches CHECKs off.
            Place::Check if !mariadb => Role::Check,
            Place::Check | Place::UnenforcedCheck => return None,
        };

        // Find out which times it converts. A pure expression needs no entry. One with `Converts::Nothing` converts no time,
        // but may depend on another setting, such as `sql_mode`.
        let expanded = self.expanded(expression);
        let inputs = self.inputs(&expanded);
        let reads_text = inputs.iter().any(|column| {
            matches!(column.kind, ColumnKind::Char(_) | ColumnKind::Text(_) | ColumnKind::Json)
        });
        let may_parse_time = reads_text && self.has_word(&expanded, TIMES);
        let converts = if self.has_word(&expanded, CONVERSIONS) || may_parse_time {
            Converts::AnyTime
        } else if inputs.iter().any(|column| column.kind == ColumnKind::Timestamp) {
            Converts::TimestampColumns
        } else if self.is_pure(&expanded, &inputs) {
            return None;
        } else {
            Converts::Nothing
        };
        // `sql` lets a query evaluate the expression, to compare its result in two sessions. No query can evaluate `CAST(… AS …
        // ARRAY)` of a multi-valued index. `(NULL)` marks that, and such an index is left out of the comparison.
        let sql =
            if self.has_word(&expression.tokens, "ARRAY") { "(NULL)" } else { self.text(&expression.tokens) };
        let inputs = inputs.into_iter().map(|column| column.name.clone()).collect();
        Some(ZonedExpression { name: expression.name.clone(), role, sql: sql.to_owned(), inputs, converts })
    }
}
