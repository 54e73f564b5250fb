//! Analysis of locking reads: SELECT … FOR UPDATE, FOR SHARE and LOCK IN SHARE MODE. If the SQL shows which
//! tables are locked and how rows are selected, their keys can be queried first.

mod nested;

pub use nested::{Nested, nested_locks, with_inner_clause};

use super::{
    functions::{listed, unknown_call},
    names::{self, TableName},
    stability::{is_clock, listed_unstable},
};
use crate::{
    mysql::sql::{SqlMode, tokens},
    table::Builtins,
    token::{Kind, Token},
};
use std::{borrow::Cow, ops::Range};

/// Whether a read locks rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Locks {
    /// It locks none.
    None,
    /// It locks rows that cannot be determined.
    Unclear,
    /// It locks rows of these tables.
    Of(Locking),
}

/// A read that locks the rows it returns. Positions are byte offsets into its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Locking {
    /// The tables locked.
    pub tables: Vec<Locked>,
    /// FOR UPDATE.
    pub exclusive: bool,
    /// SKIP LOCKED: a second run may find other rows.
    pub skips: bool,
    /// Its rows depend on something that it does not lock: the time, or a subquery.
    pub drifts: bool,
    /// Neither NOWAIT nor SKIP LOCKED.
    pub waits: bool,
    /// It returns one row per table row or join match, with no aggregation.
    pub plain: bool,
    /// It reads one table.
    pub single: bool,
    /// It has an outer join.
    pub outer: bool,
    /// A join whose rows can be found again only by the keys of all tables together. It locks all of them.
    pub by_matches: bool,
    /// The offset of FROM.
    pub from: usize,
    /// The offset of WHERE, or of where it would be.
    pub condition: usize,
    /// The WHERE condition.
    pub filter: Option<Range<usize>>,
    /// ORDER BY.
    pub order: Option<Range<usize>>,
    /// LIMIT, or MariaDB's FETCH FIRST, with their OFFSET.
    pub limit: Option<Range<usize>>,
    /// The locking clause with its options.
    pub clause: Range<usize>,
    /// The offsets of the parameters.
    pub params: Vec<usize>,
    /// Each position in an ORDER BY before a LIMIT, with the column of the select list that it stands for.
    pub positions: Vec<(Range<usize>, Range<usize>)>,
    /// Set if all this describes a derived table of a larger read.
    pub nested: Option<Box<Nested>>,
}

impl Locking {
    /// Whether a second run may find other rows even if none changed. It must then be restricted to the
    /// locked keys.
    pub fn varies(&self) -> bool {
        self.skips || self.drifts || self.limit.is_some()
    }
}

/// A table whose rows are locked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Locked {
    /// Its name.
    pub name: TableName,
    /// The name or alias that qualifies its columns.
    pub reference: Range<usize>,
    /// Its index hint, or an empty range where one would be.
    pub hint: Range<usize>,
    /// The ON condition of its LEFT JOIN.
    pub on: Option<Range<usize>>,
}

/// Keywords between two tables of FROM.
const JOINS: [&str; 8] = ["JOIN", "INNER", "LEFT", "RIGHT", "CROSS", "NATURAL", "OUTER", "STRAIGHT_JOIN"];
/// Keywords that end the FROM clause.
const ENDS: [&str; 8] = ["WHERE", "ORDER", "LIMIT", "FETCH", "FOR", "LOCK", "GROUP", "HAVING"];
/// Keywords that begin an index hint.
const HINTS: [&str; 3] = ["USE", "FORCE", "IGNORE"];
/// Keywords that break the one-to-one mapping between rows found and rows returned.
const OTHER: [&str; 12] = [
    "UNION",
    "EXCEPT",
    "INTERSECT",
    "INTO",
    "GROUP",
    "HAVING",
    "WINDOW",
    "PROCEDURE",
    "OVER",
    "WITH",
    "PARTITION",
    "SQL_CALC_FOUND_ROWS",
];
const AGGREGATES: &str = "COUNT SUM MIN MAX AVG GROUP_CONCAT BIT_AND BIT_OR BIT_XOR STD STDDEV STDDEV_POP STDDEV_SAMP VAR_POP \
    VAR_SAMP VARIANCE JSON_ARRAYAGG JSON_OBJECTAGG ANY_VALUE DISTINCT DISTINCTROW";

