//! Recognizes an UPDATE that only adds to columns, in either dialect.

use crate::token::{Kind, Token};
use std::cmp::Ordering;

/// The words of a cast to a number.
const CAST_WORDS: [&str; 12] = [
    "AS", "SIGNED", "UNSIGNED", "INTEGER", "INT", "INT2", "INT4", "INT8", "SMALLINT", "BIGINT", "NUMERIC",
    "DECIMAL",
];

/// One item of a SET list.
#[derive(Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The column, without quotes or table.
    pub column: String,
    /// For `c = c ± value` and `c = COALESCE(c, 0) ± value`, how the new value compares with the old.
    pub direction: Option<Ordering>,
}

/// The sign of a number in text, which may be quoted.
pub fn sign_of(text: &[u8]) -> Option<Ordering> {
    let number: f64 = std::str::from_utf8(text).ok()?.trim_matches(['\'', ' ', '(', ')']).parse().ok()?;
    number.partial_cmp(&0.0).filter(|_| number.is_finite())
}

/// One item of a SET list, as far as it is known without the statement's parameters.
#[derive(Debug, PartialEq, Eq)]
pub struct SetItem {
    column: String,
    /// `None` unless the item is `c = c ± value` or `c = COALESCE(c, value) ± value`.
    addition: Option<Addition>,
    /// The value is a literal or parameter, perhaps with a cast.
    is_constant: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct Addition {
    amount: Operand,
    /// The amount is subtracted.
    is_negated: bool,
    /// What COALESCE puts in place of NULL. It must be 0.
    instead_of_null: Option<Operand>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operand {
    /// A literal with this sign.
    Literal(Ordering),
    /// The parameter with this index.
    Parameter(usize),
}

impl SetItem {
    /// The column, if the item sets it to a literal or parameter. The client may have read that value earlier.
    pub fn column_set_to_constant(&self) -> Option<&str> {
        self.is_constant.then_some(&self.column)
    }

    /// The item for one run of its statement. `parameter` gives the sign of the parameter with an index.
    pub fn assignment(&self, parameter: &dyn Fn(usize) -> Option<Ordering>) -> Assignment {
        let sign = |operand: Operand| match operand {
            Operand::Literal(sign) => Some(sign),
            Operand::Parameter(index) => parameter(index),
        };
        let direction = |addition: &Addition| {
            if addition.instead_of_null.is_some_and(|operand| sign(operand) != Some(Ordering::Equal)) {
                return None;
            }
            let amount = sign(addition.amount)?;
            Some(if addition.is_negated { amount.reverse() } else { amount })
        };
        Assignment { column: self.column.clone(), direction: self.addition.as_ref().and_then(direction) }
    }
}

/// The SET list of an UPDATE without WITH or FROM. `parameter` gives the sign of the parameter with an index.
pub fn assignments(
    sql: &[u8],
    tokens: &[Token],
    parameter: &dyn Fn(usize) -> Option<Ordering>,
) -> Option<Vec<Assignment>> {
    Some(set_list(sql, tokens)?.iter().map(|item| item.assignment(parameter)).collect())
}

/// Like [`assignments`], for all runs of the statement.
pub fn set_list(sql: &[u8], tokens: &[Token]) -> Option<Vec<SetItem>> {
    if !tokens.first()?.is_word(sql, "UPDATE") || tokens.iter().any(|token| token.conditional) {
        return None;
    }
    let update = Update { sql, tokens };
    let first = tokens.iter().position(|token| token.is_word(sql, "SET"))? + 1;
    let (mut found, mut start, mut end, mut depth) = (Vec::new(), first, tokens.len(), 0);
    for (at, token) in tokens.iter().enumerate().skip(first) {
        let is = |word: &&str| token.is_word(sql, word) && !tokens[at - 1].is_punct(sql, b'.');
        match token.text(sql) {
            b"(" | b"[" => depth += 1,
            b")" | b"]" => depth -= 1,
            _ if depth > 0 => {}
            b"," => {
                found.push(update.assignment(&tokens[start..at])?);
                start = at + 1;
            }
            _ if is(&"FROM") => return None,
            text if text == b";" || ["WHERE", "ORDER", "LIMIT", "RETURNING"].iter().any(is) => {
                end = at;
                break;
            }
            _ => {}
        }
    }
    found.push(update.assignment(&tokens[start..end])?);
    Some(found)
}

struct Update<'a> {
    sql: &'a [u8],
    tokens: &'a [Token],
}

/// The column that an addition starts from, and the tokens after it.
struct Summand<'t> {
    column: String,
    instead_of_null: Option<Operand>,
    rest: &'t [Token],
}

