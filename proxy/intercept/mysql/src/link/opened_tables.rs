//! Asks a session's own connection for the server's `Opened_tables`, in the round trip of other commands. That count lets a
//! commit prove cheaply that no DDL has changed its tables.
//!
//! DDL closes its table, so the count has changed by the time a transaction uses that table again. While it stays the same, no
//! table can have been altered and then used again.
//!
//! COM_STATISTICS reports the count far more cheaply than any query, and leaves the session's warnings and row count alone.

use super::{
    result_set::QueryResult,
    server::{ServerConnection, fit_in_pipeline},
};
use atone_proxy_io::wire::mysql::{command, packet};
use std::{io, num::NonZeroU64};

/// A whole COM_STATISTICS frame: a length of 1, the sequence id 0, and the command.
const REQUEST: [u8; packet::HEADER + 1] = [1, 0, 0, 0, command::STATISTICS];
const REPLY_LIMIT: usize = 1 << 16;

impl ServerConnection {
    /// Runs a multi-statement, and with `counts` returns the count after it.
    pub(crate) async fn run_counting_opens(
        &mut self,
        payload: &[u8],
        counts: bool,
    ) -> io::Result<(Vec<QueryResult>, Option<NonZeroU64>)> {
        let results = self.run_payload(payload, if counts { &REQUEST } else { &[] }).await?;
        Ok((results, if counts { self.opened_tables().await? } else { None }))
    }

    /// Like [`Self::query`]. With `counts`, it returns the count after the queries if they can be pipelined.
    pub(crate) async fn query_counting_opens(
        &mut self,
        queries: &[&str],
        counts: bool,
    ) -> io::Result<(Vec<QueryResult>, Option<NonZeroU64>)> {
        if !counts || queries.is_empty() || !fit_in_pipeline(queries) {
            return Ok((self.query(queries).await?, None));
        }
        Ok((self.query_with(queries, Some(&REQUEST)).await?, self.opened_tables().await?))
    }

    async fn opened_tables(&mut self) -> io::Result<Option<NonZeroU64>> {
        Ok(count_in(&self.packets.packet(REPLY_LIMIT).await?.payload))
    }
}

/// The number after `Opens:` in the reply to COM_STATISTICS. `None` if it is 0. Some other proxy may stand between Atone and the
/// server, and answer this command itself. It then reports 0, which says nothing about DDL.
fn count_in(reply: &[u8]) -> Option<NonZeroU64> {
    std::str::from_utf8(reply).ok()?.split_once(" Opens: ")?.1.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_real_count_is_used() {
        let reply =
            |opens: &str| format!("Uptime: 5  Threads: 2  Slow queries: 0  Opens: {opens}  Open tables: 38");
        assert_eq!(count_in(reply("119").as_bytes()), NonZeroU64::new(119));
        assert_eq!(count_in(reply("0").as_bytes()), None);
        assert_eq!(count_in(b"\xff\x17\x04#08S01Unknown command"), None);
    }
}
