//! Answers a read from [before images](atone_proxy_isolation::before_images), so that it returns the committed rows in place of
//! undecided ones.
//!
//! The read has run once as the client has sent it. That has checked the account's privileges, and has given the column
//! definitions. It now runs again with its tables replaced, in a way that depends on its [`Snapshot`].
//!
//! For example, a branch has changed `n` from 50 to 49 in row 7 of `stock`. In `SELECT SUM(n) FROM stock`, the table is then
//! replaced by a derived table that gives 50 for `n` in row 7.
//!
//! The set of undecided rows that the rewritten read replaces is a *guess*. The result is right only if the snapshot has exactly
//! the changes that the guess expects. The guess is *confirmed* if its rows have stayed the same while the snapshot was taken. To
//! *pin* a snapshot is to have the server take it at a known moment.
//!
//! `CommittedRead` makes and confirms the guess. A `Reading` describes the read: `rows.rows` are its tables with their
//! conditions, and `rows.literals` are the values in those. `KeptSnapshot` is what is known of a transaction's snapshot.
//! `NoImages` is the reason why a read cannot be answered in this way.

use super::streaming::{RetypedRows, format_of};
use crate::service_reads::may_select;
use crate::{
    error::STOPPED,
    global::is_temporary,
    link::{End, Link, QueryResult, Relayed, TextRow, prepare_in_place, show_create},
    local::finish_relayed,
    plan::Sql,
    settings::{SETTING, Settings},
    statement::Statement,
    transaction::{OwnRows, Reading, Transaction},
};
use atone_protocol::BranchId;
use atone_proxy_branch::ClientError;
use atone_proxy_coordinator_client::view::Moment;
use atone_proxy_database::UNDO_LOG;
use atone_proxy_io::net::Packet;
use atone_proxy_io::wire::mysql::retyped::Retyper;
use atone_proxy_isolation::kept_snapshot::KeptSnapshot;
use atone_proxy_isolation::{
    BUFFER_LIMIT,
    before_images::{CommittedRead, Guess, NoImages, Replacement, pin_deadline},
    stale_rows::Reader,
};
use atone_sql::{condition::edited, mysql::sql::identifier};
use atone_sql::{table::Table, token::Kind};
use atone_undo_log::images::mysql::committed::{ReadColumn, ReadContext, committed_rows, compares_exactly};
use std::{collections::BTreeSet, io, time::Instant};

/// The statements that pin a snapshot for an autocommit read.
const PIN: [&str; 2] = [
    "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
    "START TRANSACTION READ ONLY, WITH CONSISTENT SNAPSHOT",
];

/// How often a read at READ COMMITTED runs in the hope that its undecided rows stay the same.
const MAX_GUESSES: usize = 3;

/// Which snapshot a read has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Snapshot {
    /// The read autocommits, and has its own snapshot. The proxy pins one by a transaction `WITH CONSISTENT SNAPSHOT`.
    Autocommit,
    /// The read has its own snapshot, in a transaction at READ COMMITTED. That cannot be pinned, so the rows are confirmed after
    /// the read.
    PerStatement,
    /// The read has the snapshot of its transaction at REPEATABLE READ.
    Kept,
    /// The read has no snapshot, because it locks the latest rows at SERIALIZABLE.
    Locking,
    /// The read may have any snapshot from its transaction's first read on.
    Unknown,
}

/// Whether this read may be answered from before images, as far as its text and its session tell.
pub(super) fn may_use_images(
    link: &Link,
    reading: &Reading,
    statement: &Statement,
    snapshot: Snapshot,
) -> Result<(), NoImages> {
    let plan = statement.plan();
    if matches!(snapshot, Snapshot::Locking | Snapshot::Unknown) {
        Err(NoImages(
            "its transaction is SERIALIZABLE, or has a level or a snapshot that the proxy does not know",
        ))
    } else if link.state.tables_locked() || link.state.is_tracked() {
        // The proxy's own statements would release the table locks, or show in the tracked state.
        Err(NoImages("it has table locks or tracks its transaction's state"))
    } else if !reading.rows.rows.are_all_named() || reading.calls {
        // A table can be replaced only where it stands in the read's own text, and not behind a view or a function.
        Err(NoImages::OTHER_TABLES)
    } else if !plan.is_plain_read_on(link.mysql.is_mariadb())
        || !reading.repeats
        || statement.command.opens_cursor()
        || plan.has_lasting_effect()
    {
        // A second run must be harmless: it must not change the session or a sequence, or open a cursor.
        Err(NoImages::FORM)
    } else {
        Ok(())
    }
}