impl Update<'_> {
    fn assignment(&self, item: &[Token]) -> Option<SetItem> {
        let (column, rest) = self.column(item)?;
        let (equals, value) = rest.split_first()?;
        equals.is_punct(self.sql, b'=').then(|| SetItem {
            addition: self.addition(&column, value),
            is_constant: self.is_constant(value),
            column,
        })
    }

    /// Whether an expression has a literal or parameter, and no column, before its first cast.
    fn is_constant(&self, value: &[Token]) -> bool {
        let sql = self.sql;
        let begins_type = |token: &Token| {
            token.is_punct(sql, b':') || token.is_word(sql, "AS") || token.is_word(sql, "USING")
        };
        let value = &value[..value.iter().position(begins_type).unwrap_or(value.len())];
        let is_literal = |token: &Token| {
            matches!(token.kind, Kind::String | Kind::Number | Kind::Param)
                || ["NULL", "TRUE", "FALSE"].iter().any(|word| token.is_word(sql, word))
        };
        // A name before a parenthesis is a function. One before a literal is its type or character set.
        let is_column = |at: usize| {
            let is_prefix =
                value.get(at + 1).is_some_and(|next| next.is_punct(sql, b'(') || is_literal(next));
            matches!(value[at].kind, Kind::Word | Kind::Quoted) && !is_literal(&value[at]) && !is_prefix
        };
        value.iter().any(is_literal) && !(0..value.len()).any(is_column)
    }

    /// The last part of a qualified name, and the tokens after it.
    fn column<'t>(&self, tokens: &'t [Token]) -> Option<(String, &'t [Token])> {
        let qualifiers = tokens.chunks_exact(2).take_while(|pair| pair[1].is_punct(self.sql, b'.')).count();
        let (name, rest) = tokens[2 * qualifiers..].split_first()?;
        let text = std::str::from_utf8(name.text(self.sql)).ok()?;
        let name = match name.kind {
            Kind::Word => text.to_ascii_lowercase(),
            Kind::Quoted => text.get(1..text.len() - 1)?.to_owned(),
            Kind::String | Kind::Number | Kind::Param | Kind::Variable | Kind::Punct => return None,
        };
        Some((name, rest))
    }

    /// Reads a column that may stand in COALESCE or IFNULL.
    fn summand<'t>(&self, tokens: &'t [Token]) -> Option<Summand<'t>> {
        let sql = self.sql;
        match tokens {
            [function, open, rest @ ..] if open.is_punct(sql, b'(') => {
                let (column, rest) = self.column(rest)?;
                let [comma, value, close, rest @ ..] = rest else { return None };
                let is_coalesce = ["COALESCE", "IFNULL"].iter().any(|word| function.is_word(sql, word));
                if !is_coalesce || !comma.is_punct(sql, b',') || !close.is_punct(sql, b')') {
                    return None;
                }
                Some(Summand { column, instead_of_null: Some(self.operand(value)?), rest })
            }
            _ => self.column(tokens).map(|(column, rest)| Summand { column, instead_of_null: None, rest }),
        }
    }

    fn addition(&self, column: &str, value: &[Token]) -> Option<Addition> {
        let sql = self.sql;
        let Summand { column: read, instead_of_null, rest } =
            self.summand(&value[value.iter().position(|token| !token.is_punct(sql, b'('))?..])?;
        let is_prefix =
            |token: &Token| matches!(token.text(sql), b"+" | b"-" | b"(") || token.is_word(sql, "CAST");
        let (prefix, rest) = rest.split_at(rest.iter().position(|token| !is_prefix(token))?);
        let is_suffix = |token: &Token| {
            matches!(token.text(sql), b"(" | b")" | b":" | b",")
                || token.kind == Kind::Number
                || CAST_WORDS.iter().any(|word| token.is_word(sql, word))
        };
        if read != column
            || !matches!(prefix.first()?.text(sql), b"+" | b"-")
            || !rest[1..].iter().all(is_suffix)
        {
            return None;
        }
        let minuses = prefix.iter().filter(|token| token.is_punct(sql, b'-')).count();
        Some(Addition { amount: self.operand(&rest[0])?, is_negated: minuses % 2 == 1, instead_of_null })
    }

    fn operand(&self, operand: &Token) -> Option<Operand> {
        match (operand.kind, operand.text(self.sql)) {
            (Kind::Number | Kind::String, text) => sign_of(text).map(Operand::Literal),
            (Kind::Param, [b'$', number @ ..]) => {
                let number: usize = std::str::from_utf8(number).ok()?.parse().ok()?;
                number.checked_sub(1).map(Operand::Parameter)
            }
            (Kind::Param, _) => {
                let is_earlier = |token: &&Token| token.kind == Kind::Param && token.start < operand.start;
                Some(Operand::Parameter(self.tokens.iter().filter(is_earlier).count()))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        mysql::sql::{self, SqlMode},
        postgres,
    };
    use Ordering::{Equal, Greater, Less};

    /// The first parameter is positive, and the second negative.
    fn last_direction(list: &str) -> Option<Ordering> {
        let text = format!("UPDATE stock s SET {list} WHERE id = 1").into_bytes();
        let tokens = if list.contains(['?', '`']) {
            sql::tokens(&text, SqlMode::default())
        } else {
            postgres::tokens(&text, true)
        };
        assignments(&text, &tokens.unwrap(), &|at| [Greater, Less].get(at).copied())?.pop()?.direction
    }

    #[test]
    fn additions_are_recognized_as_frameworks_write_them() {
        for (list, direction) in [
            ("n = n - 1", Less),
            ("`n` = (`stock`.`n` + -2)", Less),
            (r#""n" = ("stock"."n" - $1)"#, Less),
            ("n=(s.n-cast(? as decimal(10,2)))", Less),
            ("at = f(?, 1), s.n = N + ?", Less),
            ("n = n - ('-1.5'::numeric)", Greater),
            ("n = n + 0", Equal),
            (r#""n" = COALESCE("stock"."n", 0) + $1"#, Greater),
            ("`n` = (ifnull(`n`, 0) - 1)", Less),
        ] {
            assert_eq!(last_direction(list), Some(direction), "{list}");
        }
    }

    #[test]
    fn other_assignments_have_no_direction() {
        for list in [
            "n = 7",
            "n = n",
            "n = m - 1",
            "n = n - m",
            "n = n - 1 + 2",
            "n = (n - 1) * 2",
            "n = n * 2",
            "n = n - NULL",
            "n = n - 'NaN'",
            "n = n - $3",
            "n = n(-1)",
            "n = greatest(n - 1, 0)",
            "n = greatest(n, 0) - 1",
            "n = coalesce(n, 5) - 1",
            "n = coalesce(m, 0) - 1",
            "n = o.n - 1 FROM o",
            "(n) = (n - 1)",
            "n = n - (SELECT 1)",
        ] {
            assert_eq!(last_direction(list), None, "{list}");
        }
    }
}
