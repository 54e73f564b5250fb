//! The table of isolation scenarios. In each, a writer leaves a change undecided, and a local or global reader runs a statement.
//!
//! The full tier runs each scenario in all of [`Form::pairwise`], and the others in one.

use super::case::{Case, ReadingClient, prepare_server};
use super::fixture::{EVENT_TABLE, Fixture, IMPATIENT_READS, is_retryable, is_stale_save, roll_back};
use super::forms::{Form, Key, WriteTarget};
use super::selection;
use super::wrapping::Wrapping;
use crate::undecided_rows::client::{Answer, Client};
use crate::undecided_rows::{Checked, Failures, same};
use Course::*;
use atone_tests::servers::{Database, Kind};
use futures_util::{StreamExt, stream};

/// The cases overlap, so each has namesakes with undecided and undone rows.
const CONCURRENT_CASES: usize = 4;

// Three products cost 10. The first two are on shelf 1, and each has an item.
const REPRICE: &str = "UPDATE product SET price = 77 WHERE id = #1";
const ADD: &str = "INSERT INTO product VALUES (#4, 'd', 1, 1, 77, 0)";
const REMOVE: &str = "DELETE FROM product WHERE id = #1";

const BY_KEY: &str = "SELECT price FROM product WHERE id = #1";
const BY_UNIQUE_KEY: &str = "SELECT price FROM product WHERE sku = {'a'}";
const BY_JOIN: &str =
    "SELECT p.id, p.price FROM item i JOIN product p ON p.id = i.product_id WHERE i.nr = {1}";
const BY_SUBQUERY: &str = "SELECT * FROM product WHERE id = (SELECT product_id FROM item WHERE nr = {1})";
const BY_LEFT_JOIN: &str = "SELECT i.nr, p.id AS p_id, p.price AS p_price FROM item i LEFT JOIN product p ON p.id = i.product_id ORDER BY i.nr";
const LIST: &str = "SELECT * FROM product WHERE shelf = {1} ORDER BY sku";

pub(crate) const STORE: &str = "INSERT INTO report VALUES ({1}, {77})";
pub(crate) const SAVE: &str = "UPDATE product SET price = {77}, note = {5} WHERE id = #1";

/// The writer's change, the reader's statement, and what may follow.
const SCENARIOS: &[(&str, &str, &[Course])] = &[
    // Loads.
    (REPRICE, BY_KEY, &[Committed, Undone, SavedLater]),
    (REPRICE, BY_UNIQUE_KEY, &[Undone, SavedLater]),
    (REPRICE, BY_JOIN, &[Undone, SavedLater]),
    (REPRICE, BY_SUBQUERY, &[Undone, SavedLater]),
    (REPRICE, BY_LEFT_JOIN, &[Undone, SavedLater]),
    (REPRICE, LIST, &[Committed, Undone, SavedLater]),
    (REPRICE, "SELECT * FROM product ORDER BY sku", &[Undone]),
    (ADD, LIST, &[Committed, Undone]),
    (REMOVE, BY_KEY, &[Committed, Undone]),
    // Searches.
    (ADD, "SELECT shelf FROM product GROUP BY shelf HAVING COUNT(*) > 2", &[Committed, Undone]),
    (REPRICE, "SELECT * FROM product WHERE price = {10} ORDER BY sku", &[Committed, Undone]),
    // Other columns, and a neighbour's row.
    (REPRICE, "SELECT id, note FROM product WHERE id = #1", &[Passes]),
    (REPRICE, "SELECT * FROM product WHERE id = #2", &[Passes, PassesAfterUndo]),
    (REPRICE, "SELECT price FROM product WHERE sku = {'b'}", &[Passes]),
    (REPRICE, "SELECT * FROM product WHERE id = #2 FOR UPDATE", &[Passes]),
    (REPRICE, "UPDATE product SET note = {5} WHERE id = #2 AND price = {10}", &[Passes]),
    // Hidden rows.
    (REPRICE, "UPDATE product SET note = {5} WHERE shelf = {1} AND price = {10}", &[FindsHidden { rows: 2 }]),
    (REMOVE, "UPDATE product SET note = {5} WHERE id = #1", &[FindsHidden { rows: 1 }]),
    (REMOVE, "SELECT price FROM product WHERE sku = {'a'} FOR UPDATE", &[FindsHidden { rows: 1 }]),
];

