//! The isolation scenarios through proxies that take the outline of every query for `Unknown`.
//!
//! The reader may then wait, fail with a retryable error or be refused at any step. It never gets a wrong row, and never stores an
//! undone value. The cases run one after another, so that no other case's rollback can be what fails a reader.

use super::case::{Case, prepare_server};
use super::fixture::{Fixture, IMPATIENT_READS, is_refusal, is_retryable, roll_back};
use super::forms::Form;
use super::scenarios::Course::*;
use super::scenarios::{SAVE, STORE, Scenario, cases};
use super::selection;
use crate::undecided_rows::{Checked, Failures, same};
use atone_tests::servers::Database;
use atone_tests::servers::atone::Outline;

/// The reader's lock wait. A timeout is a right result here, so it can be very short.
const LOCK_WAIT_MS: u32 = 200;
/// The other tiers than the full one run one scenario in this many. It is odd, because local and global readers alternate.
const SAMPLE_STEP: usize = 3;

/// How the reader's transaction has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Committed,
    /// With a retryable error or a refusal.
    Stopped,
}

impl Ending {
    fn of(result: Checked) -> Checked<Self> {
        match result {
            Ok(()) => Ok(Self::Committed),
            Err(error) if is_retryable(&error) || is_refusal(&error) => Ok(Self::Stopped),
            Err(error) => Err(error),
        }
    }
}

pub(crate) async fn a_blind_outline_gives_no_wrong_row(database: Database) {
    let (mut fixture, mut direct) = Fixture::on(database, &[], IMPATIENT_READS).await;
    for proxy in &mut fixture.proxies {
        proxy.set_outline(Outline::Blind).unwrap();
    }
    prepare_server(&fixture, &mut direct).await;
    let mut failures = Failures::default();
    for proxy in 0..fixture.proxies.len() {
        failures.record(format!("proxy {proxy} is blind"), check_blindness(&fixture, proxy).await);
    }

    let step = if selection::is_exhaustive() { 1 } else { SAMPLE_STEP };
    for (number, (scenario, form)) in cases(fixture.kind).into_iter().step_by(step).enumerate() {
        let mut case = Box::pin(Case::create(&fixture, number, form)).await;
        failures.record(scenario.describe(form), check(&fixture, &mut case, scenario, form).await);
    }
    failures.assert_none();
}

/// Checks that the simplest load counts as unknown. Some forms of the scenarios might do so in any proxy.
async fn check_blindness(fixture: &Fixture, proxy: usize) -> Checked {
    let count = || fixture.proxies[proxy].unknown_statements(fixture.kind).unwrap();
    let mut writer = fixture.writer("INSERT INTO report VALUES (1, 77)").await;
    let before = count();
    let mut reader = fixture.client(proxy).await;
    let read =
        fixture.beside(&mut writer, reader.run("SELECT total FROM report WHERE nr = 1"), roll_back).await?;
    Ending::of(read.map(drop))?;
    same("the count of unknown statements has risen", count() > before, true)
}

async fn check(fixture: &Fixture, case: &mut Case, scenario: Scenario, form: Form) -> Checked {
    let played = Box::pin(play(fixture, case, scenario, form)).await;
    if let Committed | SavedLater = scenario.course {
        // The reader may have stopped before the writer's turn.
        case.writer.decide(true).await?;
    }
    case.roll_back().await?;

    let has_committed = Ending::of(played)? == Ending::Committed;
    let reports = match scenario.course {
        Committed | Undone | Passes | PassesAfterUndo => usize::from(has_committed),
        SavedLater | FindsHidden { .. } => 0,
    };
    scenario.check_tables(&mut case.owner, reports).await
}

/// Takes the steps of the scenario's course, up to the reader's first error. No step has to wait.
async fn play(fixture: &Fixture, case: &mut Case, scenario: Scenario, form: Form) -> Checked {
    case.reader.client.set_lock_wait(LOCK_WAIT_MS).await;
    Ending::of(scenario.warm_up(&mut case.reader, form).await)?;
    // Only the reader's errors are excused, so this one must not start with its code.
    scenario.start(case, form).await.map_err(|why| format!("the start failed: {why}"))?;
    let Case { writer, reader, .. } = case;
    match scenario.course {
        Committed | Undone => scenario.load(fixture, writer, reader, form).await.map(drop),
        SavedLater => {
            let has_waited = scenario.load(fixture, writer, reader, form).await?;
            reader.start(form.block).await?;
            reader.finish(SAVE).await?;
            same("the load before its save has seen the commit", has_waited, true)
        }
        Passes => {
            same("it finds a row", reader.run(scenario.statement).await?.count > 0, true)?;
            fixture.beside(writer, reader.finish(STORE), roll_back).await?.map(drop)
        }
        PassesAfterUndo => {
            same("it finds a row", reader.run(scenario.statement).await?.count > 0, true)?;
            roll_back(writer).await?;
            reader.finish(STORE).await.map(drop)
        }
        FindsHidden { rows } => {
            let answer = fixture.beside(writer, reader.finish(scenario.statement), roll_back).await?;
            same("the rows found", answer?.count, rows)
        }
    }
}
