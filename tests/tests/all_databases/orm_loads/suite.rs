//! Runs the cases of all ORMs on one server, and lists those that fail.

use super::case::{Case, Change, Outcome, Rollback};
use super::orm::Orm;
use super::program::Program;
use super::reader::Reader;
use super::recorder::Recorder;
use super::recording::Recording;
use super::replay::Replay;
use super::tables::Tables;
use super::writer::Writer;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::APP;
use atone_tests::servers::{Database, Kind, Proxy, Release};
use atone_tests::{Context, Result, tier};
use futures_util::{StreamExt, stream};
use std::process::Command;

/// The cases mostly wait for replies, so several ORMs run at once.
const CONCURRENT_ORMS: usize = 3;

#[derive(Clone, Copy)]
pub(crate) enum Server {
    MariaDb,
    MySql80,
    Postgres15,
}

impl Server {
    /// Its name for the programs and in the recordings' files.
    fn family(self) -> &'static str {
        match self {
            Self::MariaDb => "mariadb",
            Self::MySql80 => "mysql",
            Self::Postgres15 => "postgres",
        }
    }

    fn start(self) -> Result<Database> {
        match self {
            Self::MariaDb => Database::lease(Kind::Maria),
            Self::MySql80 => Database::start_release(Release::MySql80, &[]),
            Self::Postgres15 => Database::lease(Kind::Pg15),
        }
    }
}

/// Which cases run.
#[derive(Clone, Copy)]
enum Coverage {
    /// Each change with both moments of the rollback.
    Full,
    /// Each change with one moment. Only one script in `others_period` runs beside a change of other rows.
    Sample { others_period: usize },
}

impl Coverage {
    /// The coverage of the recordings in the current tier.
    fn of_recordings(server: Server) -> Self {
        let others_period = match server {
            Server::MariaDb | Server::MySql80 => 2,
            // The undo of each table takes several times as long there.
            Server::Postgres15 => 5,
        };
        tier::pick(Self::Sample { others_period }, Self::Full)
    }

    /// The moments of the rollback with which this change is tried.
    fn moments(self, script_number: usize, change: &Change) -> &'static [Rollback] {
        let Self::Sample { others_period } = self else {
            return &[Rollback::BeforeWrite, Rollback::AfterCommit];
        };
        match change {
            // This costs no wait.
            Change::Loaded(_) => &[Rollback::BeforeWrite],
            // The rows stay undecided, so any needless dependency delays the commit.
            Change::Others(_) if script_number.is_multiple_of(others_period) => &[Rollback::AfterCommit],
            Change::Others(_) => &[],
        }
    }
}

/// Runs the ORMs' recorded statements.
pub(crate) async fn check_recordings(server: Server) {
    let suite = Suite::start(server).unwrap();
    let checks =
        Orm::selected().into_iter().map(async |orm| (orm, Box::pin(suite.check_recording(orm)).await));
    assert_no_failures(stream::iter(checks).buffer_unordered(CONCURRENT_ORMS).collect().await);
}

/// Runs the ORMs themselves.
pub(crate) async fn check_programs(server: Server) {
    // A build blocks the thread, so none may run beside a case.
    let programs: Vec<(Orm, Command)> =
        Orm::selected().into_iter().map(|orm| (orm, orm.build().unwrap())).collect();
    let suite = Suite::start(server).unwrap();
    let checks = programs
        .into_iter()
        .map(async |(orm, command)| (orm, Box::pin(suite.check_program(orm, command)).await));
    assert_no_failures(stream::iter(checks).buffer_unordered(CONCURRENT_ORMS).collect().await);
}

#[derive(Default)]
struct Report {
    cases: usize,
    failures: Vec<String>,
}