/// Analyzes one statement.
pub fn locks(sql: &[u8], mode: SqlMode) -> Locks {
    locks_with(sql, mode, Builtins::Common)
}

/// Like [`locks`], for a server that has these further functions built in.
pub fn locks_with(sql: &[u8], mode: SqlMode, builtins: Builtins) -> Locks {
    let Ok(mut all) = tokens(sql, mode) else { return Locks::Unclear };
    while all.last().is_some_and(|t| t.is_punct(sql, b';')) {
        all.pop();
    }
    let words = Tokens { sql, tokens: &all };
    let clauses: Vec<usize> = (0..all.len()).filter(|at| words.is_clause(*at)).collect();
    match clauses.as_slice() {
        [] => Locks::None,
        [clause] if std::str::from_utf8(sql).is_ok() => {
            words.locking(*clause, builtins).map_or(Locks::Unclear, Locks::Of)
        }
        _ => Locks::Unclear,
    }
}

struct Tokens<'a> {
    sql: &'a [u8],
    tokens: &'a [Token],
}

impl Tokens<'_> {
    fn is(&self, at: usize, word: &str) -> bool {
        self.tokens.get(at).is_some_and(|t| t.is_word(self.sql, word))
    }

    fn any(&self, at: usize, words: &[&str]) -> bool {
        words.iter().any(|word| self.is(at, word))
    }

    fn is_punct(&self, at: usize, sign: u8) -> bool {
        self.tokens.get(at).is_some_and(|t| t.is_punct(self.sql, sign))
    }

    fn name(&self, at: usize) -> Option<String> {
        names::name(self.sql, self.tokens.get(at)?)
    }

    fn is_clause(&self, at: usize) -> bool {
        self.is(at, "FOR") && self.any(at + 1, &["UPDATE", "SHARE"])
            || self.is(at, "LOCK") && self.is(at + 1, "IN") && self.is(at + 2, "SHARE")
    }

    fn locking(&self, clause: usize, builtins: Builtins) -> Option<Locking> {
        let depths = self.depths();
        let conditional = self.tokens.iter().any(|t| t.conditional);
        if !self.is(0, "SELECT") || depths[clause] != 0 || conditional || self.unstable(builtins) {
            return None;
        }
        let top = |word: &str| (1..clause).find(|at| self.is(*at, word) && depths[*at] == 0);
        if OTHER.iter().any(|word| top(word).is_some()) {
            return None;
        }
        let from = top("FROM")?;
        let (order, offset) = (top("ORDER"), top("OFFSET"));
        let limit = top("LIMIT").or_else(|| top("FETCH").map(|fetch| offset.unwrap_or(fetch)));
        // OFFSET may be an identifier on MySQL, and may appear without LIMIT on MariaDB.
        if offset.is_some_and(|offset| offset < from || limit.is_none_or(|limit| offset < limit)) {
            return None;
        }
        let end_of_from = order.or(limit).unwrap_or(clause);
        let filter = top("WHERE");
        let condition = filter.unwrap_or(end_of_from);
        if condition <= from || filter.is_some_and(|at| at + 1 >= end_of_from) {
            return None;
        }
        // A subquery locks nothing. It is allowed only in WHERE, where it adds no columns.
        let selects = |part: Range<usize>| part.filter(|at| self.is(*at, "SELECT")).count();
        let subqueries = selects(condition..end_of_from);
        if selects(1..self.tokens.len()) != subqueries {
            return None;
        }
        let items = self.items(from + 1, condition, &depths)?;
        let (tables, exclusive, rest) = self.clause(clause, &items)?;
        let (waits, skips) = match self.tokens.len() - rest {
            0 => (true, false),
            1 if self.is(rest, "NOWAIT") => (false, false),
            2 if self.is(rest, "SKIP") && self.is(rest + 1, "LOCKED") => (false, true),
            2 if self.is(rest, "WAIT") => (true, false),
            _ => return None,
        };
        let list = &self.tokens[1..from];
        let plain = !list.iter().any(|t| self.aggregates(t));
        let is_join =
            |at: usize, word: &str| self.is(at, word) && depths[at] == 0 && !self.is_punct(at + 1, b'(');
        let joins = |word: &str| (from..condition).any(|at| is_join(at, word));
        let outer = joins("LEFT") || joins("RIGHT");
        let single = items.len() == 1;
        let mut positions = Vec::new();
        if let Some(limit) = limit {
            positions =
                order.map_or(Some(Vec::new()), |order| self.positions(from, order + 2..limit, &depths))?;
            // In an outer join with NATURAL or USING, a common column's side depends on the select list.
            let bare = !(outer && (joins("NATURAL") || top("USING").is_some()));
            // The order must not depend on what the select list computes.
            if !self.orders_by_columns(list, order, limit, bare, &positions) {
                return None;
            }
        }
        // Per-table keys cannot exclude the join rows that an offset skipped, because other matches share
        // those keys.
        let passes =
            offset.is_some() || limit.is_some_and(|limit| (limit..clause).any(|at| self.is_punct(at, b',')));
        // A skipped row of a LEFT JOIN yields NULLs. The second run must reproduce that through its ON.
        let lefts = (from..condition).filter(|at| is_join(*at, "LEFT")).count();
        let has_plain_on = lefts == items.iter().filter(|item| item.on.is_some()).count();
        if skips && (joins("RIGHT") || !has_plain_on && tables != items[..1]) {
            return None;
        }
        let by_matches = passes && !single || skips && tables.iter().any(|table| table.on.is_some());
        if by_matches && !items.iter().all(|item| tables.contains(item)) {
            return None;
        }
        let clock = |t: &Token| t.kind != Kind::String && is_clock(&self.word(t));
        let start = |at: usize| self.tokens[at].start;
        let end = |at: usize| self.tokens[at - 1].end;
        let locking = Locking {
            tables,
            exclusive,
            skips,
            drifts: subqueries > 0 || self.tokens[from..end_of_from].iter().any(clock),
            waits,
            plain,
            single,
            outer,
            by_matches,
            from: start(from),
            condition: end(condition),
            filter: filter.map(|at| start(at + 1)..end(end_of_from)),
            order: order.map(|at| start(at)..end(limit.unwrap_or(clause))),
            limit: limit.map(|at| start(at)..end(clause)),
            clause: start(clause)..end(self.tokens.len()),
            params: self.tokens.iter().filter(|t| t.kind == Kind::Param).map(|t| t.start).collect(),
            positions,
            nested: None,
        };
        (plain || !locking.varies()).then_some(locking)
    }

    fn word(&self, token: &Token) -> Cow<'_, str> {
        String::from_utf8_lossy(token.text(self.sql))
    }

    fn aggregates(&self, token: &Token) -> bool {
        token.kind == Kind::Word && listed(AGGREGATES, &self.word(token))
    }

    /// Whether two runs may find different rows, for a reason other than the time or a subquery.
    fn unstable(&self, builtins: Builtins) -> bool {
        let unstable = |t: &Token| match t.kind {
            Kind::Variable => true,
            Kind::Word if t.is_word(self.sql, "SELECT") => false,
            Kind::Word | Kind::Quoted => listed_unstable(&self.word(t)) && !is_clock(&self.word(t)),
            Kind::String | Kind::Number | Kind::Param | Kind::Punct => false,
        };
        // After a schema or in quotes, the name of a built-in function may mean a stored one.
        let may_be_stored = |call: &[Token]| {
            call[2].is_punct(self.sql, b'(')
                && (call[1].kind == Kind::Quoted || call[0].is_punct(self.sql, b'.'))
        };
        let further = if self.tokens.windows(3).any(may_be_stored) { "" } else { builtins.names() };
        self.tokens[1..].iter().any(unstable)
            || unknown_call(self.sql, self.tokens, format!("INDEX {further}").trim_end()).is_some()
    }

    /// Parses the locking clause: its tables, whether it is FOR UPDATE, and the next token's index.
    fn clause(&self, at: usize, items: &[Locked]) -> Option<(Vec<Locked>, bool, usize)> {
        if self.is(at, "LOCK") {
            return self.is(at + 3, "MODE").then(|| (items.to_vec(), false, at + 4));
        }
        let exclusive = self.is(at + 1, "UPDATE");
        if !self.is(at + 2, "OF") {
            return Some((items.to_vec(), exclusive, at + 2));
        }
        let (mut named, mut at) = (Vec::new(), at + 3);
        loop {
            let name = self.name(at)?.to_lowercase();
            let spelt = |item: &&Locked| {
                let token = self.tokens.iter().find(|t| t.end == item.reference.end);
                token.and_then(|t| names::name(self.sql, t)).is_some_and(|n| n.to_lowercase() == name)
            };
            named.push(items.iter().find(spelt)?.clone());
            at += 1;
            if !self.is_punct(at, b',') {
                return Some((named, exclusive, at));
            }
            at += 1;
        }
    }

    /// Whether ORDER BY uses only table columns, by name or by these positions. Unqualified columns need
    /// `bare`.
    fn orders_by_columns(
        &self,
        list: &[Token],
        order: Option<usize>,
        end: usize,
        bare: bool,
        positions: &[(Range<usize>, Range<usize>)],
    ) -> bool {
        let Some(order) = order else { return true };
        // None if the server may compare the name differently.
        let spelt = |t: &Token| {
            let name = names::name(self.sql, t)?;
            name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_').then(|| name.to_ascii_lowercase())
        };
        // A string is its own column name, even without AS.
        let may_name = |at: usize| match list[at].kind {
            Kind::String => true,
            Kind::Word | Kind::Quoted => {
                at > 0 && !list[at - 1].is_punct(self.sql, b',') && !list[at - 1].is_punct(self.sql, b'.')
            }
            Kind::Number | Kind::Param | Kind::Variable | Kind::Punct => false,
        };
        let aliases: Vec<_> = (0..list.len()).filter(|at| may_name(*at)).map(|at| spelt(&list[at])).collect();
        let aliased = |column: &Token| {
            let name = spelt(column);
            aliases.iter().any(|alias| alias.is_none() || name.is_none() || *alias == name)
        };
        let Some(items) = self.tokens.get(order + 2..end) else { return false };
        let names = |t: &Token| matches!(t.kind, Kind::Word | Kind::Quoted);
        let is = |at: usize, sign: u8| items.get(at).is_some_and(|t| t.is_punct(self.sql, sign));
        let direction = |t: &Token| t.is_word(self.sql, "ASC") || t.is_word(self.sql, "DESC");
        let (mut depth, mut named) = (0, false);
        for (at, token) in items.iter().enumerate() {
            depth += i32::from(is(at, b'(')) - i32::from(is(at, b')'));
            if depth == 0 && is(at, b',') && !std::mem::take(&mut named) || self.aggregates(token) {
                return false;
            }
            named |= positions.iter().any(|(position, _)| position.start == token.start);
            if names(token) && !direction(token) && !is(at + 1, b'(') {
                named = true;
                let qualified = is(at + 1, b'.') || at > 0 && is(at - 1, b'.');
                if !qualified && (!bare || aliased(token)) {
                    return false;
                }
            }
        }
        named
    }

    /// The positions among these items of ORDER BY, each with its column. None if one is not a plain column.
    fn positions(
        &self,
        from: usize,
        order: Range<usize>,
        depths: &[i32],
    ) -> Option<Vec<(Range<usize>, Range<usize>)>> {
        let split = |part: Range<usize>| {
            let all: Vec<usize> = part.collect();
            all.split(|at| depths[*at] == 0 && self.is_punct(*at, b','))
                .map(<[usize]>::to_vec)
                .collect::<Vec<_>>()
        };
        let (list, mut found) = (split(1..from), Vec::new());
        for item in split(order) {
            let (&[at] | &[at, _]) = item.as_slice() else { continue };
            let Ok(position) = self.word(&self.tokens[at]).parse::<usize>() else { continue };
            let before = list.get(..position)?;
            let (first, rest) = before.last()?.split_first()?;
            let dots =
                rest.chunks(2).take_while(|pair| self.is_punct(pair[0], b'.') && pair.len() == 2).count();
            let last = first + 2 * dots;
            let plain = self.name(last).is_some() && (rest.len() == 2 * dots || self.is(last + 1, "AS"));
            // A star stands for an unknown number of columns.
            if !plain || before.iter().any(|item| item.last().is_none_or(|at| self.is_punct(*at, b'*'))) {
                return None;
            }
            found.push((self.tokens[at].span(), self.tokens[*first].start..self.tokens[last].end));
        }
        Some(found)
    }

    /// The parenthesis depth before each token.
    fn depths(&self) -> Vec<i32> {
        let mut depth = 0;
        let step = |token: &Token| {
            let before = depth;
            match token.text(self.sql) {
                b"(" => depth += 1,
                b")" => depth -= 1,
                _ => {}
            }
            before
        };
        self.tokens.iter().map(step).collect()
    }

    /// The tables between FROM and `end`. None unless all are plain tables.
    fn items(&self, mut at: usize, end: usize, depths: &[i32]) -> Option<Vec<Locked>> {
        let (mut items, mut left) = (Vec::new(), false);
        let free = |at: usize| at >= end || self.any(at, &JOINS) || self.any(at, &ENDS);
        loop {
            let first = self.name(at).filter(|_| !free(at))?;
            let (mut schema, mut table, mut reference) = (None, first, at..at + 1);
            at += 1;
            if self.is_punct(at, b'.') {
                schema = Some(std::mem::replace(&mut table, self.name(at + 1)?));
                reference = reference.start..at + 2;
                at += 2;
            }
            let plain = |at: usize| !free(at) && !self.any(at, &["ON", "USING"]) && !self.any(at, &HINTS);
            if self.is(at, "AS") || self.name(at).is_some() && plain(at) {
                at += usize::from(self.is(at, "AS"));
                self.name(at)?;
                reference = at..at + 1;
                at += 1;
            }
            let unhinted = self.tokens[at - 1].end;
            if self.any(at, &HINTS) {
                while at < end && !self.is_punct(at, b')') {
                    at += 1;
                }
                at = Some(at + 1).filter(|_| at < end)?;
            }
            let hint = unhinted..self.tokens[at - 1].end;
            let span = self.tokens[reference.start].start..self.tokens[reference.end - 1].end;
            // A join's condition.
            let begins = at;
            if self.any(at, &["ON", "USING"]) {
                while at < end && !(depths[at] == 0 && (self.is_punct(at, b',') || self.any(at, &JOINS))) {
                    at += 1;
                }
            }
            // A second ON belongs to an enclosing join.
            let own = |at: usize| depths[at] > 0 || !self.any(at, &["ON", "USING"]);
            let on = (left && self.is(begins, "ON") && at > begins + 1 && (begins + 1..at).all(own))
                .then(|| self.tokens[begins + 1].start..self.tokens[at - 1].end);
            items.push(Locked { name: TableName { schema, name: table }, reference: span, hint, on });
            if at >= end {
                return Some(items);
            }
            left = self.is(at, "LEFT");
            if self.is_punct(at, b',') {
                at += 1;
                continue;
            }
            let joined = at;
            while self.any(at, &JOINS) {
                at += 1;
            }
            if at == joined {
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests;
