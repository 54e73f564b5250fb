//! One run of a read at `read_committed`.
//!
//! The read runs as the client has sent it, and its reply is held back. If no undecided change concerns it, the reply passes. Otherwise
//! the read waits briefly, and is then answered from before images. If those cannot serve, it waits for the decision.
//!
//! # Terms
//!
//! * A `Reading` describes the read: whether it `calls` functions that may write, and whether it `repeats` harmlessly. Its `rows`
//!   describe the tables, rows and columns that it reads (`rows.rows`), and have its values (`rows.literals`).
//! * The *window* is the period in which the server takes the read's snapshot. Only changes that were undecided in it matter.
//!   `undecided.mark()` gives the present moment, as the start of a window.
//! * A `ReadVerdict` ends the wait for their writers. The result `Stands` if none was undone.
//! * A transaction *hides* a change once one of its reads has been given the before image. Its later reads must not see that
//!   change either, even if it has committed since and has left the *lock view*, the proxy's copy of the global locks.
//! * `NoImages` is the reason why before images cannot answer a read (`super::before_images`).
//! * `Attempt::Repeat` asks the driver for another run, and `Rerun` has the statement's budget of runs.
//! * `fail_checked` sends an error in place of the reply, and rolls the transaction back unless the read was in autocommit.
//!   Some errors name `SETTING`, the variable `@atone_isolation`.

use super::{
    Session,
    before_images::{ImageRead, Snapshot, Unanswered, may_use_images, pin_new_snapshot},
    streaming::{CheckedRows, format_of},
    views::expand_views,
};
use crate::{
    capture::Attempt,
    error::{SESSION_ERRORS, STOPPED},
    isolation::{Rerun, Restart},
    link::{End, Link, NamedLevel, code_of},
    settings::SETTING,
    statement::{Route, Statement},
    transaction::{ReadVerdict, Reading, Transaction, check_read},
};
use atone_proxy_branch::ClientError;
use atone_proxy_coordinator_client::view::Window;
use atone_proxy_io::{
    memory::Overflow,
    wire::mysql::{packet, result_rows::head_of},
};
use atone_proxy_isolation::kept_snapshot::KeptSnapshot;
use atone_proxy_isolation::{
    BUFFER_LIMIT, before_images::NoImages, read_errors::may_depend_on_rows, stale_rows::Reader,
    writer_wait::RowLocks,
};
use std::sync::Arc;

/// What lasts from one run of a read to the next.
pub(crate) struct CheckedRead {
    reading: Reading,
    /// Which snapshot the read sees: its own (`Autocommit`, `PerStatement`), that of its transaction (`Kept`), none because it
    /// locks the latest rows (`Locking`), or any since its transaction's first read (`Unknown`).
    snapshot: Snapshot,
    /// Its transaction has row locks, which an undo may need.
    holds_rows: bool,
    /// How to begin the transaction again with a new snapshot, if the read is the first statement in it.
    restart: Option<Restart>,
    /// Set once it is known that before images cannot answer the read.
    no_images: Option<NoImages>,
    /// A run has tried to answer the read from before images.
    has_tried_images: bool,
    views: Views,
    /// No statement of its transaction has run yet, not even the read itself.
    is_first_statement: bool,
}

/// What has been done about the views in a read.
enum Views {
    NotLookedAt,
    /// The read stays as it is, because it has no views or they cannot be expanded.
    Kept,
    /// The same read with each view replaced by its query. The [`Reading`] has the rows of this form.
    Expanded(Arc<Statement>),
}

/// The reply of one run.
struct Reply {
    /// The part that the client has not got, or `Overflow` if that did not fit into the buffer.
    held: Result<Vec<u8>, Overflow>,
    /// The start of a long reply, as the streaming filter has copied it. It is empty for a short reply, whose start is in `held`.
    start: Vec<u8>,
    /// The client has got some of the rows already.
    has_begun: bool,
}

impl Reply {
    fn start(&self) -> &[u8] {
        if self.start.is_empty() { self.held.as_deref().unwrap_or_default() } else { &self.start }
    }

