//! A session's recent reads, and the UPDATEs and upserts that may save what they have returned.
//!
//! Django and Rails load a row in one transaction, and save it in a later one that has read nothing itself. So an UPDATE also depends
//! on another transaction if all of this holds for one row:
//!
//! * The other transaction has changed a column to which the UPDATE may give a value of its client.
//! * The session's latest read of that row was within the last minute, and has met that change.

use super::{
    read::Read,
    reader::{ReadSession, ReadStatement, SnapshotRule, StatementEvaluator},
    writers::{Unexamined, Writer, ask, may_have_met, parts_of, uses_by_words, uses_of},
};
use crate::isolation::{
    examine::{Evidence, Met, MetRow, Part, PartKeys, Unknown},
    table_uses::{Role, any_table},
};
use atone_protocol::{LockKey, Xid, view::Window};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

/// How long a read is remembered.
pub(super) const MEMORY: Duration = Duration::from_secs(60);
/// The most reads that are remembered. Only those of tables with undecided rows count, and the later reads of those tables.
const MAX_READS: usize = 256;

/// The reads that a later UPDATE may depend on, and the later ones that may have replaced their values.
pub(super) struct RecentReads<S> {
    oldest_first: VecDeque<(Instant, Arc<Read<S>>)>,
    /// How many of the newest reads belong to the open transaction, which examines them anyway.
    open: usize,
    /// The changed rows that the open transaction's UPDATEs depend on, each with its writer.
    saved: Vec<(Xid, LockKey)>,
    /// Those whose rollback has failed a save, and when. Each does so only once, since the client may have its value from elsewhere.
    /// Another row still fails its own save, which an ORM may have sent before it has seen the first error.
    have_failed: BTreeMap<(Xid, LockKey), Instant>,
}

/// A writer that an UPDATE depends on, and the read by which it does.
pub(super) struct SavedRead<S> {
    pub writer: Writer,
    pub read: Arc<Read<S>>,
}

impl<S> Default for RecentReads<S> {
    fn default() -> Self {
        Self { oldest_first: VecDeque::new(), open: 0, saved: Vec::new(), have_failed: BTreeMap::new() }
    }
}

fn share_a_table(some: &[String], others: &[String]) -> bool {
    some == any_table() || others == any_table() || some.iter().any(|name| others.contains(name))
}

impl<S: ReadStatement> RecentReads<S> {
    pub(crate) fn is_empty(&self) -> bool {
        self.oldest_first.is_empty()
    }

    /// Whether a later UPDATE may depend on a read of one of these tables.
    pub(crate) fn has_table(&mut self, names: &[String]) -> bool {
        while self.oldest_first.front().is_some_and(|(at, read)| read.is_settled() || at.elapsed() > MEMORY) {
            self.oldest_first.pop_front();
        }
        self.oldest_first
            .iter()
            .any(|(_, read)| !read.is_settled() && share_a_table(read.statement.table_names(), names))
    }

    pub(crate) fn add(&mut self, read: Arc<Read<S>>) {
        if self.oldest_first.len() >= MAX_READS {
            self.oldest_first.pop_front();
        }
        self.oldest_first.push_back((Instant::now(), read));
        self.open += 1;
    }

    pub(crate) fn transaction_ended(&mut self) {
        self.open = 0;
        self.saved.clear();
    }

    /// This writer's rollback has failed one of the session's statements.
    pub(crate) fn failed_by(&mut self, writer: Xid) {
        // The reads that can have seen an older writer's change are forgotten by now.
        self.have_failed.retain(|_, at| at.elapsed() <= MEMORY);
        let rows = self.saved.extract_if(.., |(xid, _)| *xid == writer);
        self.have_failed.extend(rows.map(|row| (row, Instant::now())));
    }

    /// The reads of an UPDATE's tables, oldest first, each with whether the UPDATE may depend on it.
    fn reads_of(&self, update: &S) -> Vec<(&Arc<Read<S>>, bool)> {
        let ended = self.oldest_first.len().saturating_sub(self.open);
        let all = self
            .oldest_first
            .iter()
            .enumerate()
            .map(|(at, (_, read))| (read, at < ended && !read.is_settled()));
        all.filter(|(read, _)| share_a_table(read.statement.table_names(), update.table_names())).collect()
    }

