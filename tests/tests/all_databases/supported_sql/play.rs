//! Runs a row in a global transaction that rolls back, then in one that commits, and directly if it is refused.
//!
//! A row does not declare its outcome. Dumps before and after the run determine it.

use super::outcome::{Outcome, ServerError};
use super::rows::{Row, Section};
use atone_tests::form::Form;
use std::time::Duration;

/// A statement that takes longer is considered hung.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The operations that a run needs from a server.
pub(crate) trait Server {
    /// A client's connection.
    type Session;

    /// Creates a new schema with these tables, and drops the previous one.
    async fn create_schema(&mut self, tables: &str) -> Result<(), ServerError>;

    /// Dumps the schema, and the server state that a statement might have changed.
    async fn dump(&mut self) -> String;

    /// Connects to the schema.
    async fn session(&mut self, row: &Row, way: Route) -> Self::Session;

    /// Runs a statement and returns its first value.
    async fn run(
        &mut self,
        session: &mut Self::Session,
        statement: &str,
    ) -> Result<Option<String>, ServerError>;

    /// Runs a statement directly as the service account.
    async fn clean(&mut self, statement: &str);
}

/// How a session reaches the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    Direct,
    Proxy,
}

/// Runs every row of all sections. Returns for each row one outcome per statement, or one for all.
pub(crate) async fn play_all(mut server: impl Server, sections: &[Section]) -> Vec<Vec<Outcome>> {
    let mut outcomes = Vec::new();
    for section in sections {
        for row in &section.rows {
            outcomes.push(play(&mut server, row).await);
            for statement in &row.cleanup {
                server.clean(statement).await;
            }
        }
    }
    outcomes
}

async fn play(server: &mut impl Server, row: &Row) -> Vec<Outcome> {
    match tokio::time::timeout(TIMEOUT * 2, story(server, row)).await {
        Ok(outcomes) => outcomes,
        Err(_) => vec![Outcome::Wrong("it hangs".into())],
    }
}

/// The responses to the statements of one run.
type Answers = Vec<Result<(), ServerError>>;

async fn story(server: &mut impl Server, row: &Row) -> Vec<Outcome> {
    if let Err(reported) = server.create_schema(&row.tables).await {
        return vec![Outcome::Absent(reported.text)];
    }
    let undone = match once(server, row, false, "rolled_back").await {
        Ok(play) => play,
        Err(what) => return vec![Outcome::Wrong(what)],
    };
    if row.limit {
        let passed = undone.answers.iter().all(Result::is_ok) && undone.after != undone.before;
        let now = format!("the known limit no longer applies: {:?}", undone.answers);
        return vec![if passed { Outcome::Uncaptured } else { Outcome::Wrong(now) }];
    }
    if undone.after != undone.before {
        return vec![Outcome::Wrong(format!("a rollback does not restore: {}", undone.difference()))];
    }
    if row.each { by_statement(server, row, &undone).await } else { vec![of_all(server, row, &undone).await] }
}

/// The outcome of a row whose statements belong together.
async fn of_all(server: &mut impl Server, row: &Row, undone: &Play) -> Outcome {
    match undone.answers.iter().find_map(|answer| answer.as_ref().err()) {
        Some(reported) => refused(server, row, reported).await,
        None => passed(server, row, undone).await,
    }
}

/// The outcomes of a row with independent statements. Those that succeeded share one outcome.
async fn by_statement(server: &mut impl Server, row: &Row, undone: &Play) -> Vec<Outcome> {
    let mut together = None;
    let mut outcomes = Vec::new();
    for answer in &undone.answers {
        outcomes.push(match (answer, &together) {
            (Err(reported), _) => refused(server, row, reported).await,
            (Ok(()), Some(known)) => Outcome::clone(known),
            (Ok(()), None) => together.insert(passed(server, row, undone).await).clone(),
        });
    }
    outcomes
}

/// One global transaction around a row's statements.
struct Play {
    before: String,
    /// The dump after all statements and before the decision.
    between: String,
    after: String,
    answers: Answers,
}

impl Play {
    fn difference(&self) -> String {
        let lines = |from: &str, than: &str, mark: &str| {
            let than: Vec<&str> = than.lines().collect();
            let lines = from.lines().filter(|line| !than.contains(line));
            lines.map(|line| format!("\n    {mark} {line}")).collect::<String>()
        };
        lines(&self.before, &self.after, "-") + &lines(&self.after, &self.before, "+")
    }
}