    /// The error number, if the reply is only an error.
    fn error(&self) -> Option<u16> {
        code_of(self.start())
    }

    /// Whether the reply is an error that no undecided change can have caused.
    fn is_independent_error(&self) -> bool {
        let Some(code) = self.error() else { return false };

        // The SQLSTATE follows the number and a `#`. The errors of a kill, a timeout or a lack of memory have the general
        // SQLSTATE, like many that do depend on rows. So they are recognized by their numbers.
        let sqlstate = self.start().get(packet::HEADER + 4..).unwrap_or_default();
        STOPPED.contains(&code) || SESSION_ERRORS.contains(&code) || !may_depend_on_rows(sqlstate)
    }
}

/// A run whose reply has not passed the check yet.
struct PendingRun {
    reply: Reply,
    /// The period in which the run has taken its snapshot.
    window: Window,
    /// The read may have seen a change that an earlier read of its transaction has hidden.
    meets_hidden: bool,
    /// The run was allowed to stream a long reply.
    may_stream: bool,
}

impl CheckedRead {
    /// Prepares the check of a read. `may_have_written` says that its transaction may have writes that `tx` has not recorded.
    pub(crate) fn of(link: &Link, tx: &Transaction, reading: Reading, may_have_written: bool) -> Self {
        // `is_doubtful`: the proxy does not know whether the transaction still has the snapshot that `tx.snapshot` describes.
        let snapshot = match reading.level {
            _ if link.state.autocommits() => Snapshot::Autocommit,
            NamedLevel::ReadCommitted | NamedLevel::ReadUncommitted => Snapshot::PerStatement,
            NamedLevel::RepeatableRead if !tx.snapshot.is_doubtful() => Snapshot::Kept,
            NamedLevel::Serializable => Snapshot::Locking,
            NamedLevel::RepeatableRead | NamedLevel::Other => Snapshot::Unknown,
        };
        let has_written = tx.has_written() || may_have_written;

        // The transaction may have row locks from its writes, from the read's functions, or from reads at SERIALIZABLE.
        let holds_rows = snapshot != Snapshot::Autocommit
            && (has_written || reading.calls || matches!(snapshot, Snapshot::Locking | Snapshot::Unknown));
        let restart = Restart::if_certain(link, has_written).filter(|_| snapshot == Snapshot::Kept);
        let is_first_statement =
            snapshot != Snapshot::Autocommit && link.transaction_start.is_first(link.state.in_transaction());
        Self {
            reading,
            snapshot,
            holds_rows,
            restart,
            no_images: None,
            has_tried_images: false,
            views: Views::NotLookedAt,
            is_first_statement,
        }
    }

    /// Whether the read's views have not been looked at yet, and the further run that this needs is harmless. A *lasting effect*
    /// is a change to the session or to a sequence.
    fn may_expand_views(&self, link: &Link, statement: &Statement) -> bool {
        matches!(self.views, Views::NotLookedAt)
            && self.reading.repeats
            && !self.reading.calls
            && statement.plan().is_plain_read_on(link.mysql.is_mariadb())
            && !statement.plan().has_lasting_effect()
    }

    /// When the next run takes its snapshot, or when the transaction has taken it.
    fn window(&self, link: &Link, tx: &Transaction) -> Window {
        match self.snapshot {
            Snapshot::Autocommit | Snapshot::PerStatement | Snapshot::Locking => {
                Window::since(link.resource.undecided.mark())
            }
            Snapshot::Kept => tx.snapshot.window(),
            Snapshot::Unknown => Window::since(tx.snapshot.window().since),
        }
    }
}

