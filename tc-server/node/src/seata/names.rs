//! Turns Seata's resource ids, lock keys and labels into Atone's.
//!
//! Seata is another coordinator of distributed transactions, whose client libraries can use Atone in its place. Its *resource id*
//! says where a branch runs. That is a database's JDBC URL, or the name of a *TCC action*, which is an application's methods to
//! try, confirm and cancel some work.

use crate::leader::SEATA_PREFIX;
use atone_protocol::LockKey;
use sha2::{Digest, Sha256};

/// About how many bytes of a client's text are kept.
const MAX_LABEL: usize = 200;
/// The most keys in one request.
const MAX_KEYS: usize = 100_000;

/// Shortens a client's text, and removes its control characters.
pub(crate) fn label(text: &str) -> String {
    let start = text.char_indices().take_while(|(at, _)| *at < MAX_LABEL);
    start.map(|(_, c)| c).filter(|c| !c.is_control()).collect()
}

/// The resource name for a JDBC URL or a TCC action. The prefix keeps its locks apart from those of proxies. An id that had to be
/// shortened or cleaned gets a hash of the whole id, so that two such ids still get different names.
pub(crate) fn resource(id: &str) -> String {
    let id = without_secrets(id);
    match label(&id) {
        short if short == id => format!("{SEATA_PREFIX}{id}"),
        short => format!("{SEATA_PREFIX}{short}#{:.16x}", Sha256::digest(id)),
    }
}

/// Removes the passwords from a JDBC URL, because its resource name is logged and shown to operators.
fn without_secrets(url: &str) -> String {
    let mut clean = String::new();
    let mut rest = url;

    // Drop the value of each parameter whose name suggests a secret. The separator before the name tells where the value ends.
    while let Some(at) = rest.find('=') {
        let (before, value) = rest.split_at(at + 1);
        let start = before.rfind(['?', '&', ';', ',', '(', ':']).unwrap_or(0);
        let key = before[start..].to_ascii_lowercase();
        clean += before;
        rest = value;
        if ["password", "pwd", "secret", "token"].iter().any(|word| key.contains(word)) {
            let ends: &[char] = match key.as_bytes()[0] {
                b'?' | b'&' => &['&'],
                b',' | b'(' => &[',', ')'],
                _ => &[';'],
            };

            // A value in braces, such as `password={a;b}`, may contain the separator. So the search for its end starts at the
            // URL's last closing brace. That may drop later parameters too.
            let braces = if value.starts_with('{') { value.rfind('}').unwrap_or(value.len()) } else { 0 };
            rest = value[braces..].find(ends).map_or("", |end| &value[braces + end..]);
        }
    }
    clean += rest;
    // `scheme://user:password@host`, or Oracle's `jdbc:oracle:thin:user/password@host`.
    let Some(at) = clean.rfind('@') else { return clean };
    let user = clean[..at].find("://").map(|scheme| scheme + 3);
    let password = match user {
        Some(user) => clean[user..at].find(':').map(|colon| user + colon),
        None => clean[..at].find('/').or_else(|| clean[..at].rfind(':')),
    };

    // The `@` may belong to a parameter: `host:port/name?user=a@b` has no password, and its colon only starts the port.
    let is_port = |from: &usize| {
        let rest = clean[from + 1..at].trim_start_matches(|c: char| c.is_ascii_digit());
        rest.starts_with(['/', ';', '?']) && rest.contains('=')
    };
    if let Some(from) = password.filter(|from| !is_port(from)) {
        clean.replace_range(from + 1..at, "");
    }
    clean
}

/// Parses a list of tables with primary keys, such as `stock:1,2;line:7_1`, which is two rows of `stock` and one of `line`, whose
/// key has two columns. Seata does not escape values, so a value that contains a separator locks each of its parts.
pub(crate) fn lock_keys(text: &str) -> Result<Vec<LockKey>, String> {
    let mut keys = Vec::new();
    let mut table = String::new();
    for mut rows in text.split(';').filter(|rows| !rows.is_empty()) {
        if let Some((name, rest)) = rows.split_once(':') {
            table = label(name).to_lowercase();
            rows = rest;
        }
        for row in rows.split(',') {
            if keys.len() == MAX_KEYS {
                return Err(format!("the branch exceeds the limit of {MAX_KEYS} locks"));
            }
            keys.push(LockKey::new(&table, "PRIMARY", row.as_bytes(), &label(row)));
        }
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_removed_and_databases_stay_distinct() {
        for (id, name) in [
            ("jdbc:mysql://app:p@ss@db:3306/shop", "jdbc:mysql://app:@db:3306/shop"),
            (
                "jdbc:postgresql://db/a?Password=p@;s&currentSchema=b",
                "jdbc:postgresql://db/a?Password=&currentSchema=b",
            ),
            ("jdbc:mysql://(host=db,password=x)/shop", "jdbc:mysql://(host=db,password=)/shop"),
            ("jdbc:sqlserver://db;password={a;b};database=c", "jdbc:sqlserver://db;password=;database=c"),
            ("jdbc:oracle:thin:app/pass@//db/shop", "jdbc:oracle:thin:app/@//db/shop"),
            ("jdbc:mysql://db:3306/shop?user=a@b", "jdbc:mysql://db:3306/shop?user=a@b"),
            ("reserve", "reserve"),
        ] {
            assert_eq!(resource(id), format!("seata:{name}"));
        }
        let [a, b] = ["a", "b"].map(|end| resource(&("é".repeat(500) + end)));
        assert!(a != b && a.len() < 256, "{a}");
    }

    #[test]
    fn a_separator_in_a_value_does_not_hide_later_keys() {
        let keys = lock_keys("Stock:1,a;b,2;line:7_1").unwrap();
        let shown: Vec<_> = keys.iter().map(|key| format!("{} {}", key.table(), key.shown())).collect();
        assert_eq!(shown, ["stock 1", "stock a", "stock b", "stock 2", "line 7_1"]);
        assert!(lock_keys("").unwrap().is_empty() && lock_keys(&",".repeat(MAX_KEYS)).is_err());
    }
}