async fn once(server: &mut impl Server, row: &Row, commits: bool, wanted: &str) -> Result<Play, String> {
    let before = server.dump().await;
    let mut session = server.session(row, Route::Proxy).await;
    for statement in &row.outside {
        let reported = server.run(&mut session, statement).await;
        reported.map_err(|reported| format!("{statement}: {reported:?}"))?;
    }
    let reported = |reported: ServerError| format!("the transaction itself: {reported:?}");
    // Independent statements go on after a refusal. A strict transaction could not commit those that pass.
    let create = if row.each {
        "SELECT atone_create('types', 60000, 'strict=false')"
    } else {
        "SELECT atone_create()"
    };
    let xid = server.run(&mut session, create).await.map_err(reported)?.unwrap_or_default();
    let mut answers = Vec::new();
    for statement in &row.inside {
        // The tag comes first, because the data of a COPY follows its statement.
        let answer = server.run(&mut session, &format!("/*atone_xid='{xid}'*/ {statement}")).await.map(drop);
        let failed = answer.is_err();
        answers.push(answer);
        if failed && !row.each {
            // A local transaction that the row opened must not block the decision.
            let _ = server.run(&mut session, "ROLLBACK").await;
            break;
        }
    }
    let between = server.dump().await;
    let end = Form::Tags.decide(commits, &xid);
    let status = server.run(&mut session, &end).await.map_err(reported)?;
    if status.as_deref() != Some(wanted) {
        return Err(format!("{end} answered {status:?} after {answers:?}"));
    }
    let after = server.dump().await;
    Ok(Play { before, between, after, answers })
}

/// The statements succeeded: checks whether they wrote, and whether a commit keeps it.
async fn passed(server: &mut impl Server, row: &Row, undone: &Play) -> Outcome {
    if undone.between == undone.before {
        return relayed(server, row).await;
    }
    // Use a new schema: the rollback restored the rows, but not the auto-generated ids.
    if let Err(reported) = server.create_schema(&row.tables).await {
        return Outcome::Wrong(format!("{reported:?}"));
    }
    match once(server, row, true, "committed").await {
        Err(what) => Outcome::Wrong(what),
        Ok(play) if play.answers.iter().map(Result::is_ok).ne(undone.answers.iter().map(Result::is_ok)) => {
            Outcome::Wrong(format!(
                "before a rollback {:?}, before a commit {:?}",
                undone.answers, play.answers
            ))
        }
        Ok(play) if play.after != play.between => {
            Outcome::Wrong(format!("a commit changes rows: {}", play.difference()))
        }
        Ok(play) if play.after == play.before => Outcome::Wrong("a commit keeps nothing".into()),
        Ok(_) => Outcome::Captured,
    }
}

/// It succeeded and wrote nothing, so it must write nothing directly either.
async fn relayed(server: &mut impl Server, row: &Row) -> Outcome {
    if let Err(reported) = server.create_schema(&row.tables).await {
        return Outcome::Wrong(format!("{reported:?}"));
    }
    let before = server.dump().await;
    match directly(server, row).await {
        Err(reported) => Outcome::Wrong(format!("it passes, but directly {reported:?}")),
        Ok(()) if server.dump().await != before => {
            Outcome::Wrong("it changes nothing, but directly it does".into())
        }
        Ok(()) => Outcome::Relayed,
    }
}

/// It failed. If Atone refused it, the server must accept it directly. Otherwise it must fail in the same way directly.
async fn refused(server: &mut impl Server, row: &Row, reported: &ServerError) -> Outcome {
    if !row.checked {
        return match reported.ours() {
            Some(why) => Outcome::Refused(why.to_owned()),
            None => Outcome::Wrong(format!("{reported:?}")),
        };
    }
    if let Err(reported) = server.create_schema(&row.tables).await {
        return Outcome::Wrong(format!("{reported:?}"));
    }
    match (reported.ours(), directly(server, row).await) {
        (Some(why), Ok(())) => Outcome::Refused(why.to_owned()),
        (Some(_), Err(error)) => Outcome::Absent(error.text),
        (None, Err(error)) if error == *reported => Outcome::Absent(error.text),
        // MySQL's syntax error quotes the statement, which Atone may have rewritten.
        (None, Err(error)) if error.code == "1064" && reported.code == "1064" => Outcome::Absent(error.text),
        (None, direct) => Outcome::Wrong(format!("{reported:?}, but directly {direct:?}")),
    }
}

/// Runs a row without Atone, up to the first error.
async fn directly(server: &mut impl Server, row: &Row) -> Result<(), ServerError> {
    let mut session = server.session(row, Route::Direct).await;
    for statement in row.outside.iter().chain(&row.inside) {
        server.run(&mut session, statement).await?;
    }
    Ok(())
}
