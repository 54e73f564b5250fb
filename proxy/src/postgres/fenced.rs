//! Statements outside global transactions that cannot be asked about at their end: procedures that commit by themselves, and DDL that
//! changes tables without locking them. They run behind a fence (`crate::fence`), up to the end of their local transaction.
//!
//! What is done CONCURRENTLY only waits for those who hold rows when it begins: it is there so that others may go on writing.

use super::{End, Failure, IDLE, Session, first_words::first_word};
use crate::{
    backend::{Follow, Reach},
    fence::{Fence, Site},
    wire::postgres::message::Message,
};
use atone_undo_log::postgres::{split, tokens};

/// A session's fences.
#[derive(Default)]
pub(super) struct Fences {
    pub standing: Vec<(Reach, Fence)>,
    /// Its search path, if nothing was run since it was asked for.
    path: Option<String>,
}

/// What a statement needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Fence(Follow),
    Wait,
}

/// What each statement of a text needs; a procedure only if it commits.
fn needs(text: &[u8]) -> Vec<Need> {
    let begins = |word: &&str| first_word(text).eq_ignore_ascii_case(word.as_bytes());
    let alters = || text.windows(5).any(|word| word.eq_ignore_ascii_case(b"ALTER"));
    if !["CALL", "DO", "CREATE", "DROP"].iter().any(begins) && !alters() {
        return Vec::new();
    }
    let parts = split(text, true).or_else(|_| split(text, false)).unwrap_or_default();
    let mut needs: Vec<Need> = parts.iter().filter_map(|part| need(&text[part.clone()])).collect();
    // Several are a block to the server, in which nothing commits.
    needs.retain(|need| parts.len() == 1 || *need != Need::Fence(Follow::Writes));
    needs.dedup();
    needs
}

fn need(sql: &[u8]) -> Option<Need> {
    let all = tokens(sql, true).or_else(|_| tokens(sql, false)).ok()?;
    let word = |at: usize| all.get(at).map(|token| token.text(sql).to_ascii_uppercase()).unwrap_or_default();
    let says = |words: &str| words.split(' ').any(|word| all.iter().any(|token| token.is_word(sql, word)));
    Some(match (word(0).as_slice(), word(1).as_slice()) {
        (b"CALL" | b"DO", _) => Need::Fence(Follow::Writes),
        (b"ALTER", b"SCHEMA") if says("RENAME") => Need::Fence(Follow::Schemas),
        (b"ALTER", b"INDEX" | b"TYPE") if says("RENAME SCHEMA ATTRIBUTE") => Need::Fence(Follow::Parts),
        (b"ALTER", b"DOMAIN") if says("RENAME SCHEMA ADD NULL") => Need::Fence(Follow::Parts),
        (b"ALTER", b"TABLE") | (b"CREATE", b"UNIQUE") | (b"DROP", b"INDEX") if says("CONCURRENTLY") => {
            Need::Wait
        }
        _ => return None,
    })
}

impl Session {
    /// Puts up what the statements of a Query or Bind need. True: they were refused.
    pub(super) async fn attend_to_fences(&mut self, message: &Message) -> Result<bool, End> {
        let tag = message.tag;
        if matches!(tag, b'E' | b'S' | b'Q') {
            self.fences.path = None;
        }
        if !matches!(tag, b'Q' | b'P' | b'B') || !self.guarding() {
            return Ok(false);
        }
        let field = message.body().split(|b| *b == 0).nth(usize::from(tag != b'Q')).unwrap_or_default();
        let bound = if tag == b'B' { self.statements.statement(field) } else { None };
        let text = bound.as_ref().map_or(field, |prepared| prepared.text.as_bytes());
        for need in needs(text) {
            if let Err(failure) =
                Box::pin(self.fence(need, &String::from_utf8_lossy(text), tag != b'P')).await?
            {
                self.refuse(&failure).await?;
                if tag == b'Q' {
                    self.on_sync().await?;
                }
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Of a statement that is only prepared, and not about to `run`, the search path is asked for while it can be.
    async fn fence(&mut self, need: Need, text: &str, run: bool) -> Result<Result<(), Failure>, End> {
        let resource = self.resource.clone();
        let Some(backend) = resource.backend.postgres().filter(|_| !self.failed()) else { return Ok(Ok(())) };
        let how = if let Need::Fence(how) = need { how } else { Follow::Parts };
        if how == Follow::Writes && (self.block || !backend.commits(text).await.unwrap_or(true)) {
            return Ok(Ok(()));
        }
        self.ask_path().await?;
        if !run {
            return Ok(Ok(()));
        }
        let path = self.fences.path.take();
        let reach = match backend.reach(text, path.as_deref(), how).await {
            Ok(reach) => reach,
            Err(error) => return Ok(Err(Failure::backend(&error))),
        };
        if reach.is_nothing() || self.fences.standing.iter().any(|(around, _)| *around == reach) {
            return Ok(Ok(()));
        }
        let site = Site { resource: resource.clone(), reach: reach.clone(), session: self.number };
        let free = match need {
            Need::Wait => site.await_free(self.lock_wait()).await,
            Need::Fence(_) => {
                let fence = site.fence(self.lock_wait(), self.cancellable.interrupt()).await;
                fence.map(|fence| self.fences.standing.push((reach, fence)))
            }
        };
        Ok(free.map_err(|error| Failure::guarded(&error)))
    }

    /// With a Sync of its own, since such statements do not run behind another in a pipeline: so only where that ends nothing.
    async fn ask_path(&mut self) -> Result<(), End> {
        let begun = self.unsynced || self.pipelined() || self.skip_locked.bound_unseen;
        if self.reads.ended && !begun && self.pipeline.is_empty() {
            let rows = self.ask_alone("SHOW search_path").await?.kept;
            let path = rows.into_iter().flatten().flatten().flatten().next();
            self.fences.path = path.map(|path| String::from_utf8_lossy(&path).into_owned());
        }
        Ok(())
    }

    /// The client has been told that the server is ready: if its local transaction is over, so are its fences.
    pub(super) async fn lift_fences(&mut self) {
        if self.status == IDLE && !self.skipping {
            for (_, fence) in std::mem::take(&mut self.fences.standing) {
                fence.lift().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_asked_about_at_its_end() {
        for (text, need) in [
            ("DO $$BEGIN COMMIT; END$$;", Some(Need::Fence(Follow::Writes))),
            ("CALL p(); CALL p()", None),
            ("BEGIN; alter schema a rename to b; COMMIT", Some(Need::Fence(Follow::Schemas))),
            ("ALTER TYPE mood RENAME VALUE 'a' TO 'b'", Some(Need::Fence(Follow::Parts))),
            ("ALTER TYPE mood ADD VALUE 'b'", None),
            ("CREATE UNIQUE INDEX CONCURRENTLY ON t (v)", Some(Need::Wait)),
            ("CREATE INDEX CONCURRENTLY ON t (v)", None),
            ("UPDATE t SET s = 'a; ALTER SCHEMA a RENAME TO b'", None),
        ] {
            assert_eq!(needs(text.as_bytes()), Vec::from_iter(need), "{text}");
        }
    }
}
