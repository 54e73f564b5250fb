//! INSERT … RETURNING, as Django and Rails send it to MariaDB. Its answer is rows: it tells neither the generated keys nor, but
//! by their number, how many were written. The rows wait here until the statement is surely captured, and committed if it stands alone.

use super::write::{Ran, StatementError, WriteError};
use crate::{
    mysql::{
        Command, End, QueryResult, Session,
        isolation::local_writes::{TOO_LARGE, combined, ended_outside},
        relay,
        server::STOPPED,
    },
    txn::{ClientError, ServerError},
    wire::mysql::{
        capability::DEPRECATE_EOF,
        reply::{Expect, OkPacket},
    },
};
use bytes::Bytes;
use std::io;

/// Bytes of rows that may wait.
const MAX_BUFFERED: usize = 64 << 20;

/// So often the question may be hit by what was to stop the INSERT.
const MAX_RETRIES: usize = 10;

/// Rows as the server gave them, without the end of its answer.
pub struct Given {
    frames: Vec<u8>,
    /// The number of the last packet.
    end: u8,
}

/// Asks for the first key that the server generated for the last INSERT that had it generate one. On MariaDB this leaves that
/// INSERT's warnings as they are.
pub const LAST_ID: &str = "SELECT LAST_INSERT_ID()";

impl Session {
    /// Runs the command as it came and holds its rows. Are keys `generated`?
    pub async fn run_returning(
        &mut self,
        command: &Command,
        generated: bool,
        autocommit: bool,
    ) -> Result<(OkPacket, Bytes, Option<Given>), WriteError> {
        let behind = &[LAST_ID][..usize::from(generated && self.frontend.mysql.is_mariadb())];
        self.send_between(&[], false, command, behind).await.map_err(WriteError::End)?;
        self.client.hold_up_to(MAX_BUFFERED);
        let relayed =
            relay::reply_but_end(&mut self.client, &mut self.server, Expect::Results, autocommit).await;
        let frames = self.client.release_whole();
        let (relayed, end) = relayed.map_err(WriteError::End)?;
        let last_insert_id = match (behind, relayed.outcome.error) {
            ([], _) | (_, Some(TOO_LARGE)) => Some(0),
            _ => self.read_last_id().await?,
        };
        if let Some(code) = relayed.outcome.error {
            return Err(StatementError::Server(ServerError { code, payload: end.payload }).into());
        }
        let aborted = |failure| WriteError::from(StatementError::Aborted(failure));
        let most = format!("the write returns over {} MiB", MAX_BUFFERED >> 20);
        let frames = frames.ok_or_else(|| aborted(ClientError::too_large(&most)))?;
        let last_insert_id = last_insert_id
            .ok_or_else(|| aborted(ClientError::rolled_back("its generated keys are not known")))?;
        let ok = OkPacket { affected: relayed.rows, last_insert_id, ..self.end_of_rows(&end.payload) };
        Ok((ok, end.payload, Some(Given { frames, end: end.sequence })))
    }

    /// The answer to [`LAST_ID`].
    pub async fn read_last_id(&mut self) -> io::Result<Option<u64>> {
        let mut result = self.server.single_result().await?;
        // What was to stop the INSERT came too late for it.
        for _ in 0..MAX_RETRIES {
            match &result {
                QueryResult::Error(error) if STOPPED.contains(&error.code) => {
                    result = self.server.query_one(LAST_ID).await?;
                }
                _ => break,
            }
        }
        let reply = match &result {
            QueryResult::Rows(rows) => rows.first().and_then(|row| row.first()?.as_deref()),
            QueryResult::Ok(..) | QueryResult::TooMany | QueryResult::Error(_) => None,
        };
        Ok(reply.and_then(|reply| std::str::from_utf8(reply).ok()?.parse().ok()))
    }

    /// What the end of an answer with rows says.
    pub fn end_of_rows(&self, end: &[u8]) -> OkPacket {
        let number = |at: usize| end.get(at..at + 2).map_or(0, |n| u16::from_le_bytes([n[0], n[1]]));
        let ok = OkPacket::read(end).filter(|_| self.server.capabilities & DEPRECATE_EOF != 0);
        ok.unwrap_or_else(|| OkPacket {
            affected: 0,
            last_insert_id: 0,
            status: number(3),
            status_at: 3,
            warnings: number(1),
            info: Vec::new(),
        })
    }

    /// Gives the client the rows that wait for it.
    pub async fn send_rows(&mut self, given: Option<&Given>) -> Result<(), End> {
        match given {
            Some(given) => Ok(self.client.write(&given.frames).await?),
            None => Ok(()),
        }
    }

    /// The number of the last packet of an answer.
    pub fn end_of(&self, ran: &Ran) -> u8 {
        ran.given.as_ref().map_or(self.state.reply_sequence, |given| given.end)
    }

    /// Answers a statement that stood alone, as if it had committed by itself.
    pub async fn send_autocommit_reply(&mut self, ran: &Ran, commit: Option<&[u8]>) -> Result<(), End> {
        let deprecate_eof = self.server.capabilities & DEPRECATE_EOF != 0;
        let reply = match (&ran.given, OkPacket::read(&ran.payload)) {
            (Some(_), Some(own)) if deprecate_eof => combined(&own, &ran.payload, commit),
            (Some(_), _) => ended_outside(&ran.payload, false, deprecate_eof),
            (None, _) => combined(&ran.ok, &ran.payload, commit),
        };
        self.send_rows(ran.given.as_ref()).await?;
        self.send_last_packet(&reply, self.end_of(ran)).await
    }
}