fn assert_no_failures(mut reports: Vec<(Orm, Result<Report>)>) {
    reports.sort_by_key(|(orm, _)| orm.name);
    let mut cases = 0;
    let mut failures = Vec::new();
    for (orm, report) in reports {
        match report {
            Ok(report) => {
                cases += report.cases;
                failures.extend(report.failures.iter().map(|failure| format!("{}: {failure}", orm.name)));
            }
            Err(error) => failures.push(format!("{}: its cases could not run\n    {error}", orm.name)),
        }
    }
    assert!(failures.is_empty(), "{} of {cases} cases failed:\n{}", failures.len(), failures.join("\n"));
    assert!(cases > 0, "ATONE_ORM_CASE matches no case");
}

struct Suite {
    server: Server,
    proxy: Proxy,
    database: Database,
}

impl Suite {
    fn start(server: Server) -> Result<Self> {
        let database = server.start()?;
        // So a read waits only if before images cannot answer it.
        let proxy = Proxy::start_with(Profile::Debug, None, &[&database], "read_wait_ms = 0")?;
        Ok(Self { server, proxy, database })
    }

    async fn check_recording(&self, orm: Orm) -> Result<Report> {
        let kind = self.database.kind();
        let file = orm.recording_file(self.server.family());
        let recording = Recording::parse(&std::fs::read_to_string(&file).or_fail(file.display())?)?;
        let mut tables = Tables::create(&self.database, &orm.schema()).await?;
        let rows = tables.rows().await?;
        let mut replay =
            Replay::connect(kind, self.proxy.port(kind), &orm.schema(), &recording, rows).await?;
        let coverage = Coverage::of_recordings(self.server);
        self.play_cases(orm, &recording, coverage, &mut replay, &mut tables).await
    }

    async fn check_program(&self, orm: Orm, mut command: Command) -> Result<Report> {
        let kind = self.database.kind();
        let mut tables = Tables::create(&self.database, &orm.schema()).await?;
        let recorder = Recorder::start(kind, self.proxy.port(kind)).await?;
        command.args([self.server.family(), &recorder.port().to_string(), APP.0, APP.1, &orm.schema()]);
        let mut program = Program::start(command).await?;
        let recording = recorder.record(&mut program, &mut tables).await?;

        let file = orm.recording_file(self.server.family());
        if std::env::var("ATONE_GOLDEN").is_ok_and(|value| value == "write") {
            std::fs::write(&file, recording.to_string()).or_fail(file.display())?;
        }
        let on_file = std::fs::read_to_string(&file).or_fail(file.display())?;
        let mut report = self.play_cases(orm, &recording, Coverage::Full, &mut program, &mut tables).await?;
        if without_digits(&on_file) != without_digits(&recording.to_string()) {
            report.failures.push(format!("{} is out of date: run with ATONE_GOLDEN=write", file.display()));
        }
        Ok(report)
    }

    /// Plays the cases whose names contain `ATONE_ORM_CASE`.
    async fn play_cases(
        &self,
        orm: Orm,
        recording: &Recording,
        coverage: Coverage,
        reader: &mut impl Reader,
        tables: &mut Tables,
    ) -> Result<Report> {
        let rows = tables.rows().await?;
        let mut cases = Vec::new();
        for (script_number, script) in recording.scripts.iter().enumerate() {
            for change in Change::all_for(script, &rows) {
                for &rollback in coverage.moments(script_number, &change) {
                    cases.push(Case { script, change: change.clone(), rollback });
                }
            }
        }
        if let Ok(selection) = std::env::var("ATONE_ORM_CASE") {
            cases.retain(|case| case.to_string().contains(&selection));
        }

        let mut writer = Writer::connect(&self.proxy, self.database.kind(), &orm.schema()).await?;
        let mut report = Report { cases: cases.len(), failures: Vec::new() };
        for case in cases {
            if let Outcome::Failed(why) =
                Box::pin(case.play(reader, &mut writer, tables)).await.or_fail(&case)?
            {
                report
                    .failures
                    .push(format!("{case}\n    {why}\n    {}", case.script.load_sql().join("\n    ")));
            }
        }
        Ok(report)
    }
}

/// Django's cursors have the id of a thread in their names, which differs between runs.
fn without_digits(text: &str) -> String {
    text.replace(|character: char| character.is_ascii_digit(), "")
}