/// What follows the reader's statement.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Course {
    /// The writer commits. The reader has got the new rows if it has waited, and else the old ones. It then stores a value.
    Committed,
    /// The writer rolls back. The reader has got the old rows, and stores a value.
    Undone,
    /// The load's transaction ends, and the writer commits. Unless the load has waited, the next transaction cannot save the row.
    SavedLater,
    /// The reader commits a write without a wait, while the writer is undecided.
    Passes,
    /// The reader commits a write after the writer's rollback.
    PassesAfterUndo,
    /// The statement itself waits, and finds this many rows after the writer's rollback.
    FindsHidden { rows: u64 },
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Scenario {
    change: &'static str,
    pub statement: &'static str,
    pub course: Course,
    pub is_global: bool,
}

pub(crate) async fn each_scenario_ends_alike_in_all_forms(database: Database) {
    let (fixture, mut direct) = Fixture::on(database, &[EVENT_TABLE], IMPATIENT_READS).await;
    prepare_server(&fixture, &mut direct).await;
    // A write through a view or by EXECUTE takes a shortcut while the database has no undecided row. It then waits for any that
    // appears, also for another case's (`rare-cases.md`). One unrelated row keeps that timing from deciding the result.
    let mut bystander = fixture.writer("INSERT INTO event_marker VALUES (1)").await;
    let run = async |(number, (scenario, form)): (usize, (Scenario, Form))| {
        let mut case = Box::pin(Case::create(&fixture, number, form)).await;
        let played = Box::pin(scenario.play(&fixture, &mut case, form)).await;
        let ended = case.roll_back().await;
        let reports = usize::from(matches!(scenario.course, Committed | Undone | Passes | PassesAfterUndo));
        let stored = scenario.check_tables(&mut case.owner, reports).await;
        (scenario.describe(form), played.and(ended).and(stored))
    };
    let mut results =
        stream::iter(cases(fixture.kind)).enumerate().map(&run).buffer_unordered(CONCURRENT_CASES);
    let mut failures = Failures::default();
    while let Some((case, result)) = results.next().await {
        failures.record(case, result);
    }
    failures.assert_none();
    roll_back(&mut bystander).await.unwrap();
}

/// The scenarios of this run, each with a form.
pub(crate) fn cases(kind: Kind) -> Vec<(Scenario, Form)> {
    let scenarios = SCENARIOS.iter().flat_map(|&(change, statement, courses)| {
        courses.iter().flat_map(move |&course| {
            [false, true].map(|is_global| Scenario { change, statement, course, is_global })
        })
    });
    let forms = Form::pairwise(kind);
    let mut cases = Vec::new();
    for (number, scenario) in scenarios.enumerate() {
        // Each pass through the forms starts one later, so that a form gets both local and global readers.
        for form in selection::variants(number + number / forms.len(), &forms) {
            let form =
                if scenario.is_global { form.in_global_transaction(kind, scenario.statement) } else { form };
            // By the manual, a locking read by EXECUTE waits for all holders of its table.
            let locks_by_table =
                form.wrapping == Wrapping::Executed && scenario.statement.ends_with("FOR UPDATE");
            let form = if locks_by_table && matches!(scenario.course, Passes) {
                Form { wrapping: Wrapping::Bare, ..form }
            } else {
                form
            };
            if selection::includes(&scenario.describe(form)) {
                cases.push((scenario, form));
            }
        }
    }
    assert!(!cases.is_empty(), "no scenario matches ATONE_SCENARIO");
    cases
}

impl Scenario {
    pub(crate) fn describe(self, form: Form) -> String {
        format!("{self:?}\n    {form:?}")
    }

    /// Runs the statement before the writer's change, if the form says so.
    pub(crate) async fn warm_up(self, reader: &mut ReadingClient, form: Form) -> Checked {
        if form.warm {
            reader.start(true).await?;
            reader.run(self.statement).await?;
            reader.client.must("ROLLBACK").await;
        }
        Ok(())
    }

    /// Makes the writer's change, and starts the reader's transaction.
    pub(crate) async fn start(self, case: &mut Case, form: Form) -> Checked {
        let Case { names, writer, reader, .. } = case;
        writer.begin_global().await;
        writer.run(&names.with_keys(self.change)).await?;
        if self.is_global && !matches!(self.course, SavedLater) {
            reader.client.begin_global().await;
        }
        reader.start(form.block).await
    }

