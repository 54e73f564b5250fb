//! [`Code`]: a run of tokens in a trigger, and the questions that are asked of an expression.

use super::super::{functions::listed, names, stability::is_clock};
use super::Inputs;
use crate::token::{Kind, Token};
use std::collections::BTreeSet;

/// Operators and other reserved words. None of them can name a variable or a stored function.
const RESERVED: &str = "AND OR XOR NOT IS NULL TRUE FALSE IN BETWEEN LIKE REGEXP RLIKE DIV MOD CASE WHEN THEN ELSE IF AS FROM FOR \
    BOTH LEADING TRAILING INTERVAL BINARY CHAR CHARACTER SET DECIMAL DOUBLE FLOAT INT INTEGER UNSIGNED USING COLLATE CONVERT LEFT \
    RIGHT REPLACE INSERT REPEAT";

/// Further words of the grammar of expressions. They can also name a variable.
const KEYWORDS: &str =
    "END ESCAPE SIGNED DATE TIME DATETIME JSON MICROSECOND SECOND MINUTE HOUR DAY WEEK MONTH QUARTER YEAR";

/// Built-in functions whose result depends only on their arguments, and perhaps the time zone.
const DETERMINISTIC: &str = "ABS ADDDATE ADDTIME ASCII BIN_TO_UUID CAST CEIL CEILING CHAR_LENGTH CHARACTER_LENGTH COALESCE CONCAT \
    CONCAT_WS CONV CONVERT_TZ COS CRC32 DATE_ADD DATE_FORMAT DATE_SUB DATEDIFF DAYOFMONTH DAYOFWEEK DAYOFYEAR ELT EXP EXTRACT FIELD \
    FIND_IN_SET FLOOR FORMAT FROM_BASE64 FROM_UNIXTIME GREATEST HEX IFNULL INET_ATON INET6_ATON INSTR ISNULL JSON_ARRAY JSON_EXTRACT \
    JSON_LENGTH JSON_OBJECT JSON_UNQUOTE JSON_VALID JSON_VALUE LAST_DAY LCASE LEAST LENGTH LN LOCATE LOG LOWER LPAD LTRIM MD5 MID \
    NULLIF POINT POW POWER RADIANS REGEXP_REPLACE REGEXP_SUBSTR REVERSE ROUND RPAD RTRIM SHA SHA1 SHA2 SIGN SIN SOUNDEX SQRT STRCMP \
    SUBDATE SUBSTR SUBSTRING SUBSTRING_INDEX SUBTIME TIME_TO_SEC TIMEDIFF TIMESTAMP TIMESTAMPADD TIMESTAMPDIFF TO_BASE64 TO_DAYS TRIM \
    TRUNCATE UCASE UNHEX UPPER UUID_TO_BIN WEEKDAY";

/// With the clocks, the functions of [`Inputs::Environment`].
pub(super) const OF_ENVIRONMENT: &str =
    "UUID UUID_SHORT RAND USER CURRENT_USER SESSION_USER SYSTEM_USER CONNECTION_ID";

/// Some consecutive tokens of a text.
#[derive(Clone, Copy)]
pub(super) struct Code<'a> {
    pub sql: &'a str,
    pub tokens: &'a [Token],
}

impl<'a> Code<'a> {
    pub fn len(self) -> usize {
        self.tokens.len()
    }

    /// The tokens before this index.
    pub fn before(self, end: usize) -> Self {
        Self { tokens: &self.tokens[..end.min(self.len())], ..self }
    }

    /// The tokens from this index on.
    pub fn skip(self, count: usize) -> Self {
        Self { tokens: &self.tokens[count.min(self.len())..], ..self }
    }

