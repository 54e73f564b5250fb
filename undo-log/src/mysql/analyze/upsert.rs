//! Splits REPLACE, INSERT IGNORE and ON DUPLICATE KEY UPDATE into a plain INSERT and an action on conflicting
//! rows.

use super::names::name;
use crate::{
    mysql::sql::{SqlMode, tokens},
    token::{Kind, Token},
};

/// An analyzed upsert.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upsert {
    /// The plain INSERT. It is analyzed, but never run.
    pub insert: Vec<u8>,
    /// The number of parameters in `insert`.
    pub params: usize,
    /// Conflicting rows are deleted.
    pub replaces: bool,
    /// The columns assigned on conflict, in lower case, and whether each gets the value that was to be
    /// inserted.
    pub assigned: Vec<(String, bool)>,
}

/// None if it is not a single upsert.
pub fn upsert(sql: &[u8], mode: SqlMode) -> Option<Upsert> {
    let mut all = tokens(sql, mode).ok()?;
    all.pop_if(|last| last.is_punct(sql, b';'));
    let is = |at: usize, word: &str| all.get(at).is_some_and(|token| token.is_word(sql, word));
    let (replaces, ignores) = (is(0, "REPLACE"), is(1, "IGNORE"));
    let on = (3..all.len())
        .find(|at| (*at..).zip(["ON", "DUPLICATE", "KEY", "UPDATE"]).all(|(at, word)| is(at, word)));
    let one = !all.iter().any(|token| token.conditional || token.is_punct(sql, b';'));
    if !one || !(replaces || is(0, "INSERT") && (ignores || on.is_some())) {
        return None;
    }
    // MySQL's alias for the new row.
    let alias = on.filter(|on| is(on - 2, "AS")).and_then(|on| name(sql, &all[on - 1]));
    let end = on.map_or(all.len(), |on| if alias.is_some() { on - 2 } else { on });
    let rows = all.get(1 + usize::from(ignores)..end)?;
    let insert = [b"INSERT ", &sql[rows.first()?.start..rows.last()?.end]].concat();
    let params = rows.iter().filter(|token| token.kind == Kind::Param).count();
    let assigned = on.map_or(Some(Vec::new()), |on| assigned(sql, &all[on + 4..], alias.as_deref()))?;
    Some(Upsert { insert, params, replaces, assigned })
}

fn assigned(sql: &[u8], list: &[Token], alias: Option<&str>) -> Option<Vec<(String, bool)>> {
    let (mut depth, mut assigned) = (0, Vec::new());
    for one in list.split(|token| {
        depth += i32::from(token.is_punct(sql, b'(')) - i32::from(token.is_punct(sql, b')'));
        depth == 0 && token.is_punct(sql, b',')
    }) {
        let sign = one.iter().position(|token| token.is_punct(sql, b'='))?;
        let column = name(sql, one[..sign].last()?)?.to_lowercase();
        let same = |token: &Token| name(sql, token).is_some_and(|name| name.to_lowercase() == column);
        let given = match &one[sign + 1..] {
            [itself] if same(itself) => continue,
            [call, _, of, _] if call.is_word(sql, "LAST_INSERT_ID") && same(of) => continue,
            [call, _, of, _] => (call.is_word(sql, "VALUES") || call.is_word(sql, "VALUE")) && same(of),
            [row, dot, of] => {
                alias.is_some() && name(sql, row).as_deref() == alias && dot.is_punct(sql, b'.') && same(of)
            }
            _ => false,
        };
        assigned.push((column, given));
    }
    Some(assigned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upserts_split_into_insert_and_assignments() {
        let of = |sql: &str| upsert(sql.as_bytes(), SqlMode::default());
        let sql = "INSERT IGNORE t VALUES (?, 1) AS n ON DUPLICATE KEY UPDATE a = a, id = LAST_INSERT_ID(id), \
            t.`B` = VALUES(b), c = n.c, d = IF(?, 1, 2), e = VALUES(e) + 1, f = n.c;";
        let assigned = [("b", true), ("c", true), ("d", false), ("e", false), ("f", false)];
        let assigned = assigned.map(|(column, given)| (column.to_owned(), given)).to_vec();
        let insert = b"INSERT t VALUES (?, 1)".to_vec();
        assert_eq!(of(sql), Some(Upsert { insert, params: 1, replaces: false, assigned }));
        assert!(
            of("replace into t set a = 1")
                .is_some_and(|it| it.replaces && it.insert == b"INSERT into t set a = 1")
        );
        for sql in
            ["INSERT t VALUES (1)", "REPLACE t VALUES (1); DO 1", "REPLACE", "UPDATE IGNORE t SET a = 1"]
        {
            assert_eq!(of(sql), None, "{sql}");
        }
    }
}
