//! UPDATE of key columns: predicts each row's new key before the statement, and verifies it afterwards.
//!
//! After `UPDATE t SET id = id + 100`, the after images cannot be read by the old keys. So the query for the before images also
//! selects `id + 100` for each row. The proxy then reads the rows at those keys, and `KeyChange::pair` matches them with the old
//! rows.
//!
//! The result is right even if the server evaluates the assignment differently than predicted. Before the statement, no row
//! outside the UPDATE has one of the predicted keys. Afterwards each of those keys must have a row, and there must be as many as
//! the statement has written. So these are the written rows, however they are paired with the old ones.
//!
//! A `Captured` is a row image with its lock keys. A *move* is one row's change from its old key to its new one.

use super::column::MySqlColumn;
use atone_sql::table::{Captured, ColumnKind, Datum, Row, Table};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// How a key column gets its new value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NewPart {
    /// It is not assigned.
    Kept,
    /// The same literal in every row. This is for the types whose conversion the image query cannot compute, such as ENUM.
    Literal(String),
    /// The image query computes it for each row, by the expression with this index in `KeyChange::expressions`.
    Computed(usize),
}

/// An UPDATE that assigns key columns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyChange {
    /// How each part of the key gets its value.
    pub parts: Vec<NewPart>,
    /// Extra expressions for the image query.
    pub expressions: Vec<String>,
    /// Every value that is assigned to the key is a literal or parameter, and a lookup by it finds a row only if the column
    /// stores exactly that value.
    pub plain: bool,
    /// All columns the statement assigns, as indexes.
    pub assigned: BTreeSet<usize>,
}

/// What the server computed for a row, in the order of the expressions.
pub type Computed = Vec<Option<Datum>>;

impl KeyChange {
    /// Whether this row's key is certainly unchanged. That needs a `plain` assignment, whose predicted values equal the old ones.
    /// For any other assignment, the statement may store another value than the predicted one.
    pub fn keeps(&self, table: &Table, row: &Row, computed: &Computed) -> bool {
        self.plain
            && self.predicted_values(table, row, computed).is_some_and(|new| new == table.key_values(row))
    }

    /// The SQL literals of the row's predicted new key, by which the row is looked up. None when a value is NULL or not of its
    /// column's type.
    pub fn wanted(&self, table: &Table, row: &Row, computed: &Computed) -> Option<Vec<String>> {
        let part = |(part, key): (&NewPart, &atone_sql::table::KeyPart)| {
            let kind = &table.columns[key.column].kind;
            match part {
                NewPart::Kept => kind.literal(row.0[key.column].as_deref()?),
                NewPart::Literal(literal) => Some(literal.clone()),
                NewPart::Computed(at) => kind.literal(computed.get(*at)?.as_deref()?),
            }
        };
        self.parts.iter().zip(&table.key.parts).map(part).collect()
    }

    /// Pairs each old row (`before`, with its `computed` values) with one of the rows `found` at the new keys. The pairs are
    /// ordered so that each key is free when its row moves there. None if the rows at the new keys cannot be the captured rows.
    pub fn pair(
        &self,
        table: &Table,
        before: Vec<Captured>,
        computed: &[Computed],
        found: Vec<Captured>,
    ) -> Option<Vec<(Captured, Captured)>> {
        if before.len() != found.len() || before.len() != computed.len() {
            return None;
        }

        // Index the new rows by their keys. Each stays in `unpaired_new` until it is paired.
        let mut index_by_key: HashMap<Vec<Datum>, usize> = HashMap::new();
        let mut unpaired_new: Vec<Option<Captured>> = Vec::new();
        for (index, row) in found.into_iter().enumerate() {
            index_by_key.insert(self.comparable(table, table.key_values(&row.row)), index);
            unpaired_new.push(Some(row));
        }

        // Pair each old row with the row at its predicted key, if their unassigned columns agree.
        let mut pairs = Vec::new();
        let mut unpaired_old = Vec::new();
        for (old, computed) in before.into_iter().zip(computed) {
            let predicted_key =
                self.predicted_values(table, &old.row, computed).map(|key| self.comparable(table, key));
            let index = predicted_key.and_then(|key| index_by_key.get(&key).copied());
            let agrees = |new: &mut Captured| {
                self.unassigned_values(table, new) == self.unassigned_values(table, &old)
            };
            match index.and_then(|index| unpaired_new[index].take_if(agrees)) {
                Some(new) => pairs.push((old, new)),
                None => unpaired_old.push(old),
            }
        }

        // Values stored in a different form (5 as 5.00) are paired by their unassigned columns.
        let mut new_by_values: BTreeMap<Vec<Option<Datum>>, Vec<Captured>> = BTreeMap::new();
        for new in unpaired_new.into_iter().flatten() {
            new_by_values.entry(self.unassigned_values(table, &new)).or_default().push(new);
        }
        for old in unpaired_old {
            let new = new_by_values.get_mut(&self.unassigned_values(table, &old))?.pop()?;
            pairs.push((old, new));
        }
        in_order(pairs)
    }