    /// The original text, from the first token to the last.
    pub fn text(self) -> &'a str {
        match (self.tokens.first(), self.tokens.last()) {
            (Some(first), Some(last)) => &self.sql[first.start..last.end],
            _ => "",
        }
    }

    /// Whether the token is one of these keywords. A qualified name never is.
    pub fn is(self, at: usize, words: &str) -> bool {
        let is_listed = |token: &Token| token.kind == Kind::Word && listed(words, &self.sql[token.span()]);
        self.tokens.get(at).is_some_and(is_listed) && !(at > 0 && self.is_punct(at - 1, b'.'))
    }

    pub fn is_punct(self, at: usize, sign: u8) -> bool {
        self.tokens.get(at).is_some_and(|token| token.is_punct(self.sql.as_bytes(), sign))
    }

    pub fn has(self, words: &str) -> bool {
        (0..self.len()).any(|at| self.is(at, words))
    }

    /// The identifier at this index, in lower case.
    pub fn name(self, at: usize) -> Option<String> {
        Some(names::name(self.sql.as_bytes(), self.tokens.get(at)?)?.to_lowercase())
    }

    /// The column, if `row.column` starts at this index. `row` is `new` or `old`.
    pub fn column_of(self, row: &str, at: usize) -> Option<String> {
        if self.is_punct(at + 1, b'.') && self.name(at)? == row { self.name(at + 2) } else { None }
    }

    /// The index of the first token that is wanted, outside parentheses and CASE expressions.
    pub fn find(self, is_wanted: impl Fn(usize) -> bool) -> Option<usize> {
        let mut parentheses = 0_usize;
        let mut cases = 0_usize;
        for at in 0..self.len() {
            if parentheses == 0 && cases == 0 && is_wanted(at) {
                return Some(at);
            } else if self.is_punct(at, b'(') {
                parentheses += 1;
            } else if self.is_punct(at, b')') {
                parentheses = parentheses.saturating_sub(1);
            } else if parentheses == 0 && self.is(at, "CASE") {
                cases += 1;
            } else if parentheses == 0 && self.is(at, "END") {
                cases = cases.saturating_sub(1);
            }
        }
        None
    }

    /// The parts between the separators that [`Self::find`] finds.
    fn split(mut self, is_separator: impl Fn(Self, usize) -> bool) -> Vec<Self> {
        let mut parts = Vec::new();
        while let Some(at) = self.find(|at| is_separator(self, at)) {
            parts.push(self.before(at));
            self = self.skip(at + 1);
        }
        parts.push(self);
        parts
    }

    /// The items of a comma-separated list.
    pub fn items(self) -> Vec<Self> {
        self.split(|code, at| code.is_punct(at, b','))
    }

    /// What is inside the parenthesis that opens at this index.
    pub fn inside(self, open: usize) -> Option<Self> {
        if !self.is_punct(open, b'(') {
            return None;
        }
        let rest = self.skip(open + 1);
        Some(rest.before(rest.find(|at| rest.is_punct(at, b')'))?))
    }

    /// The expression without the parentheses around all of it.
    pub fn unwrapped(mut self) -> Self {
        while let Some(inner) = self.inside(0).filter(|inner| inner.len() + 2 == self.len()) {
            self = inner;
        }
        self
    }

    /// The arguments, if the whole expression is a call of one of these functions.
    fn arguments_of(self, functions: &str) -> Option<Vec<Self>> {
        let inner = self.inside(1)?;
        (self.is(0, functions) && inner.len() + 3 == self.len()).then(|| inner.items())
    }

    fn is_column(self, row: &str, column: &str) -> bool {
        self.len() == 3 && self.column_of(row, 0).as_deref() == Some(column)
    }

    fn is_number(self) -> bool {
        matches!(self.tokens, [token] if token.kind == Kind::Number)
    }

    /// The columns of `NEW` that the expression reads.
    pub fn new_columns(self) -> impl Iterator<Item = String> {
        (0..self.len()).filter_map(move |at| self.column_of("new", at))
    }

    /// What the expression depends on. `variables` are those that the trigger declares.
    pub fn inputs(self, variables: &BTreeSet<String>) -> Inputs {
        let mut inputs = Inputs::NewRow;
        let mut at = 0;
        while let Some(token) = self.tokens.get(at) {
            if self.column_of("new", at).is_some() {
                at += 3;
                continue;
            }
            inputs = inputs.max(match token.kind {
                Kind::String | Kind::Number | Kind::Punct => Inputs::NewRow,
                Kind::Word if self.name(at).is_some_and(|name| variables.contains(&name)) => Inputs::Anything,
                Kind::Word => self.inputs_of_word(at),
                Kind::Quoted | Kind::Variable | Kind::Param => Inputs::Anything,
            });
            at += 1;
        }
        inputs
    }

    /// Whether the expression has only constants and deterministic built-in functions of `NEW` and `OLD`.
    pub fn reads_only_its_row(mut self) -> bool {
        let is_of_new = |code: Self| code.inputs(&BTreeSet::new()) == Inputs::NewRow;
        while let Some(at) = (0..self.len()).find(|at| self.column_of("old", *at).is_some()) {
            if !is_of_new(self.before(at)) {
                return false;
            }
            self = self.skip(at + 3);
        }
        is_of_new(self)
    }

    fn inputs_of_word(self, at: usize) -> Inputs {
        let word = &self.sql[self.tokens[at].span()];
        let is_called = self.is_punct(at + 1, b'(');
        let names_charset = at > 0 && self.is(at - 1, "USING COLLATE SET") || word.starts_with('_');
        if self.is_punct(at + 1, b'.') {
            Inputs::Anything
        } else if is_clock(word) || self.is(at, OF_ENVIRONMENT) {
            let converts_argument = self.is(at, "UNIX_TIMESTAMP") && !self.is_punct(at + 2, b')');
            if converts_argument { Inputs::NewRow } else { Inputs::Environment }
        } else if self.is(at, RESERVED)
            || self.is(at, KEYWORDS)
            || is_called && self.is(at, DETERMINISTIC)
            || !is_called && names_charset
        {
            Inputs::NewRow
        } else {
            Inputs::Anything
        }
    }

    /// Whether the expression is the current time, as in `NOW(3)`, `CURRENT_TIMESTAMP` or `UNIX_TIMESTAMP(NOW())`.
    pub fn is_current_time(self) -> bool {
        let code = self.unwrapped();
        let Some(clock) = code.name(0).filter(|name| is_clock(name)) else { return false };
        match code.arguments_of(&clock).as_deref() {
            None => code.len() == 1,
            Some([argument]) if argument.len() == 0 => true,
            Some([argument]) if clock == "unix_timestamp" => {
                !argument.has("UNIX_TIMESTAMP") && argument.is_current_time()
            }
            Some([precision]) => precision.is_number(),
            Some(_) => false,
        }
    }

    /// Whether the expression is `OLD.column` plus a number other than zero. `IFNULL(OLD.column, 0)` counts as `OLD.column`.
    pub fn is_increment_of(self, column: &str) -> bool {
        let is_old = |term: Self| match term.arguments_of("IFNULL COALESCE").as_deref() {
            Some([old, start]) => old.is_column("old", column) && start.is_number(),
            Some(_) | None => term.is_column("old", column),
        };
        let is_step =
            |term: Self| term.is_number() && term.text().parse::<f64>().is_ok_and(|step| step > 0.0);
        match self.unwrapped().split(|code, at| code.is_punct(at, b'+'))[..] {
            [left, right] => is_old(left) && is_step(right) || is_step(left) && is_old(right),
            _ => false,
        }
    }

    /// Whether the expression is `IFNULL(NEW.column, …)`.
    pub fn keeps_given(self, column: &str) -> bool {
        let arguments = self.unwrapped().arguments_of("IFNULL COALESCE");
        arguments.is_some_and(|arguments| arguments[0].is_column("new", column))
    }

    /// Whether the condition is `NEW.column IS NULL`.
    pub fn tests_null(self, column: &str) -> bool {
        let code = self.unwrapped();
        match code.arguments_of("ISNULL") {
            Some(arguments) => arguments[0].is_column("new", column),
            None => {
                code.len() == 5
                    && code.before(3).is_column("new", column)
                    && code.is(3, "IS")
                    && code.is(4, "NULL")
            }
        }
    }

    /// Whether the condition holds only if `NEW.column` is NULL, empty or zero.
    pub fn tests_empty(self, column: &str) -> bool {
        let equals_empty = |code: Self| {
            code.before(3).is_column("new", column)
                && code.is_punct(3, b'=')
                && ["''", "\"\"", "0"].contains(&code.skip(4).text())
        };
        let alternatives = self.unwrapped().split(|code, at| code.is(at, "OR"));
        alternatives.into_iter().all(|one| one.tests_null(column) || equals_empty(one.unwrapped()))
    }
}
