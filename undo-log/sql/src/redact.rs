//! Statements as operators see them: without literals and comments, which may hold data or an xid.

use crate::token::{Kind, LexError, Token};

/// Replaces each literal with `?` and drops comments. It stops after `limit` bytes, and where the text cannot be
/// lexed.
pub fn redact(sql: &[u8], tokens: impl Iterator<Item = Result<Token, LexError>>, limit: usize) -> String {
    // `end` is where the previous token ends. Whitespace and comments after it become one space.
    let mut text = Vec::with_capacity(sql.len().min(limit));
    let mut end = 0;
    for token in tokens {
        let Some(token) = token.ok().filter(|_| text.len() <= limit) else {
            text.extend_from_slice("…".as_bytes());
            break;
        };
        if token.start > end && !text.is_empty() {
            text.push(b' ');
        }
        end = token.end;
        match token.kind {
            Kind::String | Kind::Number => text.push(b'?'),
            Kind::Word | Kind::Quoted | Kind::Param | Kind::Variable | Kind::Punct => {
                text.extend(token.text(sql).iter().take(limit));
            }
        }
    }
    String::from_utf8(text).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{mysql, postgres};

    #[test]
    fn no_literal_or_comment_remains() {
        let of_mysql =
            |sql: &str| redact(sql.as_bytes(), mysql::sql::stream(sql.as_bytes(), Default::default()), 80);
        let of_postgres = |sql: &str| redact(sql.as_bytes(), postgres::stream(sql.as_bytes(), true), 80);
        assert_eq!(
            of_mysql(
                "/*atone_xid='X'*/ UPDATE `t 1`\n SET a='it\\'s', b=\"x\", c=x'0F' WHERE d >= 1.5e3 -- note"
            ),
            "UPDATE `t 1` SET a=?, b=?, c=? WHERE d >= ?"
        );
        assert_eq!(
            of_postgres("INSERT INTO \"T\" VALUES ($1, $q$a'b$q$, E'c\\'d', 7) /* a /* b */ */"),
            "INSERT INTO \"T\" VALUES ($1, ?, ?, ?)"
        );
        assert_eq!(of_mysql("UPDATE t SET a = 'secret"), "UPDATE t SET a =…");
        assert!(of_mysql(&format!("INSERT INTO t VALUES {}", "(1), ".repeat(1000))).len() < 90);
    }
}
