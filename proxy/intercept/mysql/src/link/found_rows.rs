//! Keeps the client's FOUND_ROWS() across the proxy's own queries.
//!
//! Every SELECT overwrites the value on the server. So the proxy reads it before its own first SELECT, and keeps it until a
//! statement of the client sets it anew.

use super::result_set::QueryResult;

/// `LIMIT 1` makes it return its row even if the session has set `sql_select_limit` to 0.
pub(crate) const FOUND_ROWS_QUERY: &str = "SELECT FOUND_ROWS() LIMIT 1";

/// The value that the client must see. `None`: the server still has it.
pub(crate) struct FoundRows(Option<i64>);

impl FoundRows {
    pub(super) fn new(saved: Option<i64>) -> Self {
        Self(saved)
    }

    pub(crate) fn saved(&self) -> Option<i64> {
        self.0
    }

    /// A statement of the client sets the value on the server.
    pub(crate) fn replaced_by_client(&mut self) {
        self.0 = None;
    }

    /// Queries of the proxy precede a statement of the client that sets the value, so the old one need not be saved. A
    /// placeholder of 0 keeps the proxy from reading it.
    pub(crate) fn will_be_replaced(&mut self) {
        self.0.get_or_insert(0);
    }

    /// The client's statement has found this many rows, and queries of the proxy follow it.
    pub(crate) fn client_found(&mut self, rows: u64) {
        self.0 = Some(rows.cast_signed());
    }

    /// Saves the server's answer to [`FOUND_ROWS_QUERY`], unless a value is saved already. A later answer would count the rows of
    /// the proxy's own queries.
    pub(super) fn queried(&mut self, result: &QueryResult) {
        self.0 = self.0.or_else(|| result.number());
    }

    /// Like [`Self::queried`], but it replaces the saved value. A pipeline may have that query both before and after a write,
    /// and its caller may save the later result before it looks at the earlier one. Only the earlier one, which is passed here,
    /// has the client's value.
    pub(crate) fn queried_first(&mut self, result: &QueryResult) {
        self.0 = result.number();
    }

    /// Inserts [`FOUND_ROWS_QUERY`] before the first SELECT, unless the value is saved. Returns its position.
    pub(crate) fn add_query(&self, queries: &mut Vec<&str>) -> Option<usize> {
        let counts = |query: &&str| {
            query.starts_with("SELECT") || query.get(..4).is_some_and(|w| w.eq_ignore_ascii_case("WITH"))
        };
        let at = queries.iter().position(counts).filter(|_| self.0.is_none())?;
        queries.insert(at, FOUND_ROWS_QUERY);
        Some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_value_is_kept_until_the_client_replaces_it() {
        type Event = fn(&mut FoundRows, &QueryResult);
        let events: [(Event, _, _); 5] = [
            (FoundRows::queried, b"3", Some(3)),
            (FoundRows::queried, b"1", Some(3)),
            (FoundRows::queried_first, b"4", Some(4)),
            (|found, _| found.client_found(7), b"0", Some(7)),
            (|found, _| found.replaced_by_client(), b"0", None),
        ];
        let mut found = FoundRows::new(None);
        for (event, value, saved) in events {
            event(&mut found, &QueryResult::Rows(vec![vec![Some(value.into())]]));
            let position = found.add_query(&mut vec!["BEGIN", "SELECT 1"]);
            assert_eq!((found.saved(), position), (saved, saved.is_none().then_some(1)));
        }
    }
}
