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

/// The SET list of an UPDATE without WITH or FROM. `parameter` gives the sign of the parameter with an index.
pub fn assignments(
    sql: &[u8],
    tokens: &[Token],
    parameter: &dyn Fn(usize) -> Option<Ordering>,
) -> Option<Vec<Assignment>> {
    if !tokens.first()?.is_word(sql, "UPDATE") || tokens.iter().any(|token| token.conditional) {
        return None;
    }
    let update = Update { sql, tokens, parameter };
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
    parameter: &'a dyn Fn(usize) -> Option<Ordering>,
}

impl Update<'_> {
    fn assignment(&self, item: &[Token]) -> Option<Assignment> {
        let (column, rest) = self.column(item)?;
        let (equals, value) = rest.split_first()?;
        equals
            .is_punct(self.sql, b'=')
            .then(|| Assignment { direction: self.direction(&column, value), column })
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

    /// Like [`Self::column`], for a column that may be taken as 0 if it is NULL.
    fn summand<'t>(&self, tokens: &'t [Token]) -> Option<(String, &'t [Token])> {
        let sql = self.sql;
        match tokens {
            [function, open, rest @ ..] if open.is_punct(sql, b'(') => {
                let (column, rest) = self.column(rest)?;
                let (arguments, rest) = rest.split_at_checked(3)?;
                let is_zero = arguments
                    .iter()
                    .map(|token| token.text(sql))
                    .eq([b",", b"0", b")"].map(|text| &text[..]));
                (is_zero && ["COALESCE", "IFNULL"].iter().any(|word| function.is_word(sql, word)))
                    .then_some((column, rest))
            }
            _ => self.column(tokens),
        }
    }

    fn direction(&self, column: &str, value: &[Token]) -> Option<Ordering> {
        let sql = self.sql;
        let (read, rest) =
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
        let minuses = prefix.iter().filter(|token| token.is_punct(sql, b'-'));
        Some(minuses.fold(self.sign(&rest[0])?, |sign, _| sign.reverse()))
    }

    fn sign(&self, operand: &Token) -> Option<Ordering> {
        match (operand.kind, operand.text(self.sql)) {
            (Kind::Number | Kind::String, text) => sign_of(text),
            (Kind::Param, [b'$', number @ ..]) => {
                (self.parameter)(std::str::from_utf8(number).ok()?.parse::<usize>().ok()?.checked_sub(1)?)
            }
            (Kind::Param, _) => (self.parameter)(
                self.tokens
                    .iter()
                    .filter(|token| token.kind == Kind::Param && token.start < operand.start)
                    .count(),
            ),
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
