//! Plays a row: in a global transaction that is rolled back, then in one that commits; and where it is refused, directly.
//!
//! What the row itself says about its outcome is nothing: what can be dumped before and after decides.

use super::outcome::{Outcome, ServerError};
use super::rows::{Row, Section};
use std::time::Duration;

/// A statement that takes longer hangs.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A server as the play needs it.
pub trait Server {
    /// A client's connection.
    type Session;

    /// Makes a new room with these tables, and forgets the one before.
    async fn create_schema(&mut self, tables: &str) -> Result<(), ServerError>;

    /// All that is in the schema, and what of the server's own a statement might have changed.
    async fn dump(&mut self) -> String;

    /// Connects to the schema.
    async fn session(&mut self, row: &Row, way: Way) -> Self::Session;

    /// Runs a statement, and gives the first value that it answers.
    async fn run(
        &mut self,
        session: &mut Self::Session,
        statement: &str,
    ) -> Result<Option<String>, ServerError>;

    /// Runs a statement directly, by the account that may do everything.
    async fn clean(&mut self, statement: &str);
}

/// How a session reaches the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Way {
    Direct,
    Proxy,
}

/// Plays every row of all sections; for each row the outcomes of its statements, or the one of all of them.
pub async fn play_all(mut server: impl Server, sections: &[Section]) -> Vec<Vec<Outcome>> {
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

/// What became of the statements of one play.
type Answers = Vec<Result<(), ServerError>>;

async fn story(server: &mut impl Server, row: &Row) -> Vec<Outcome> {
    if let Err(reported) = server.create_schema(&row.tables).await {
        return vec![Outcome::Absent(reported.text)];
    }
    let undone = match once(server, row, "SELECT atone_rollback()", "rolled_back").await {
        Ok(play) => play,
        Err(what) => return vec![Outcome::Wrong(what)],
    };
    if row.limit {
        let passed = undone.answers.iter().all(Result::is_ok) && undone.after != undone.before;
        let now = format!("it is no limit any more: {:?}", undone.answers);
        return vec![if passed { Outcome::Unseen } else { Outcome::Wrong(now) }];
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

/// The outcomes of a row that tells its statements apart. What passed, passed together.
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
    /// When all statements were done, and nothing was decided.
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

async fn once(server: &mut impl Server, row: &Row, end: &str, wanted: &str) -> Result<Play, String> {
    let before = server.dump().await;
    let mut session = server.session(row, Way::Proxy).await;
    for statement in &row.outside {
        let reported = server.run(&mut session, statement).await;
        reported.map_err(|reported| format!("{statement}: {reported:?}"))?;
    }
    let reported = |reported: ServerError| format!("the transaction itself: {reported:?}");
    server.run(&mut session, "SELECT atone_begin()").await.map_err(reported)?;
    let mut answers = Vec::new();
    for statement in &row.inside {
        let answer = server.run(&mut session, statement).await.map(drop);
        let failed = answer.is_err();
        answers.push(answer);
        if failed && !row.each {
            // What the row opened is not to stand in the way of the decision.
            let _ = server.run(&mut session, "ROLLBACK").await;
            break;
        }
    }
    let between = server.dump().await;
    let status = server.run(&mut session, end).await.map_err(reported)?;
    if status.as_deref() != Some(wanted) {
        return Err(format!("{end} answered {status:?} after {answers:?}"));
    }
    let after = server.dump().await;
    Ok(Play { before, between, after, answers })
}

/// What passed: was anything written, and does a commit keep it?
async fn passed(server: &mut impl Server, row: &Row, undone: &Play) -> Outcome {
    if undone.between == undone.before {
        return relayed(server, row).await;
    }
    // A schema of its own: that the one before is the same again was proved, but not its generated numbers.
    if let Err(reported) = server.create_schema(&row.tables).await {
        return Outcome::Wrong(format!("{reported:?}"));
    }
    match once(server, row, "SELECT atone_commit()", "committed").await {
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

/// It passed and wrote nothing: neither may it write anything directly.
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

/// It failed: by Atone's word, of a statement that the server takes; or by the server's, which says the same directly.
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
        (None, direct) => Outcome::Wrong(format!("{reported:?}, but directly {direct:?}")),
    }
}

/// All of a row without Atone, up to the first error.
async fn directly(server: &mut impl Server, row: &Row) -> Result<(), ServerError> {
    let mut session = server.session(row, Way::Direct).await;
    for statement in row.outside.iter().chain(&row.inside) {
        server.run(&mut session, statement).await?;
    }
    Ok(())
}
