//! Schedules in which Atone can give a lock error or a wait that one database does not have. `docs/rare-cases.md` lists their causes.
//!
//! Each file in `written` has one schedule, as `ATONE_SCHEDULE_SEED` prints it, and its outcome after `expect:`. A race has
//! one such line for each of its outcomes. The answers and rows must still be those of one database.

use super::fixture::Fixture;
use super::oracle::{self, Failure, ReplayVerdict};
use super::schedule::{Action, Election, Fault, Reads, Schedule, Scope, Statement, Step, Transaction};
use super::trace::Answer;
use atone_tests::servers::Kind;
use atone_tests::servers::binaries::Profile;
use std::fmt::Debug;
use std::sync::LazyLock;

/// The text of each file.
static FILES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/histories/schedules/written");
    std::fs::read_dir(folder)
        .unwrap()
        .map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap())
        .collect()
});

/// Whether a file has this very schedule, so that its own test asserts the outcome.
pub(crate) fn has(schedule: &Schedule) -> bool {
    let text = text_of(schedule);
    FILES.iter().any(|file| file.ends_with(&text))
}

/// Both releases of PostgreSQL get the same schedules.
fn server(kind: Kind) -> String {
    if kind.is_postgres() { "PostgreSQL".to_owned() } else { format!("{kind:?}") }
}

/// A schedule in the form of the files. A step has its id, transaction and session, their options, and after a bar its action.
pub(crate) fn text_of(schedule: &Schedule) -> String {
    let mut lines = vec![
        format!("server: {}", server(schedule.kind)),
        format!("seed: {}", schedule.seed),
        format!("read_committed: {}", schedule.read_committed),
    ];
    lines.extend(schedule.fault.map(|fault| format!("election: {} {:?}", fault.step, fault.election)));
    lines.extend(schedule.tables.map(|table| format!("table: {table}")));
    lines.extend(schedule.setup.iter().map(|sql| format!("setup: {sql}")));
    lines.extend(schedule.levels.iter().map(|level| format!("session: {level}")));
    for Step { id, transaction, action } in &schedule.steps {
        let Transaction { number, session, autocommit, scope, held } = *transaction;
        let option = |is_set, word| if is_set { word } else { "" };
        let action = match action {
            Action::Begin => "| BEGIN".to_owned(),
            Action::Commit => "| COMMIT".to_owned(),
            Action::Rollback => "| ROLLBACK".to_owned(),
            Action::Decide => "| decide".to_owned(),
            Action::Run(run) => {
                format!("{:?}{} | {}", run.reads, option(run.prepared, " prepared"), run.template)
            }
        };
        lines.push(format!(
            "step: {id} t{number} s{session} {scope:?}{}{} {action}",
            option(autocommit, " autocommit"),
            option(held, " held")
        ));
    }
    lines.join("\n") + "\n"
}

fn values(file: &'static str, key: &str) -> Vec<&'static str> {
    file.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix(": ")).collect()
}

/// The variant whose name is among these words.
fn variant<T: Copy + Debug>(words: &[&str], all: &[T]) -> T {
    *all.iter().find(|one| words.contains(&format!("{one:?}").as_str())).expect("the line names a variant")
}

fn read_step(line: &str) -> Step {
    let (head, sql) = line.split_once(" | ").expect("a step has an action");
    let words = Vec::from_iter(head.split(' '));
    let number = |at: usize| words[at].trim_start_matches(['t', 's']).parse().expect("a number");
    let action = match sql {
        "BEGIN" => Action::Begin,
        "COMMIT" => Action::Commit,
        "ROLLBACK" => Action::Rollback,
        "decide" => Action::Decide,
        _ => Action::Run(Statement {
            template: sql.to_owned(),
            prepared: words.contains(&"prepared"),
            reads: variant(&words, &[Reads::Locked, Reads::Source, Reads::Plain]),
        }),
    };
    let transaction = Transaction {
        number: number(1),
        session: number(2),
        autocommit: words.contains(&"autocommit"),
        scope: variant(&words, &[Scope::Local, Scope::GlobalCommit, Scope::GlobalRollback]),
        held: words.contains(&"held"),
    };
    Step { id: number(0), transaction, action }
}

pub(crate) fn read(kind: Kind, file: &'static str) -> Schedule {
    let fault = |(step, election): (&str, &str)| Fault {
        step: step.parse().expect("the id of a step"),
        election: variant(&[election], &[Election::AfterCrash, Election::ByTransfer]),
    };
    Schedule {
        kind,
        seed: values(file, "seed")[0].parse().expect("a number"),
        fault: values(file, "election").pop().and_then(|line| line.split_once(' ')).map(fault),
        strict: true,
        read_committed: values(file, "read_committed") == ["true"],
        tables: values(file, "table").try_into().expect("two tables"),
        setup: values(file, "setup").into_iter().map(str::to_owned).collect(),
        levels: values(file, "session"),
        steps: values(file, "step").into_iter().map(read_step).collect(),
    }
}

async fn outcome(fixture: &mut Fixture, schedule: &Schedule, expected: &[&str]) -> String {
    let (trace, verdict) = oracle::check(fixture, schedule).await;
    println!("=== {:?}, seed {}: {}\n{trace}", schedule.kind, schedule.seed, verdict.name());
    let errors = trace.refusals().filter_map(|event| match &event.answer {
        Answer::Error { code, .. } => Some(format!("step {} fails with {code}", event.step.id)),
        Answer::Done { .. } => None,
    });
    let errors = Vec::from_iter(errors).join(", ");
    match verdict {
        ReplayVerdict::Failed(Failure::Different | Failure::Decision, report) => panic!("{report}"),
        ReplayVerdict::Failed(Failure::Wait, _) => "a claim waits".to_owned(),
        ReplayVerdict::Failed(Failure::LockError, _) => errors,
        // Waiters that wake together can get a lock error in the direct replay too, by chance. Atone's error is still the documented one.
        ReplayVerdict::Conflict | ReplayVerdict::Raced if expected.contains(&errors.as_str()) => errors,
        _ => "no needless error".to_owned(),
    }
}

#[tokio::test]
async fn each_has_its_documented_outcome() {
    let _programs = crate::programs(Profile::Debug).await;
    let mut wrong = Vec::new();
    for kind in [Kind::Maria, Kind::MySql, Kind::Pg15, Kind::Pg18] {
        let mut fixture = Fixture::start(kind, Profile::Debug, 3).await.expect("the servers start");
        for file in FILES.iter().filter(|file| values(file, "server") == [server(kind)]) {
            let schedule = read(kind, file);
            assert!(has(&schedule), "this file does not read back:\n{file}");
            let expected = values(file, "expect");
            let outcome = outcome(&mut fixture, &schedule, &expected).await;
            if !expected.contains(&outcome.as_str()) {
                wrong.push(format!("{kind:?}, seed {}: {outcome}", schedule.seed));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