impl Session {
    /// Runs the read once by its `route`, and then passes its reply, answers it from before images, repeats it or fails it.
    pub(super) async fn run_checked_read(
        &mut self,
        read: &mut CheckedRead,
        route: &Route,
        statement: &Statement,
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        // The server gets the client's own statement, `sent`. The checks work on `statement`, which has its views expanded.
        let expanded =
            if let Views::Expanded(expanded) = &read.views { Some(expanded.clone()) } else { None };
        let sent = statement;
        let statement = expanded.as_deref().unwrap_or(statement);
        let reading = &read.reading;

        // A read that cannot be repeated, or would lock rows that an undo needs, also waits for the writers before it runs.
        if reading.waits_first {
            if let ReadVerdict::Failed(error) = Box::pin(self.await_sources(reading, sent)).await? {
                let autocommit = read.snapshot == Snapshot::Autocommit;
                return self.fail_checked(reading.failure(&error), autocommit).await;
            }

            // `await_sources` also serves writes. For those it leaves the rows that they read in `tx.sources`, to be checked
            // after the run. This read has its own check below, so that note is dropped.
            self.tx.sources = None;
            if std::mem::take(&mut read.is_first_statement) {
                // Its snapshot comes after the wait.
                self.tx.snapshot = KeptSnapshot::unknown_since(self.link.resource.undecided.mark());
            }
        }

        // Run it. The filter lets a long result stream while no undecided change concerns it. That is not allowed if the read may
        // meet a change that an earlier read has hidden, because the lock view may no longer have that change.
        let mut window = read.window(&self.link, &self.tx);
        let meets_hidden = matches!(read.snapshot, Snapshot::Kept | Snapshot::Unknown)
            && self.tx.snapshot.hides_from(&reading.rows.rows, &reading.rows.literals);
        let may_stream = matches!(route, Route::Read(_) | Route::Relay(_))
            && !statement.plan().may_lock()
            && !reading.calls
            && !meets_hidden;
        let filter = CheckedRows::new(&self.link, reading, statement, may_stream.then_some(window));
        self.link.client.hold_filtered(BUFFER_LIMIT, filter);
        let attempt = self.run_once(route, sent, rerun).await;
        let Self { link, tx, .. } = self;
        let (held, filter) = link.client.release_filtered::<CheckedRows>();
        if attempt? == Attempt::Repeat {
            return Ok(Attempt::Repeat);
        }
        let filter = filter.ok_or(End::Done)?;

        // If the client has got some packets, `next_sequence` is the sequence id with which the reply or an error must continue.
        if let Some(sequence) = filter.next_sequence {
            link.state.reply_continues_at(sequence);
        }
        let reply = Reply { held, has_begun: filter.next_sequence.is_some(), start: filter.start };

        // A row from one of its tables shows that the transaction has its snapshot by now, which ends the window.
        if read.snapshot == Snapshot::Kept
            && !tx.snapshot.is_taken()
            && !statement.plan().may_lock()
            && reading.rows.has_snapshot_in(reply.start(), link.server.capabilities(), format_of(statement))
        {
            tx.snapshot.was_taken(&link.resource.undecided, reading.xid);
            window = tx.snapshot.window();
        }

        // The filter is *open* if the read has passed its check while the reply streamed.
        if filter.is_open || reply.is_independent_error() {
            return self.pass(read, reply).await;
        }

        // Use before images if that is possible. They need a first run that has succeeded, because that has checked the account's
        // privileges and has given the column definitions.
        let images = match read.no_images {
            _ if reply.has_begun => Err(NoImages("a change arrived after its first rows had been sent")),
            _ if reply.error().is_some() => Err(NoImages::FAILED),
            Some(why) => Err(why),
            None => may_use_images(link, reading, statement, read.snapshot),
        };
        let run = PendingRun { reply, window, meets_hidden, may_stream };
        match images {
            Ok(()) => self.wait_briefly_or_use_images(read, statement, run, rerun).await,
            Err(no_images) => self.finish_without_images(read, statement, run, no_images, rerun).await,
        }
    }

