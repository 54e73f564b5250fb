//! Intercepts a simple Query. Each statement runs through the extended protocol, in one implicit transaction,
//! and the replies are those of the simple protocol.

use super::Session;
use crate::{
    postgres::{
        End, OPEN,
        isolation::{
            local_writes::needs_interception,
            read_committed::{is_checked, uncheckable, wants_committed},
            side_effects::resolve_query_side_effects,
            skip_locked::note_first,
        },
        multi_statement::{Step, ends_block, finish_prepare, next_step},
        prepared::Prepared,
        query::{QUERY, SplitError, characters, check_split, parts},
        reply_action::ReplyAction,
        scan::{may_write, prepares_transaction},
        syntax::check_syntax,
    },
    txn::ClientError,
    wire::postgres::{build, message::Message},
};
use atone_undo_log::{Unsupported, postgres::Class};
use std::{ops::Range, sync::Arc};

/// A query whose statements the server would lex differently if they ran one by one.
const UNCLEAR: &str = "a query with ambiguous string literals, because it or an earlier statement may change \
     standard_conforming_strings or client_encoding,";

/// The most padding that is sent to keep error positions right in a multi-statement query.
const PADDING_LIMIT: usize = 1 << 20;

/// The statements of a multi-statement query run in batches of this size.
const QUEUE_LIMIT: usize = 1 << 20;

