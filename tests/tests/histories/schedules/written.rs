//! Schedules in which Atone can give a lock error or a wait that one database does not have. `docs/contributing/rare-cases.md` lists their causes.
//!
//! Each file in `written` has one schedule, as `ATONE_SCHEDULE_SEED` prints it, and its outcome after `expect:`. Lines with
//! `hold:` order its race, as `holds` describes.
//! The answers and rows must still be those of one database.

use super::executor::Route;
use super::fixture::Fixture;
use super::holds::Hold;
use super::oracle::{self, Failure};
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
    let mut lines = vec![format!("server: {}", server(schedule.kind)), format!("seed: {}", schedule.seed)];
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
            reads: variant(&words, &[Reads::Locked, Reads::Plain]),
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
        tables: values(file, "table").try_into().expect("two tables"),
        setup: values(file, "setup").into_iter().map(str::to_owned).collect(),
        levels: values(file, "session"),
        steps: values(file, "step").into_iter().map(read_step).collect(),
    }
}

/// Runs the schedule once, and describes its lock errors or its wait.
async fn outcome(fixture: &mut Fixture, schedule: &Schedule) -> String {
    let trace = fixture.run(Route::Proxy, schedule, schedule.steps.clone()).await;
    let judged = oracle::judge(fixture, schedule, &trace).await;
    println!("=== {:?}, seed {}\n{trace}", schedule.kind, schedule.seed);
    let errors = trace.refusals().filter_map(|event| match &event.answer {
        Answer::Error { code, .. } => Some(format!("step {} fails with {code}", event.step.id)),
        Answer::Done { .. } => None,
    });
    let errors = Vec::from_iter(errors).join(", ");
    let Err(finding) = judged else {
        // Waiters that wake together can get a lock error in the direct replay too, by chance. Atone's error is still the documented one.
        return if errors.is_empty() { "no needless error".to_owned() } else { errors };
    };
    match finding.failure {
        Failure::Different | Failure::Decision => {
            panic!("{}\n{trace}{}", schedule.preamble(), finding.detail)
        }
        Failure::Wait => "a claim waits".to_owned(),
        Failure::LockError => errors,
    }
}

async fn each_has_its_documented_outcome(kind: Kind) {
    let _programs = crate::programs(Profile::Debug).await;
    let mut fixture = Fixture::start(kind, Profile::Debug, 3).await.expect("the servers start");
    let mut wrong = Vec::new();
    for file in FILES.iter().filter(|file| values(file, "server") == [server(kind)]) {
        let schedule = read(kind, file);
        assert!(file.ends_with(&text_of(&schedule)), "this file does not read back:\n{file}");
        let [expected] = values(file, "expect")[..] else { panic!("a file has one outcome:\n{file}") };
        let holds = values(file, "hold").into_iter().map(Hold::read).collect();
        fixture.set_holds(holds).expect("the proxies restart");
        let outcome = outcome(&mut fixture, &schedule).await;
        if outcome != expected {
            wrong.push(format!("{kind:?}, seed {}: got {outcome:?}, and not {expected:?}", schedule.seed));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn mariadb() {
    each_has_its_documented_outcome(Kind::Maria).await;
}

#[tokio::test]
async fn mysql_9() {
    each_has_its_documented_outcome(Kind::MySql).await;
}

#[tokio::test]
async fn postgresql_15() {
    each_has_its_documented_outcome(Kind::Pg15).await;
}

#[tokio::test]
async fn postgresql_18() {
    each_has_its_documented_outcome(Kind::Pg18).await;
}