    /// Finishes a run of a read that before images can answer. Its own reply passes if its writers commit within a short wait.
    async fn wait_briefly_or_use_images(
        &mut self,
        read: &mut CheckedRead,
        statement: &Statement,
        run: PendingRun,
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        let PendingRun { reply, window, meets_hidden, .. } = run;
        let reading = &read.reading;
        let autocommit = read.snapshot == Snapshot::Autocommit;

        // A hidden change must stay hidden even if it commits, so no wait would let the reply pass.
        if !meets_hidden {
            // An undo may need the session's row locks. So a session that has some stops waiting once a rollback is decided.
            let locks = RowLocks::held_if(read.holds_rows);
            match reading.rows.await_writers_briefly(&mut self.link, reading.xid, window, locks).await? {
                ReadVerdict::Stands if reply.held.is_ok() => return self.pass(read, reply).await,
                ReadVerdict::Stands | ReadVerdict::Undone(_) => {}
                ReadVerdict::Failed(error) => {
                    return self.fail_checked(reading.failure(&error), autocommit).await;
                }
            }
        }
        Box::pin(self.answer_from_images(read, statement, &reply, window, rerun)).await
    }

    /// Finishes a run of a read that before images cannot answer, for the reason `no_images`. Unless the expansion of its views
    /// may change that, the read waits for the decision of its writers.
    async fn finish_without_images(
        &mut self,
        read: &mut CheckedRead,
        statement: &Statement,
        run: PendingRun,
        no_images: NoImages,
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        let PendingRun { reply, window, meets_hidden, may_stream } = run;
        let link = &mut self.link;
        let reading = &read.reading;
        let autocommit = read.snapshot == Snapshot::Autocommit;

        // `OTHER_TABLES` says that the read may use a view or function, so its views may be all that keeps images from answering
        // it. Expand them once, if an undecided change may concern the read. The proxy's queries for that overwrite the read's
        // warnings, so it must then run again.
        if no_images == NoImages::OTHER_TABLES
            && read.may_expand_views(link, statement)
            && (meets_hidden || !reading.rows.is_clear(&link.resource.undecided, reading.xid, window).await)
        {
            link.diagnostics.statement_discarded();
            read.views = Views::Kept;
            if let Some((expanded, rows)) = Box::pin(expand_views(link, statement)).await? {
                read.views = Views::Expanded(Arc::new(expanded));
                read.reading.rows = Arc::new(rows);
            }
            return Ok(Attempt::Repeat);
        }

        // Wait for the decision. A result that may show a hidden change is invalid, as if that change had been undone.
        let may_repeat =
            reading.repeats && !reading.calls && !reply.has_begun && !statement.plan().has_lasting_effect();
        let verdict = if meets_hidden {
            ReadVerdict::Undone(window.since)
        } else {
            // A session with row locks still waits briefly for an undo, if its read can then run again in a new snapshot.
            let repeats_in_new_snapshot = may_repeat && read.snapshot == Snapshot::PerStatement;
            let locks = RowLocks::of_read(read.holds_rows, repeats_in_new_snapshot);
            check_read(link, reading, window, locks).await?
        };
        let failure = match (verdict, &reply.held) {
            (ReadVerdict::Stands, Ok(_)) => return self.pass(read, reply).await,
            // The reply was too large to hold, and another run could not stream it either.
            (ReadVerdict::Stands, Err(overflow)) if !may_stream => {
                ClientError::result_too_large(*overflow, Some(SETTING))
            }
            // A row was undone, or the reply has overflowed and may stream next time. The read runs again if that is harmless.
            (ReadVerdict::Stands | ReadVerdict::Undone(_), _) => {
                if may_repeat && Box::pin(self.take_back(read, rerun)).await? {
                    return Ok(Attempt::Repeat);
                }
                match reply.held {
                    Ok(_) => ClientError::undone(SETTING, autocommit && may_repeat)
                        .because(&no_images.explanation()),
                    Err(overflow) => ClientError::result_too_large(overflow, Some(SETTING)),
                }
            }
            (ReadVerdict::Failed(error), _) if error.is_refusal() => {
                reading.failure(&error).because(&no_images.explanation())
            }
            (ReadVerdict::Failed(error), _) => reading.failure(&error),
        };
        self.fail_checked(failure, autocommit).await
    }