/// Makes a transaction that has just begun take its snapshot. The moment of that snapshot is then known to within one round trip.
/// It is called when the proxy has restarted a transaction in order to repeat a read.
pub(super) async fn pin_new_snapshot(
    link: &mut Link,
    tx: &mut Transaction,
    reading: &Reading,
) -> Result<(), End> {
    // Wait until the proxy's copy of the locks shows every finished undo. The snapshot is then taken after the moment of `mark`.
    if link.resource.coordinator.connected() {
        link.resource.undecided.catch_up().await;
    }
    tx.snapshot = KeptSnapshot::unknown_since(link.resource.undecided.mark());
    take_snapshot(link, tx, reading).await
}

/// Reads a row of one of a read's tables, so that the transaction certainly has its snapshot.
async fn take_snapshot(link: &mut Link, tx: &mut Transaction, reading: &Reading) -> Result<(), End> {
    // Only a read of a transactional table takes the snapshot. If a temporary table hides that table, the query reads the wrong
    // one, so the snapshot does not count as taken. Nothing is done for a read that reaches tables which it does not name, as
    // through a view. It cannot use before images anyway.
    let Some(table) = reading.rows.transactional_tables().next() else { return Ok(()) };
    if !reading.rows.rows.are_all_named() {
        return Ok(());
    }
    let query = format!("SELECT 1 FROM {}.{} LIMIT 1", identifier(&table.schema), identifier(&table.name));
    if let [definition, QueryResult::Rows(_)] =
        &link.server.query(&[show_create(&table.schema, &table.name), query]).await?[..]
        && !is_temporary(definition)
    {
        tx.snapshot.was_taken(&link.resource.undecided, reading.xid);
    }
    Ok(())
}

/// Returns those of the branches whose undo records are visible in the session's snapshot. A record commits together with its
/// branch's rows, so the snapshot has the changes of exactly those branches.
async fn records_in_snapshot(
    link: &mut Link,
    branches: &[BranchId],
) -> Result<BTreeSet<BranchId>, Unanswered> {
    // The query must run in the client's session, so its account needs the right to see which branches have a record.
    let account = link.settings().await?.account.clone();
    if let Err(error) = link.mysql.allow_branch_list(&account).await {
        tracing::debug!(%error, "a read cannot examine its snapshot");
        return Err(NoImages::UNSURE.into());
    }
    let ids = Vec::from_iter(branches.iter().map(|branch| branch.as_u64().to_string())).join(", ");
    // `NORMAL` leaves out guard rows and the records of undone branches. The LIMIT overrides the session's `sql_select_limit`.
    let query = format!(
        "SELECT DISTINCT branch_id FROM {UNDO_LOG} WHERE status = 'NORMAL' AND branch_id IN ({ids}) LIMIT {}",
        branches.len()
    );
    let QueryResult::Rows(rows) = link.server.query_one(&query).await? else {
        return Err(NoImages::UNSURE.into());
    };
    let branch =
        |row: &TextRow| str::from_utf8(row.first()?.as_deref()?).ok()?.parse().ok().map(BranchId::new);
    Ok(rows.iter().map(branch).collect::<Option<_>>().ok_or(NoImages::UNSURE)?)
}

/// A read whose first run has met an undecided change.
pub(super) struct ImageRead<'a> {
    pub reading: &'a Reading,
    pub statement: &'a Statement,
    /// The column definitions of the first run.
    pub head: &'a [u8],
    /// The moment before the first run.
    pub arrived: Moment,
    /// Its transaction may have written rows that the proxy has not recorded.
    pub has_unknown_writes: bool,
    /// Its transaction can begin again with a new snapshot.
    pub may_restart: bool,
    /// The read has not tried before images yet.
    pub is_first_try: bool,
}

/// The reply to a rewritten read.
struct Answer {
    /// The frames that the client has not got, without the last packet.
    frames: Vec<u8>,
    end: Packet,
    relayed: Relayed,
}

/// Why a read has not got its result from before images.
pub(super) enum Unanswered {
    /// The client has got nothing, and the first run's warnings are lost.
    NoImages(NoImages),
    End(End),
}

impl From<NoImages> for Unanswered {
    fn from(why: NoImages) -> Self {
        Self::NoImages(why)
    }
}

impl From<End> for Unanswered {
    fn from(end: End) -> Self {
        Self::End(end)
    }
}

impl From<io::Error> for Unanswered {
    fn from(error: io::Error) -> Self {
        Self::End(error.into())
    }
}

