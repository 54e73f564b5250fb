//! Preserves a statement's diagnostics (warnings, ROW_COUNT() and FOUND_ROWS()) for the client's next
//! statement. The proxy's own queries, COMMIT and ROLLBACK overwrite them on the server.
//!
//! For example, a client sends an autocommit UPDATE and then SHOW WARNINGS. The proxy's COMMIT in between would have cleared the
//! warnings. So the proxy fetches them before that COMMIT, and `super::diagnostics_reply` answers the client from the copy.
//!
//! `Diagnostics` is the copy for one statement, and `DiagnosticsArea` keeps it from one command to the next. `PendingDiagnostics`
//! puts the fetch off, so that it can share a round trip with the proxy's next queries. While a command runs, the connection
//! keeps the saved FOUND_ROWS() in `server.found`.

use super::{
    relay::buffer_reply,
    result_set::{QueryResult, count_in, edit_statuses, rows_in, with_values},
    server::ServerConnection,
};
use atone_proxy_io::wire::mysql::{
    capability::{IN_TRANS, IN_TRANS_READONLY},
    reply::Expect,
};
use std::io;

/// The value of ROW_COUNT() after an error or a result set.
pub(crate) const NO_ROWS: i64 = -1;

/// The queries that return a statement's warnings and errors. The first two are the *lists*, and the last two their *counts*.
const DIAGNOSTICS: [&str; 4] =
    ["SHOW WARNINGS", "SHOW ERRORS", "SHOW COUNT(*) WARNINGS", "SHOW COUNT(*) ERRORS"];

/// Returns FOUND_ROWS() without resetting the warning counts. It selects `@@warning_count` only because MariaDB then keeps them.
/// `LIMIT 1` overrides a session's `sql_select_limit` of 0.
const COUNTED: &str = "SELECT FOUND_ROWS(), @@warning_count LIMIT 1";

/// The saved diagnostics of one statement.
#[derive(Default)]
pub(crate) struct Diagnostics {
    /// ROW_COUNT(). `None`: the server's value is right.
    pub(super) rows: Option<i64>,
    /// FOUND_ROWS(). `None`: the server's value is right.
    pub(super) found: Option<i64>,
    /// The raw replies to [`DIAGNOSTICS`]. `None` if there were no warnings.
    pub(super) reply: Option<[Vec<u8>; 4]>,
}

impl Diagnostics {
    /// Whether a warning may be about this column. The server puts the column's name in quotes when it converts a value with a loss.
    pub(crate) fn may_name_column(&self, server: &ServerConnection, name: &str) -> bool {
        let Some([warnings, _, count, _]) = &self.reply else { return false };

        // The server lists only up to `max_error_count` warnings, so one that is left out may name the column. A name outside
        // ASCII may be spelled in another character set.
        let is_complete =
            rows_in(warnings, server.deprecates_eof()) >= count_in(count, server.deprecates_eof());
        let text = String::from_utf8_lossy(warnings);
        !is_complete
            || !name.is_ascii()
            || text.contains(&format!("'{name}'"))
            || text.contains(&format!("`{name}`"))
    }
}

/// The session's diagnostics area, where the proxy's own statements have overwritten the server's.
#[derive(Default)]
pub(crate) struct DiagnosticsArea {
    /// What the client's last statement left. `None`: the server still has it.
    saved: Option<Diagnostics>,
    /// What the statement before the current command left. It applies again if the proxy refuses the current command, because the
    /// server then runs nothing.
    on_refusal: Option<Diagnostics>,
}

impl DiagnosticsArea {
    /// Starts a command, and takes what the previous one left.
    pub(super) fn begin_command(&mut self) -> Option<Diagnostics> {
        self.on_refusal = None;
        self.saved.take()
    }

    /// The client's statement has left these. `None`: the server still has them.
    pub(crate) fn statement_left(&mut self, diagnostics: Option<Diagnostics>) {
        self.saved = diagnostics;
    }

    /// The statement's reply is dropped, and its diagnostics with it.
    pub(crate) fn statement_discarded(&mut self) {
        self.saved = None;
    }

    /// Keeps the previous diagnostics in case the current command never reaches the server.
    pub(super) fn keep_for_refusal(&mut self, previous: Diagnostics) {
        self.on_refusal = Some(previous);
    }

    /// The saved ROW_COUNT() of the statement before the current command.
    pub(super) fn previous_rows(&self) -> Option<i64> {
        self.on_refusal.as_ref()?.rows
    }

    /// The proxy refused the current command, which leaves the previous diagnostics in place.
    pub(super) fn command_refused(&mut self) {
        self.saved = self.on_refusal.take();
    }

    /// The proxy's queries during a lock wait have overwritten these diagnostics of the client's statement. They are saved here,
    /// unless the code that ran the statement has already saved its diagnostics. A saved ROW_COUNT() shows that it has.
    pub(super) fn overwritten_by_wait(&mut self, overwritten: Diagnostics) {
        if self.saved.as_ref().is_none_or(|saved| saved.rows.is_none()) {
            let found = self.saved.take().and_then(|saved| saved.found);
            self.saved = Some(Diagnostics { found, ..overwritten });
        }
    }

    /// Saves the value of FOUND_ROWS() that the client must see next.
    pub(super) fn save_found_rows(&mut self, found: i64) {
        self.saved.get_or_insert_default().found = Some(found);
    }
}

/// Replaces the count in a reply to `SHOW COUNT(*) …` by the number of rows in the reply to the list, if that is higher.
fn raise_count_to_list(count_reply: &mut Vec<u8>, list_reply: &[u8], deprecate_eof: bool) {
    let is_binary = false;
    if let Some(listed) = rows_in(list_reply, deprecate_eof)
        && let Some(count) = count_in(count_reply, deprecate_eof)
        && count < listed
        && let Some(raised) = with_values(count_reply, &[(0, listed)], is_binary, deprecate_eof)
    {
        *count_reply = raised;
    }
}