    async fn play(self, fixture: &Fixture, case: &mut Case, form: Form) -> Checked {
        self.warm_up(&mut case.reader, form).await?;
        self.start(case, form).await?;
        let Case { writer, reader, .. } = case;
        match self.course {
            Committed | Undone => {
                let has_waited = self.load(fixture, writer, reader, form).await?;
                same("it has waited", has_waited && self.has_images(fixture.kind, form), false)
            }
            SavedLater => {
                // Only the save has a tag, so nothing but the connection links it to the load.
                let has_waited = self.load(fixture, writer, reader, form).await?;
                if self.is_global {
                    reader.client.begin_global().await;
                }
                reader.start(form.block).await?;
                let saved = reader.finish(SAVE).await;
                if has_waited { saved.map(drop) } else { is_stale_save(saved) }
            }
            Passes => {
                self.pass(fixture, writer, reader).await?;
                fixture.without_wait(writer, reader.finish(STORE)).await.map(drop)
            }
            PassesAfterUndo => {
                self.pass(fixture, writer, reader).await?;
                roll_back(writer).await?;
                reader.finish(STORE).await.map(drop)
            }
            FindsHidden { rows } => {
                let mut answer =
                    fixture.once_waiting(writer, reader.finish(self.statement), roll_back).await?;
                // Such a write reserves no rows, so it meets the hidden row only after it has run. It cannot always run again.
                let is_unreserved =
                    form.wrapping == Wrapping::Executed || form.write_target == WriteTarget::View;
                if is_unreserved && answer.as_ref().is_err_and(|error| is_retryable(error)) {
                    answer = self.retry(reader, form).await;
                }
                same("the rows found", answer?.count, rows)
            }
        }
    }

    /// Runs the statement in a new transaction, as an application does after a retryable error.
    async fn retry(self, reader: &mut ReadingClient, form: Form) -> Checked<Answer> {
        if self.is_global {
            reader.client.decide(false).await?;
            reader.client.begin_global().await;
        }
        reader.start(form.block).await?;
        reader.finish(self.statement).await
    }

    /// Whether before images can answer the statement in this form, by the manual.
    fn has_images(self, kind: Kind, form: Form) -> bool {
        let follows_another = matches!(form.wrapping, Wrapping::AfterRead | Wrapping::AfterWrite);
        let is_in_implicit_transaction = kind.is_postgres() && follows_another && !form.block;
        // All columns of a deleted row come from its image, and a MariaDB UUID from an image may only be returned.
        let compares_uuid_image =
            kind == Kind::Maria && self.change == REMOVE && matches!(form.key, Key::Uuid);
        !(form.row_security
            || form.wrapping == Wrapping::Executed
            || is_in_implicit_transaction
            || compares_uuid_image)
    }

    /// Runs the statement, decides the writer, and ends the reader's transaction. Returns whether the statement has waited.
    pub(crate) async fn load(
        self,
        fixture: &Fixture,
        writer: &mut Client,
        reader: &mut ReadingClient,
        form: Form,
    ) -> Checked<bool> {
        let commits = !matches!(self.course, Undone);
        let decide = async |writer: &mut Client| writer.decide(commits).await;
        let (answer, has_waited) = fixture.decide_beside(writer, reader.run(self.statement), decide).await?;
        let answer = match answer {
            // By the manual, these may wait for an undo that they cannot outlast.
            Err(error) if is_retryable(&error) && !commits && !self.has_images(fixture.kind, form) => {
                reader.start(form.block).await?;
                reader.run(self.statement).await?
            }
            answer => answer?,
        };
        match self.course {
            SavedLater => reader.commit_locally().await?,
            _ => drop(reader.finish(STORE).await?),
        }

        // Another connection shows what is committed now.
        writer.prepared = reader.client.prepared;
        let committed = writer.run(&reader.names().with_keys(self.statement)).await?;
        let is_current = answer.rows == committed.rows;
        same("it has got the rows that are committed now", is_current, has_waited || !commits)
            .map_err(|why| format!("{why}: {answer:?}, {committed:?}"))?;
        Ok(has_waited)
    }

    /// Runs the statement, which must find a row without a wait.
    async fn pass(self, fixture: &Fixture, writer: &Client, reader: &mut ReadingClient) -> Checked {
        let answer = fixture.without_wait(writer, reader.run(self.statement)).await?;
        same("it finds a row", answer.count > 0, true)
    }

    /// Checks what is left once all transactions have ended.
    pub(crate) async fn check_tables(self, owner: &mut Client, reports: usize) -> Checked {
        let prices = owner.must("SELECT price FROM product ORDER BY sku").await.concat().join(" ");
        let expected = match (self.course, self.change) {
            (Committed | SavedLater, REPRICE) => "77 10 10",
            (Committed, ADD) => "10 10 10 77",
            (Committed, REMOVE) => "10 10",
            _ => "10 10 10",
        };
        same("the prices", prices.as_str(), expected)?;
        same("the reports", owner.must("SELECT nr FROM report").await.len(), reports)
    }
}