    /// The writers that an UPDATE depends on.
    pub(crate) async fn saved_by<R: ReadSession<Statement = S>>(
        &mut self,
        reader: &mut R,
        update: &S,
    ) -> Result<Vec<SavedRead<S>>, Unexamined<R::Stop>> {
        // Usually the UPDATE's rows have had no undecided change while the session has read their table.
        let xid = reader.binding().xid();
        let reads = self.reads_of(update);
        let span = reads
            .iter()
            .filter(|(_, is_source)| *is_source)
            .map(|(read, _)| read.window(SnapshotRule::Unknown))
            .reduce(|all, one| Window { since: all.since.min(one.since), until: all.until.max(one.until) });
        let Some(span) = span.filter(|span| may_have_met(reader, update, xid, *span)) else {
            return Ok(Vec::new());
        };
        let mut uses = uses_of(reader, update, None, span).await?;
        // A write through a view may save a row of any table.
        if update.table_names() == any_table()
            && uses.as_ref().is_some_and(|uses| uses.entries.iter().any(Option::is_none))
        {
            uses = Box::pin(uses_by_words(reader, update, span)).await?;
        }
        let mut save = Save { parts: Vec::new() };
        let mut harmless = BTreeSet::new();
        let mut in_span = Changed::Unknown;
        if let Some(uses) = &uses {
            let evaluator = StatementEvaluator { reader, statement: update };
            save.parts = uses.parts(Role::Saved, |rows| PartKeys::only_row(rows, &evaluator));
            in_span = Changed::of(ask(reader, update, xid, span, &save.parts, &mut harmless).await?)?;
        }
        if in_span.is_empty() {
            return Ok(Vec::new());
        }

        let mut found = Vec::new();
        let mut saved_rows = Vec::new();
        for (at, (read, is_source)) in reads.iter().enumerate() {
            if !is_source {
                continue;
            }
            // Keep the changes that both statements have met. A gap in the span need not be in this read's window.
            let window = read.window(SnapshotRule::Unknown);
            let (mut saved, _) = save.met_by(reader, read, window).await?;
            if saved.is_empty() {
                continue;
            }
            if matches!(in_span, Changed::Unknown) && !save.parts.is_empty() {
                saved.keep_common(&Changed::of(
                    ask(reader, update, xid, window, &save.parts, &mut harmless).await?,
                )?);
            }
            saved.keep_common(&in_span);

            // A later read of a row replaces the values of this one.
            for (later, _) in reads[at + 1..].iter().rev() {
                if saved.is_empty() {
                    break;
                }
                match save.met_by(reader, later, window).await? {
                    (_, Overlap::SameRow) => saved = Changed::Rows(Vec::new()),
                    (again, Overlap::Possible) => saved.remove(&again),
                    (_, Overlap::Unread) => {}
                }
            }
            if let Changed::Rows(rows) = &mut saved {
                rows.retain(|row| !self.have_failed.contains_key(&(row.writer, row.key.clone())));
                saved_rows.extend(rows.iter().map(|row| (row.writer, row.key.clone())));
            }
            found.extend(
                saved.writers().into_iter().map(|writer| SavedRead { writer, read: Arc::clone(read) }),
            );
        }
        self.saved.append(&mut saved_rows);
        Ok(found)
    }
}

/// The rows and columns that an UPDATE sets. The list is empty if they are not known.
struct Save<'u> {
    parts: Vec<Part<'u>>,
}

/// How a read relates to the rows of an UPDATE.
enum Overlap {
    /// Both name the same row by its key.
    SameRow,
    Possible,
    /// The proxy cannot read the read's condition, or resolve one of its names.
    Unread,
}

impl Save<'_> {
    /// The changes in this window that a read would have met, leaving out rows and columns that the UPDATE cannot write.
    async fn met_by<R: ReadSession>(
        &self,
        reader: &mut R,
        read: &Read<R::Statement>,
        window: Window,
    ) -> Result<(Changed, Overlap), Unexamined<R::Stop>> {
        let uses = uses_of(reader, &read.statement, read.reply(), window).await?;
        let Some(uses) = &uses else { return Ok((Changed::Unknown, Overlap::Unread)) };
        let mut parts = parts_of(reader, read, uses, read.coverage).await?;
        parts.retain(|part| self.parts.is_empty() || self.parts.iter().any(|saved| may_overlap(saved, part)));
        let is_named = |key| parts.iter().any(|part| part.keys.one() == Some(key));
        let overlap = if matches!(&self.parts[..], [saved] if saved.keys.one().is_some_and(is_named)) {
            Overlap::SameRow
        } else if !uses.unresolved.is_empty() || uses.is_by_words {
            Overlap::Unread
        } else {
            Overlap::Possible
        };
        let met = ask(reader, &read.statement, read.xid, window, &parts, &mut BTreeSet::new()).await?;
        Ok((Changed::of(met)?, overlap))
    }
}

fn may_overlap(one: &Part<'_>, other: &Part<'_>) -> bool {
    one.table == other.table
        && one.keys.one().zip(other.keys.one()).is_none_or(|(one, other)| one == other)
        && one
            .columns
            .zip(other.columns)
            .is_none_or(|(some, others)| some.iter().any(|column| others.contains(column)))
}

/// The changes that a statement has met.
enum Changed {
    Rows(Vec<MetRow>),
    /// The view has a gap, in which any row may have changed.
    Unknown,
}

impl Changed {
    fn of<Stop>(met: Met) -> Result<Self, Unexamined<Stop>> {
        match met {
            Met::Nobody => Ok(Self::Rows(Vec::new())),
            Met::Writers(rows) | Met::Undone(rows) => Ok(Self::Rows(rows)),
            Met::Unknown(Unknown::Gap) => Ok(Self::Unknown),
            Met::Unknown(Unknown::NoLeader(error)) => Err(Unexamined::NoLeader(error)),
        }
    }

    fn is_empty(&self) -> bool {
        matches!(self, Self::Rows(rows) if rows.is_empty())
    }

    /// Keeps the changes that may also be among the others.
    fn keep_common(&mut self, others: &Self) {
        let (Self::Rows(rows), Self::Rows(others)) = (self, others) else { return };
        rows.retain(|row| {
            others.iter().any(|other| {
                row.branch == other.branch
                    && (row.key == other.key || [row.evidence, other.evidence].contains(&Evidence::NoImages))
            })
        });
    }

    /// Removes the changes that are known to be among the others.
    fn remove(&mut self, others: &Self) {
        let (Self::Rows(rows), Self::Rows(others)) = (self, others) else { return };
        rows.retain(|row| {
            !others.iter().any(|other| {
                row.branch == other.branch && row.key == other.key && other.evidence != Evidence::NoImages
            })
        });
    }

    fn writers(&self) -> BTreeSet<Writer> {
        match self {
            Self::Rows(rows) => rows.iter().map(|row| Writer::Known(row.writer)).collect(),
            Self::Unknown => [Writer::Unknown].into(),
        }
    }
}