impl ImageRead<'_> {
    /// Gives the client the read's result without the undecided changes.
    pub(super) async fn answer(
        &self,
        link: &mut Link,
        tx: &mut Transaction,
        snapshot: Snapshot,
    ) -> Result<(), Unanswered> {
        let resource = link.resource.clone();
        let rows = &self.reading.rows;
        let reader = Reader { connection: link.server.id(), xid: self.reading.xid };
        let read = CommittedRead {
            undecided: &resource.undecided,
            uses: &rows.rows,
            constants: &rows.literals,
            reader,
            arrived: self.arrived,
        };
        let deadline = pin_deadline(link.lock_wait());
        match snapshot {
            Snapshot::Autocommit => self.in_own_transaction(link, tx, &read, deadline).await,
            Snapshot::PerStatement => self.by_guessing(link, tx, &read, deadline).await,
            // `may_use_images` rules out the last two.
            Snapshot::Kept | Snapshot::Locking | Snapshot::Unknown => {
                self.in_kept_snapshot(link, tx, &read).await
            }
        }
    }

    /// Answers an autocommit read, in a transaction with a pinned snapshot.
    async fn in_own_transaction(
        &self,
        link: &mut Link,
        tx: &mut Transaction,
        read: &CommittedRead<'_>,
        deadline: Instant,
    ) -> Result<(), Unanswered> {
        // Pin a snapshot during which the read's undecided rows stay the same. `guess` fails once the deadline has passed.
        let (guess, rewritten) = loop {
            let guess = read.guess(deadline).await?;
            let rewritten = self.rewritten_text(link, tx, &guess).await?;
            let is_pinned =
                link.server.query(&PIN).await?.iter().all(|result| matches!(result, QueryResult::Ok(..)));
            if is_pinned && read.confirms(&guess).await {
                break (guess, rewritten);
            }
            link.roll_back().await?;
            if !is_pinned {
                return Err(NoImages::REJECTED.into());
            }
        };

        let Answer { frames, end, .. } = match self.run(link, &rewritten, Snapshot::Autocommit).await {
            Ok(answer) => answer,
            Err(Unanswered::NoImages(why)) => {
                link.roll_back().await?;
                return Err(why.into());
            }
            Err(end @ Unanswered::End(_)) => return Err(end),
        };

        // `answered` records which changes the client has not seen. `finish_relayed` commits the proxy's transaction, which has
        // no writes to check, and sends the reply. A last packet that starts with 0xff is an error.
        read.answered(guess);
        let has_failed = end.payload.first() == Some(&0xff);
        Ok(finish_relayed(link, tx, &[], frames, &end, has_failed).await?)
    }

    /// Answers a read at READ COMMITTED: runs it with a guess, and sends the result if the guess is confirmed afterwards.
    async fn by_guessing(
        &self,
        link: &mut Link,
        tx: &mut Transaction,
        read: &CommittedRead<'_>,
        deadline: Instant,
    ) -> Result<(), Unanswered> {
        for _ in 0..MAX_GUESSES {
            let guess = read.guess(deadline).await?;
            let rewritten = self.rewritten_text(link, tx, &guess).await?;
            let answer = self.run(link, &rewritten, Snapshot::PerStatement).await?;

            // An error has no rows that could be wrong, so it needs no confirmation.
            if answer.relayed.failed() || read.confirms(&guess).await {
                read.answered(guess);
                return Ok(answer.send(link, tx).await?);
            }
        }
        Err(NoImages("global transactions kept changing its rows").into())
    }

    /// Answers a read from its transaction's snapshot. If it is unclear which branches that snapshot has, the proxy looks for
    /// their undo records in it.
    async fn in_kept_snapshot(
        &self,
        link: &mut Link,
        tx: &mut Transaction,
        read: &CommittedRead<'_>,
    ) -> Result<(), Unanswered> {
        if !tx.snapshot.is_taken() {
            take_snapshot(link, tx, self.reading).await?;
        }

        // `UNSURE` says that a branch has changed its rows so near the snapshot's moment that the snapshot may or may not have
        // it. If the transaction can begin again, the caller does that instead of looking for the records.
        let (guess, hiding) = match read.in_snapshot(&tx.snapshot).await {
            Err(NoImages::UNSURE) if tx.snapshot.is_taken() && !self.may_restart => {
                let unsure = read.unsure_branches(&tx.snapshot).await?;
                tx.snapshot.note_records(&unsure, &records_in_snapshot(link, &unsure).await?);
                read.in_snapshot(&tx.snapshot).await?
            }
            found => found?,
        };

        // The read may have waited for this very commit, and its client may save the rows next. So it tries a new snapshot, but
        // only once, because steady commits would restart it again and again.
        if guess.hides_commit && self.may_restart && self.is_first_try {
            return Err(NoImages::UNSURE.into());
        }

        // `take_snapshot` has not succeeded, for example because a temporary table hides the read's table.
        if !tx.snapshot.is_taken() {
            return Err(NoImages::OTHER_TABLES.into());
        }
        let rewritten = self.rewritten_text(link, tx, &guess).await?;
        let answer = self.run(link, &rewritten, Snapshot::Kept).await?;

        // `hiding` also records the transactions that this read has hidden. They stay hidden from later reads of the snapshot.
        tx.snapshot = hiding;
        read.answered(guess);
        Ok(answer.send(link, tx).await?)
    }

    /// The text of the read with the guessed rows replaced, if the server may get it.
    async fn rewritten_text(
        &self,
        link: &mut Link,
        tx: &Transaction,
        guess: &Guess,
    ) -> Result<Vec<u8>, Unanswered> {
        let settings = link.settings().await?;
        let sql = link.sql_under(&self.statement.sql, &settings);
        let rewritten = rewrite(guess, self.reading, &sql, &settings)?;

        // A before image must not replace a row that this transaction has written itself. The 0 skips none of its writes.
        let own = OwnRows::of(tx, 0);
        if guess.keys.iter().any(|key| self.has_unknown_writes || own.may_have(key)) {
            return Err(NoImages::OWN_WRITE.into());
        }
        for (table, columns) in &rewritten.tables {
            // The account can see the rewritten text, with its images, in the process list. So it must have the right to read
            // each column in that text. The first run does not prove that: the read may not use the key, and a name in it may be
            // an alias that only looks like a column.
            if !may_select(link, table, columns).await? {
                return Err(NoImages(
                    "its account may not read the table's key, or a column whose name it has",
                )
                .into());
            }
            if is_temporary(&link.server.query_one(&show_create(&table.schema, &table.name)).await?) {
                return Err(NoImages::OTHER_TABLES.into());
            }
        }
        Ok(rewritten.text)
    }

    /// Runs the rewritten read, and gives its rows the types that the client expects.
    async fn run(&self, link: &mut Link, text: &[u8], snapshot: Snapshot) -> Result<Answer, Unanswered> {
        let Statement { command, sql, .. } = self.statement;
        let sent = if command.is_query() {
            Some(command.with_text(sql.text(), text))
        } else {
            prepare_in_place(link, command, text).await?
        };
        let sent = sent.ok_or(NoImages::REJECTED)?;

        // Hold the reply back, and convert it to the column definitions of the first run. Rows may leave early, except at READ
        // COMMITTED, where the guess must still be confirmed. An autocommit read runs in the proxy's transaction, which the
        // status flags must hide.
        let retyper = Retyper::new(self.head.to_vec(), format_of(self.statement), link.server.capabilities());
        let may_stream = snapshot != Snapshot::PerStatement;
        link.client.hold_filtered(BUFFER_LIMIT, RetypedRows::new(retyper, may_stream));
        let hides_transaction = snapshot == Snapshot::Autocommit;
        let ran = link.relay_but_end(&sent, hides_transaction).await;
        let (held, filter) = link.client.release_filtered::<RetypedRows>();
        let (relayed, mut end) = ran?;
        let mut filter = filter.ok_or(End::Done)?;

        // `frames` is `None` if the server has failed the read, or if its reply cannot be converted.
        let frames = match held {
            Ok(mut held) if !relayed.failed() => filter.convert(&mut held),
            Ok(_) | Err(_) => None,
        };
        if frames.is_none() {
            // The server's error may quote an image, so it is passed on only if it reports a cancellation or a timeout.
            let is_stopped = relayed.outcome.error.is_some_and(|code| STOPPED.contains(&code));
            if !is_stopped {
                let why = if relayed.failed() { NoImages::REJECTED } else { NoImages::FORM };

                // If the client has no rows yet, the caller can still answer in another way.
                let has_sent_rows = filter.next_sequence.is_some();
                if !has_sent_rows {
                    return Err(why.into());
                }

                // Otherwise an error of the proxy ends the rows. It says that this transaction cannot read them again.
                let failure = ClientError::undone(SETTING, false).because(&why.explanation());
                end.payload = link.error_payload(&failure).into();
            }
            end.sequence = filter.next_sequence.unwrap_or(link.state.reply_sequence());
        }

        // Unless the read has failed, it may have replaced the value of `FOUND_ROWS()` that the proxy has saved.
        link.note_counts(command, frames.is_none());
        Ok(Answer { frames: frames.unwrap_or_default(), end, relayed })
    }
}