    /// The predicted values of a row's new key. A part that gets a literal is left empty, since it is the same in all rows.
    fn predicted_values<'v>(
        &self,
        table: &Table,
        row: &'v Row,
        computed: &'v Computed,
    ) -> Option<Vec<&'v [u8]>> {
        let part = |(part, key): (&NewPart, &atone_sql::table::KeyPart)| match part {
            NewPart::Kept => row.0[key.column].as_deref(),
            NewPart::Literal(_) => Some(&b""[..]),
            NewPart::Computed(at) => computed.get(*at)?.as_deref(),
        };
        self.parts.iter().zip(&table.key.parts).map(part).collect()
    }

    /// A key's values in a form in which the predicted and the stored ones are equal. A literal part is left empty.
    fn comparable(&self, table: &Table, values: Vec<&[u8]>) -> Vec<Datum> {
        let parts = self.parts.iter().zip(&table.key.parts).zip(values);
        let spelled = parts.map(|((part, key), value)| match part {
            NewPart::Literal(_) => Vec::new(),
            NewPart::Kept | NewPart::Computed(_) => normalized(&table.columns[key.column].kind, value),
        });
        spelled.map(Datum::from).collect()
    }

    /// The values that the UPDATE cannot have changed, by which an old and a new row are matched. Those are the unassigned
    /// columns, except temporal ones, which may update automatically.
    fn unassigned_values(&self, table: &Table, row: &Captured) -> Vec<Option<Datum>> {
        let timed =
            |at: usize| matches!(table.columns[at].kind, ColumnKind::Temporal | ColumnKind::Timestamp);
        let columns = (0..table.columns.len()).filter(|at| !timed(*at) && !self.assigned.contains(at));
        columns.map(|at| row.row.0[at].clone()).collect()
    }
}

/// Normalizes values that have several text forms, by dropping the trailing zeros of a fraction and a time of midnight.
fn normalized(kind: &ColumnKind, value: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(value);
    let fraction = |text: &str| text.trim_end_matches('0').trim_end_matches('.').to_owned();
    match kind {
        ColumnKind::Number if text.contains('.') => fraction(&text).into_bytes(),
        ColumnKind::Temporal => {
            let text = if text.contains('.') { fraction(&text) } else { text.into_owned() };
            text.trim_end_matches(" 00:00:00").as_bytes().to_vec()
        }
        _ => value.to_vec(),
    }
}