impl Session {
    pub(super) async fn on_query(&mut self, message: &Message) -> Result<(), End> {
        let Self { conn, txn, .. } = self;
        // A Query after an error in a pipeline is skipped.
        txn.send(conn).await?;
        if conn.state.skipping {
            return Ok(());
        }
        let body = message.body();
        let raw = body.strip_suffix(&[0]).unwrap_or(body);
        let masked = conn.settings.wide().map(|wide| wide.masked(raw));
        let text = masked.as_deref().unwrap_or(raw);
        let outside = !txn.binding.is_bound();
        if !txn.checks_local_writes(&conn.settings) && std::str::from_utf8(raw).is_err() {
            let what = "a statement that is not UTF-8";
            let failure = match outside {
                true if !wants_committed(conn, txn, &self.reads).await? => return self.relay(message).await,
                true => uncheckable(what),
                false => ClientError::unsupported(&Unsupported::new(what)),
            };
            txn.refuse(conn, &failure).await?;
            return self.on_sync().await;
        }
        conn.statements.observe_text(text);
        let strings = conn.string_syntax();
        let parts = match parts(text, strings).and_then(|parts| check_split(&conn.settings, text, parts)) {
            Ok(parts) => parts,
            Err(error)
                if outside
                    && !(txn.checks_local_writes(&conn.settings)
                        && error == SplitError::Ambiguous
                        && may_write(text))
                    && !wants_committed(conn, txn, &self.reads).await? =>
            {
                return self.relay(message).await;
            }
            Err(error) => {
                let what = match error {
                    SplitError::Ambiguous => Unsupported::new(UNCLEAR),
                    SplitError::Syntax(what) => {
                        // Let the server report its own syntax error first.
                        conn.pipeline.close(b'S', QUERY);
                        conn.pipeline.parse(QUERY, raw, &[], ReplyAction::DropExceptDiagnostics);
                        what
                    }
                };
                let failure = if outside {
                    ClientError::unchecked_write(&what)
                } else {
                    ClientError::unsupported(&what)
                };
                txn.refuse(conn, &failure).await?;
                return self.on_sync().await;
            }
        };
        let prepared = |blanks: usize, part: &Range<usize>| {
            let of = |all: &[u8]| [&vec![b' '; blanks], &all[part.clone()]].concat();
            Arc::new(Prepared::read(&of(text), of(raw), strings))
        };
        let statements: Vec<Arc<Prepared>> = match parts.as_slice() {
            // Error positions count from the start of the query.
            [] | [_] => vec![Arc::new(Prepared::read(text, raw.to_vec(), strings))],
            many if many.len() * text.len() > PADDING_LIMIT => {
                many.iter().map(|part| prepared(0, part)).collect()
            }
            many => many.iter().map(|part| prepared(characters(&text[..part.start]), part)).collect(),
        };
        resolve_query_side_effects(conn, txn, &statements);
        let ours = |p: &Arc<Prepared>| matches!(p.class(), Class::Control(_));
        let misnamed = |p: &Arc<Prepared>| matches!(p.class(), Class::Unsupported(Unsupported::Control(_)));
        let relayed = match txn.checks_local_writes(&conn.settings) {
            true => !needs_interception(conn, txn, &self.fences, &statements),
            false => !txn.binding.is_bound(),
        };
        let checked = statements.iter().any(|p| is_checked(&conn.state, &txn.binding, &self.reads, p));
        if checked
            && statements.len() > 1
            && !txn.captures(&conn.settings)
            && wants_committed(conn, txn, &self.reads).await?
        {
            txn.refuse(conn, &uncheckable("a multi-statement query (local_writes = \"pass\")")).await?;
            return self.on_sync().await;
        }
        let relayed = relayed && (!checked || statements.len() > 1 && !txn.captures(&conn.settings));
        if relayed && !statements.iter().any(|p| ours(p) || misnamed(p)) {
            return self.relay(message).await;
        }
        if statements.len() > 1 && statements.iter().any(ours) {
            let what = "an atone function or SET of the xid in a multi-statement query";
            txn.refuse(conn, &ClientError::misuse(what)).await?;
            return self.on_sync().await;
        }
        let ends = |p: &Arc<Prepared>| match p.class() {
            Class::Rollback { .. } | Class::RollbackTo(_) | Class::Commit { .. } | Class::Control(_) => true,
            Class::Unsupported(_) => prepares_transaction(&p.text),
            _ => false,
        };
        if conn.state.failed() && conn.state.ended.is_none() && !statements.iter().any(ends) {
            // Let the server return its own error.
            return self.relay(message).await;
        }
        if statements.len() > 1 && !Box::pin(check_syntax(conn, raw, &parts)).await? {
            return self.on_sync().await;
        }
        conn.state.querying = true;
        // A simple Query destroys the unnamed statement.
        conn.statements.close(b'S', b"");
        if !statements.iter().all(ours) {
            conn.pipeline.close(b'S', "");
        }
        conn.state.last = statements.len() == 1;
        if statements.len() > 1 {
            conn.replay.forbid();
        }
        for (at, statement) in statements.iter().enumerate() {
            if at == 0 {
                note_first(&self.conn.state, &mut self.txn.skip_locked);
            } else {
                self.txn.skip_locked.is_first = false;
            }
            let continues = at > 0 && !ends_block(&statements[at - 1]) && !ends_block(statement);
            let step = if statements.len() == 1 || continues {
                Step::Run
            } else {
                next_step(&mut self.conn, &mut self.txn, &statements[at..]).await?
            };
            match step {
                Step::Run => self.run_simple(statement).await?,
                Step::Prepare => {
                    self.run_simple(statement).await?;
                    finish_prepare(&mut self.conn, &mut self.txn).await?;
                }
                Step::Done => {}
            }
            if self.conn.pipeline.size() > QUEUE_LIMIT && at + 1 < statements.len() {
                self.txn.send(&mut self.conn).await?;
            }
            if self.conn.state.skipping {
                break;
            }
        }
        if let ([one], true, false) =
            (statements.as_slice(), self.conn.query_continues_pipeline(), self.conn.state.block)
            && !ours(one)
            && !ends_block(one)
        {
            return self.stay_in_pipeline().await;
        }
        self.on_sync().await
    }

    /// Finishes such a Query. The client is told that a transaction is still open.
    async fn stay_in_pipeline(&mut self) -> Result<(), End> {
        self.txn.send(&mut self.conn).await?;
        if self.conn.state.skipping {
            return self.on_sync().await;
        }
        (self.conn.state.status, self.conn.state.querying, self.conn.state.queried) = (OPEN, false, true);
        self.conn.state.has_queried = true;
        build::ready(&mut self.conn.reply.bytes, OPEN);
        self.conn.flush_reply().await
    }
}
