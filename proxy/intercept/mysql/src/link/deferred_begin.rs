//! In `mode = "xa"` the proxy answers a plain BEGIN itself, because only the next statement shows whether the transaction has an xid.
//! If it has, XA START takes the place of that BEGIN. Otherwise the server gets the BEGIN first.

use super::{Command, End, Link, QueryResult};
use atone_proxy_config::Mode;
use atone_proxy_io::wire::mysql::capability::IN_TRANS;

impl Link {
    /// Defers the running command if it is a plain BEGIN in `mode = "xa"`. If this returns true, the caller must send the client
    /// its OK.
    pub(crate) fn defer_begin(&mut self, command: &Command) -> bool {
        let state = &self.state;

        // The BEGIN must do nothing but open a transaction. It would also commit an open one, release LOCK TABLES, or be reported
        // to a client that tracks the transaction's state. The session's settings must be known too. Any other BEGIN goes to the
        // server at once, which only costs a ROLLBACK before a later XA START.
        let may_defer = self.resource.backend.mode() == Mode::Xa
            && command.is_query()
            && state.autocommits()
            && !(state.tables_locked() || state.is_tracked() || state.aborted().is_some())
            && self.server.xa().is_none()
            && self.settings.current().is_some()
            && self.transaction_start.is_plain_begin(self.running.session_text());
        if may_defer {
            // Update the session's state as if the server had run the BEGIN.
            self.has_deferred_begin = true;
            self.state.server_replied(self.state.lasting_status() | IN_TRANS);
            self.transaction_start.query_succeeded(self.running.session_text());
        }
        may_defer
    }

    /// Returns whether a BEGIN was deferred, and clears that. If so, the caller must begin the transaction itself, as by XA
    /// START. It returns false if the transaction has ended meanwhile, because nothing is left to begin.
    pub(crate) fn take_deferred_begin(&mut self) -> bool {
        std::mem::take(&mut self.has_deferred_begin) && self.state.in_transaction()
    }

    /// Sends a deferred BEGIN. If it fails, the session ends, because the client's next writes would commit one by one.
    pub(crate) async fn send_deferred_begin(&mut self) -> Result<(), End> {
        if self.take_deferred_begin() {
            let QueryResult::Ok(ok, _) = Box::pin(self.server.query_one("BEGIN")).await? else {
                return Err(End::Done);
            };
            self.state.server_replied(ok.status);
        }
        Ok(())
    }
}