/// Orders moves so that each key is vacated before it is reused. None for a cycle, which a server that checks
/// keys row by row cannot produce.
///
/// For example, `id = id + 1` moves 1 to 2 and 2 to 3. The move from 2 to 3 must come first.
fn in_order(pairs: Vec<(Captured, Captured)>) -> Option<Vec<(Captured, Captured)>> {
    let move_by_old_key: HashMap<Datum, usize> =
        pairs.iter().enumerate().map(|(at, (old, _))| (old.key.bytes.clone(), at)).collect();
    // For each move, the other move that vacates its new key.
    let mut must_follow = Vec::with_capacity(pairs.len());
    for (at, (_, new)) in pairs.iter().enumerate() {
        must_follow.push(move_by_old_key.get(&new.key.bytes).copied().filter(|other| *other != at));
    }
    let mut pairs: Vec<Option<(Captured, Captured)>> = pairs.into_iter().map(Some).collect();
    let mut ordered = Vec::with_capacity(pairs.len());

    // Follow each chain of such moves, and emit it from its end.
    for start in 0..pairs.len() {
        let mut chain = Vec::new();
        let mut at = Some(start);
        while let Some(place) = at
            && pairs[place].is_some()
        {
            // The chain has come back to one of its moves, so they form a cycle.
            if chain.len() > pairs.len() || chain.first() == Some(&place) {
                return None;
            }
            chain.push(place);
            at = must_follow[place];
        }
        ordered.extend(chain.into_iter().rev().filter_map(|place| pairs[place].take()));
    }
    Some(ordered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use atone_sql::table::{Canonical, Column, Key, KeyPart, References};

    fn table(kind: ColumnKind) -> Table {
        let column = |name: &str, kind| Column { name: name.into(), kind };
        Table {
            schema: "s".into(),
            name: "t".into(),
            columns: vec![column("id", kind), column("v", ColumnKind::Number)],
            key: Key { name: "PRIMARY".into(), parts: vec![KeyPart { column: 0, prefix: None }] },
            uniques: Vec::new(),
            derived: Vec::new(),
            referenced: Vec::new(),
            parents: Vec::new(),
            auto_increment: None,
            insert_order: Vec::new(),
            defaults: Vec::new(),
            storage: Vec::new(),
            only: false,
            builtins: Default::default(),
        }
    }

    fn row(id: &str, v: u32) -> Captured {
        let key = Canonical { index: "PRIMARY".into(), bytes: id.into(), shown: id.into() };
        let row = Row(vec![Some(id.into()), Some(v.to_string().into())]);
        Captured { row, key, uniques: Vec::new(), references: References::default() }
    }

    fn change() -> KeyChange {
        KeyChange {
            parts: vec![NewPart::Computed(0)],
            expressions: vec!["x".into()],
            plain: false,
            assigned: [0].into(),
        }
    }

    fn pairs(
        kind: ColumnKind,
        moves: &[(&str, &str, u32)],
        found: &[(&str, u32)],
    ) -> Option<Vec<(String, String)>> {
        let before = moves.iter().map(|m| row(m.0, m.2)).collect();
        let computed: Vec<Computed> = moves.iter().map(|m| vec![Some(m.1.into())]).collect();
        let found = found.iter().map(|f| row(f.0, f.1)).collect();
        let pairs = change().pair(&table(kind), before, &computed, found)?;
        Some(pairs.into_iter().map(|(from, to)| (from.key.shown.into(), to.key.shown.into())).collect())
    }

    fn shown(pairs: &[(&str, &str)]) -> Option<Vec<(String, String)>> {
        Some(pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect())
    }

    #[test]
    fn chains_are_ordered_from_their_free_end() {
        let number = ColumnKind::Number;
        let found = [("2", 1), ("3", 2), ("4", 3)];
        let moves = [("1", "2", 1), ("2", "3", 2), ("3", "4", 3)];
        assert_eq!(pairs(number.clone(), &moves, &found), shown(&[("3", "4"), ("2", "3"), ("1", "2")]));
        let swap = [("1", "2", 1), ("2", "1", 2)];
        assert_eq!(pairs(number.clone(), &swap, &[("2", 1), ("1", 2)]), None);
        let kept = [("1", "1", 1), ("5", "6", 2)];
        assert_eq!(pairs(number, &kept, &[("1", 1), ("6", 2)]), shown(&[("1", "1"), ("5", "6")]));
    }

    #[test]
    fn other_spellings_are_paired_and_other_rows_are_not() {
        let number = ColumnKind::Number;
        assert_eq!(pairs(number.clone(), &[("1.00", "5", 1)], &[("5.00", 1)]), shown(&[("1.00", "5.00")]));
        assert_eq!(pairs(number.clone(), &[("1", "5", 1)], &[("5", 9)]), None);
        assert_eq!(pairs(number, &[("1", "5", 1)], &[]), None);
        let day = ("2024-01-01", "2024-01-02 00:00:00", 1);
        assert_eq!(
            pairs(ColumnKind::Temporal, &[day], &[("2024-01-02", 1)]),
            shown(&[("2024-01-01", "2024-01-02")])
        );
    }

    #[test]
    fn only_plain_values_are_sure_to_keep_a_key() {
        let table = table(ColumnKind::Number);
        let seven = vec![Some(b"7".into())];
        let mut change = change();
        assert!(!change.keeps(&table, &row("7", 1).row, &seven));
        change.plain = true;
        assert!(change.keeps(&table, &row("7", 1).row, &seven));
        assert!(!change.keeps(&table, &row("8", 1).row, &seven));
        assert_eq!(change.wanted(&table, &row("8", 1).row, &seven), Some(vec!["7".into()]));
        assert_eq!(change.wanted(&table, &row("8", 1).row, &vec![None]), None);
    }
}