/// The raw replies to [`DIAGNOSTICS`].
pub(crate) struct DiagnosticsReplies([Vec<u8>; 4]);

impl DiagnosticsReplies {
    /// Builds the statement's diagnostics, with `rows` as its ROW_COUNT(). The replies are kept only if the statement has
    /// `warned`.
    pub(crate) fn left(self, rows: i64, warned: bool) -> Diagnostics {
        Diagnostics { rows: Some(rows), found: None, reply: warned.then_some(self.0) }
    }
}

/// The diagnostics of a statement that the proxy commits. They must be fetched before any other query.
pub(crate) enum PendingDiagnostics {
    Known(Diagnostics),
    /// Not fetched yet. Holds the value of ROW_COUNT().
    Unfetched(i64),
}

impl PendingDiagnostics {
    /// The diagnostics of a statement with this ROW_COUNT(). Only one that has `warned` has anything to fetch.
    pub(crate) fn of(rows: i64, warned: bool) -> Self {
        match warned {
            true => Self::Unfetched(rows),
            false => Self::Known(Diagnostics { rows: Some(rows), ..Diagnostics::default() }),
        }
    }

    /// No diagnostics to preserve.
    pub(crate) fn none() -> Self {
        Self::Known(Diagnostics::default())
    }

    /// The diagnostics, unless they must still be fetched.
    pub(crate) fn known(self) -> Option<Diagnostics> {
        match self {
            Self::Known(diagnostics) => Some(diagnostics),
            Self::Unfetched(_) => None,
        }
    }

    /// Pipelines `queries`, preceded by the diagnostics queries if these are still needed.
    pub(crate) async fn query<Q: AsRef<str>>(
        &mut self,
        server: &mut ServerConnection,
        queries: &[Q],
    ) -> io::Result<Vec<QueryResult>> {
        let Self::Unfetched(rows) = *self else { return server.query_pipelined(queries).await };

        // The proxy's queries during a lock wait have overwritten the diagnostics, and have saved them first.
        if let Some(overwritten) = server.take_overwritten_diagnostics() {
            *self = Self::Known(Diagnostics { rows: Some(rows), ..overwritten });
            return server.query_pipelined(queries).await;
        }
        let mut all = Diagnostics::queries(server);
        all.extend(server.frames_of(queries));
        server.write(&all).await?;
        *self = Self::Known(Diagnostics::results(server).await?.left(rows, true));
        server.results(queries.len()).await
    }
}

impl Diagnostics {
    /// Fetches the diagnostics that COMMIT would clear. `rows` is the statement's ROW_COUNT(). Without warnings, no query is
    /// needed.
    pub(crate) async fn keep(server: &mut ServerConnection, rows: i64, warned: bool) -> io::Result<Self> {
        if !warned {
            return Ok(Self { rows: Some(rows), ..Self::default() });
        }
        if let Some(overwritten) = server.take_overwritten_diagnostics() {
            return Ok(Self { rows: Some(rows), ..overwritten });
        }
        let request = Self::queries(server);
        server.packets.write(&request).await?;
        Ok(Self::results(server).await?.left(rows, true))
    }

    /// The frames of the diagnostics queries, to pipeline after a statement.
    ///
    /// If FOUND_ROWS() is not saved yet, `COUNTED` reads it between the two lists and the two counts, because the counts
    /// overwrite it.
    pub(crate) fn queries(server: &ServerConnection) -> Vec<u8> {
        let [warnings, errors, counts @ ..] = DIAGNOSTICS;
        let found = server.found.saved().is_none().then_some(COUNTED);
        let all: Vec<&str> = [warnings, errors].into_iter().chain(found).chain(counts).collect();
        server.frames_of(&all)
    }

    /// Reads the replies to [`Self::queries`]. `server.found` must not have changed in between.
    pub(crate) async fn results(server: &mut ServerConnection) -> io::Result<DiagnosticsReplies> {
        let has_sent_counted = server.found.saved().is_none();
        let warnings = buffer_reply(server, Expect::Results).await?;
        let errors = buffer_reply(server, Expect::Results).await?;
        if has_sent_counted {
            let counted = server.single_result().await?;
            server.found.queried(&counted);
        }
        let mut warning_count = buffer_reply(server, Expect::Results).await?;
        let mut error_count = buffer_reply(server, Expect::Results).await?;

        // On MySQL, `COUNTED` has reset the counts, which then include only its deprecation warning for FOUND_ROWS().
        if has_sent_counted {
            raise_count_to_list(&mut warning_count, &warnings, server.deprecates_eof());
            raise_count_to_list(&mut error_count, &errors, server.deprecates_eof());
        }
        Ok(DiagnosticsReplies([warnings, errors, warning_count, error_count]))
    }

    /// Clears the in-transaction flags in the saved replies, which the client gets after the COMMIT.
    pub(super) fn outside(mut self, capabilities: u32) -> Self {
        for reply in self.reply.iter_mut().flatten() {
            edit_statuses(reply, capabilities, |status| status & !(IN_TRANS | IN_TRANS_READONLY));
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diagnostics_survive_a_refused_command_but_not_an_executed_one() {
        let mut area = DiagnosticsArea::default();
        area.save_found_rows(3);
        let previous = area.begin_command().unwrap();
        area.keep_for_refusal(previous);
        area.command_refused();
        let previous = area.begin_command().unwrap();
        assert_eq!(previous.found, Some(3));
        area.keep_for_refusal(previous);
        assert!(area.begin_command().is_none());
        area.command_refused();
        assert!(area.saved.is_none());
    }
}