    /// Answers the read from before images. If that fails, it runs again: in a new snapshot, or to wait for the decision.
    async fn answer_from_images(
        &mut self,
        read: &mut CheckedRead,
        statement: &Statement,
        reply: &Reply,
        window: Window,
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        let Self { link, tx, .. } = self;
        link.diagnostics.statement_discarded();
        let answered = match head_of(reply.start(), link.server.capabilities()) {
            Some(head) => {
                // An image must not replace a row that the transaction has written itself. But outside a global transaction, the
                // proxy records writes only if the database has local writes checked.
                let has_unknown_writes =
                    self.may_have_written && !link.resource.checks_writes && !tx.binding.is_bound();

                // With `may_restart`, an unclear snapshot is replaced by a new one, below, instead of being searched for undo
                // records. Only the first half of the budget of runs may go to that (`may_avoid_waits`).
                let images = ImageRead {
                    reading: &read.reading,
                    statement,
                    head,
                    arrived: window.since,
                    has_unknown_writes,
                    may_restart: read.restart.is_some()
                        && link.server.xa().is_none()
                        && rerun.may_avoid_waits(),
                    is_first_try: !std::mem::replace(&mut read.has_tried_images, true),
                };
                images.answer(link, tx, read.snapshot).await
            }
            None => Err(NoImages::FORM.into()),
        };
        let why = match answered {
            Ok(()) => return Ok(Attempt::Answered),
            Err(Unanswered::End(end)) => return Err(end),
            Err(Unanswered::NoImages(why)) => why,
        };

        // `UNSURE` says that it is unclear which changes the snapshot has. A new snapshot has a narrower window, so it is worth
        // another try. After any other reason, the next run waits for the decision.
        let retries_images =
            why == NoImages::UNSURE && read.restart.is_some() && self.take_back(read, rerun).await?;
        if !retries_images {
            read.no_images = Some(why);
        }
        Ok(Attempt::Repeat)
    }

    /// Prepares for another run, in a new snapshot. Returns false if the read cannot get one, or if `rerun` has no run left.
    ///
    /// A transaction that keeps its snapshot gets a new one only by a `restart`. That is not done once the proxy has made it an
    /// XA transaction.
    async fn take_back(&mut self, read: &CheckedRead, rerun: &mut Rerun) -> Result<bool, End> {
        let Self { link, tx, .. } = self;
        let restart = read.restart.as_ref().filter(|_| link.server.xa().is_none());
        let has_snapshot_per_run =
            matches!(read.snapshot, Snapshot::Autocommit | Snapshot::PerStatement | Snapshot::Locking);
        let can_get_new_snapshot = has_snapshot_per_run || restart.is_some();
        if !can_get_new_snapshot || !rerun.spend() {
            return Ok(false);
        }
        link.diagnostics.statement_discarded();

        // The statement runs again, so the coordinator must get no report of its failure.
        tx.binding.write_log.retrying();
        rerun.start_over();
        if let Some(restart) = restart {
            // The transaction had no branch before the read. A locking read has begun one, whose row locks the restart releases.
            tx.branch = None;
            if !restart.run(link).await? {
                return Err(End::Done);
            }

            // Make the new transaction take its snapshot at once, so that its window is only one round trip long.
            pin_new_snapshot(link, tx, &read.reading).await?;
        }
        Ok(true)
    }

    /// Sends a reply that was held back, and that has only committed data.
    async fn pass(&mut self, read: &CheckedRead, reply: Reply) -> Result<Attempt, End> {
        let Self { link, .. } = self;
        let Reading { xid, rows, .. } = &read.reading;
        let held = match reply.held {
            Ok(held) => held,
            // The buffer has overflowed, and the client may have got a part of a packet. So the session cannot go on.
            Err(_) => return Err(End::Done),
        };

        // The client now has current values for these rows, so a later write of them rests on no before image.
        link.resource.undecided.stale_rows().forget_read(
            Reader { connection: link.server.id(), xid: *xid },
            &rows.rows,
            &rows.literals,
        );
        link.client.write(&held).await?;
        Ok(Attempt::Answered)
    }
}