impl Answer {
    /// Sends it in a transaction that stays open.
    async fn send(self, link: &mut Link, tx: &mut Transaction) -> Result<(), End> {
        if let Some(status) = self.relayed.outcome.status {
            link.state.server_replied(status);
        }
        if let Some(code) = self.relayed.outcome.error {
            // Find out whether the error has rolled back the whole local transaction.
            tx.check_after_error(link, code).await?;
        }
        link.client.write(&self.frames).await?;
        link.send_last_packet(&self.end.payload, self.end.sequence).await
    }
}

/// A read whose tables are replaced by their committed rows.
struct Rewritten<'r> {
    text: Vec<u8>,
    /// Each replaced table, with the list of the columns whose images the text has.
    tables: Vec<(&'r Table, String)>,
}

/// Builds the read's text in which each table with guessed rows is replaced by a query for its committed rows.
fn rewrite<'r>(
    guess: &Guess,
    reading: &'r Reading,
    sql: &Sql,
    settings: &Settings,
) -> Result<Rewritten<'r>, NoImages> {
    let conditions = sql.plan.conditions().ok_or(NoImages::FORM)?;
    let outline = sql.plan.outline().map_err(|_| NoImages::FORM)?;

    // The server compares a derived table's BIGINT column with a string or a fraction as a double, which has only 15 exact
    // digits. The table's own column would be compared as an integer. So find out whether that makes no difference for any value
    // of the read. Its values are those of this run, and the literals that the template has `kept` in its text.
    let tokens = outline.cursor();
    let kept = tokens.indexes().filter(|at| matches!(tokens.kind(*at), Some(Kind::Number | Kind::String)));
    let has_exact_values = sql.has_template()
        && reading.rows.literals.iter().all(|literal| compares_exactly(literal))
        && kept.map(|at| tokens.one(at).text()).all(compares_exactly);

    // Two more things could show that a column was replaced, so `committed_rows` must know of them. A JSON function or MEMBER OF
    // sees the exact type of a binary value, which the replacement changes. And a session may expect CHAR values with their
    // padding, which an image lacks.
    let names_json =
        |at: usize| tokens.lower_name(at).is_some_and(|name| name.starts_with("json") || name == "member");
    let may_make_json = tokens.indexes().any(names_json);
    let pads_char = settings.sql_mode.split(',').any(|mode| mode == "PAD_CHAR_TO_FULL_LENGTH");

    // Replace each use of a table that has guessed rows. Its `place` is its position in the text, `columns` are those that the
    // read uses, and `rows` are the guessed rows of that table.
    let mut edits = Vec::new();
    let mut tables = Vec::new();
    for Replacement { place, entry, table, columns, rows } in
        guess.replacements(conditions, &reading.rows.rows)?
    {
        // `limits` has each column's type, and `created` is the output of SHOW CREATE TABLE. A JSON column of MariaDB shows there
        // as a text with a `json_valid` check.
        let described = entry.as_mysql();
        let column = |index: usize| {
            let name = &table.columns[index].name;
            Some(ReadColumn {
                index,
                full_type: described.limits.get(&name.to_lowercase())?.full_type(),
                used: place.use_of(name),
                is_json_text: described.created.contains(&format!("json_valid({})", identifier(name))),
            })
        };
        let columns = columns.into_iter().map(column).collect::<Option<Vec<_>>>().ok_or(NoImages::FORM)?;
        let query = committed_rows(
            table,
            &columns,
            rows,
            ReadContext { hints: place.hints(), pads_char, has_exact_values, may_make_json },
        );

        // The query's text is UTF-8. A session with another character set can get it only if it is all ASCII.
        let query = query
            .filter(|query| query.is_ascii() || settings.charset.starts_with("utf8"))
            .ok_or(NoImages::FORM)?;
        edits.extend(place.replace(&query));
        let sent =
            columns.iter().map(|column| column.index).chain(table.key.parts.iter().map(|part| part.column));
        let names = Vec::from_iter(sent.map(|column| identifier(&table.columns[column].name)));
        tables.push((table, names.join(", ")));
    }

    // The server ends a connection that sends more than `max_allowed_packet`, so the text must stay well below that.
    let text = edited(sql.text(), outline, |bytes| sql.source_of(bytes), edits);
    if text.len() > settings.max_allowed_packet / 2 {
        return Err(NoImages("the images exceed half of max_allowed_packet"));
    }
    Ok(Rewritten { text, tables })
}
