//! Runs one case.
//!
//! Five schemas start with the same rows. In the first, the script runs in a global transaction that rolls back, and
//! the rows must be restored. In the second it runs in one that commits, and in the third without the proxy; responses
//! and rows must be equal. The direct run omits statements that the proxy refused, and reproduces the refusal's effect
//! on the local transaction. In the last two, the script runs outside a global transaction, through the proxy and
//! directly, and the results must be equal.

use crate::property::case::{Case, Finding};
use crate::property::fixture::Fixture;
use crate::property::session::{Reply, Response, Session};
use crate::property::statement::Statement;
use crate::property::stats::Stats;
use atone_tests::servers::Kind;

/// The coverage of a case that passed.
pub(crate) struct Checked {
    /// The outcomes of its statements.
    pub stats: Stats,
    /// Its global transactions.
    pub xids: Vec<String>,
}

/// Runs a case.
pub(crate) async fn check(case: &Case) -> Result<Checked, Finding> {
    let fixture = Fixture::shared();
    let mut schemas = Vec::new();
    for _ in 0..5 {
        schemas.push(fixture.schema(case).await?);
    }
    let mut checked = Checked { stats: Stats::default(), xids: Vec::new() };
    let found = match undone(case, &schemas[0], &mut checked).await {
        Ok(()) => committed(case, &schemas[1], &schemas[2], &mut checked).await,
        Err(finding) => Err(finding),
    };
    let found = match found {
        Ok(()) => outside(case, &schemas[3], &schemas[4]).await,
        Err(finding) => Err(finding),
    };
    fixture.remove(case.kind, &schemas).await?;
    found.map(|()| checked)
}

async fn undone(case: &Case, schema: &str, checked: &mut Checked) -> Result<(), Finding> {
    let fixture = Fixture::shared();
    let before = fixture.dump(case.kind, schema).await?;
    let mut app = Session::open(case.kind, schema, &case.settings, true).await?;
    let xid = app.one(&case.begin()).await?;
    checked.xids.push(xid.clone());
    let mut log = String::new();
    for statement in &case.script {
        let reported = app.run(&case.in_global(statement, &xid)).await?;
        log += &format!("  {}\n    {reported:?}\n", statement.text());
        checked.stats.add(statement, &reported.answer);
    }
    // A script that stopped early may leave a local transaction open. It must end before the global one.
    app.run(&Statement::plain("control", "ROLLBACK")).await?;
    let answer = app.one(&case.form().decide(false, &xid)).await?;
    let status = fixture.finished(&xid).await;
    let status =
        status.map_err(|why| Finding::new("the rollback does not finish", format!("{why}\n{log}")))?;
    if (answer.as_str(), status.as_str()) != ("rolled_back", "rolled_back") {
        return Err(Finding::new(
            "the rollback has the wrong status",
            format!("answered {answer}, is {status}\n{log}"),
        ));
    }
    let after = fixture.dump(case.kind, schema).await?;
    same("the rollback does not restore the rows", "before", &before, "rolled back", &after, &log)
}

async fn committed(case: &Case, schema: &str, twin: &str, checked: &mut Checked) -> Result<(), Finding> {
    let fixture = Fixture::shared();
    let before = fixture.dump(case.kind, schema).await?;
    let twins = fixture.dump(case.kind, twin).await?;
    same("the harness: two schemas begin differently", "one", &before, "the other", &twins, "")?;
    let script = case.deterministic();
    let mut app = Session::open(case.kind, schema, &case.settings, true).await?;
    let xid = app.one(&case.begin()).await?;
    checked.xids.push(xid.clone());
    let mut reported = Vec::new();
    for (place, statement) in script.iter().enumerate() {
        reported.push(app.run(&case.in_global(statement, &xid)).await?.without(schema));
        if matches!(reported[place].answer, Response::Refused(_)) {
            fixture.count_from(case.kind, schema, 1000 * (place + 1)).await?;
        }
        checked.stats.add(statement, &reported[place].answer);
    }
    app.run(&Statement::plain("control", "ROLLBACK")).await?;
    let answer = app.one(&case.form().decide(true, &xid)).await;
    let status =
        fixture.finished(&xid).await.map_err(|why| Finding::new("the commit does not finish", why))?;
    let after = fixture.dump(case.kind, schema).await?;
    if status != "committed" {
        // After a refused local COMMIT, the global transaction can only roll back.
        let refused = reported.iter().any(|reported| matches!(reported.answer, Response::Refused(_)));
        // The same holds after a COMMIT that PostgreSQL has answered with ROLLBACK, because of an earlier error.
        let is_lost_commit = |(statement, reported): (&Statement, &Reply)| {
            statement.text().starts_with("COMMIT")
                && matches!(&reported.answer, Response::Done(_, text) if text.starts_with("C ROLLBACK"))
        };
        if !(refused || script.iter().zip(&reported).any(is_lost_commit)) || answer.is_ok() {
            let text = format!("answered {answer:?}, is {status}, though nothing was refused: {reported:?}");
            return Err(Finding::new("the commit has the wrong status", text));
        }
        checked.stats.not_committed += 1;
        return same("a failed commit leaves changes", "before", &before, "after", &after, "");
    }
    let log = direct(case, twin, &xid, &script, &reported).await?;
    let twins = fixture.dump(case.kind, twin).await?;
    same("the committed rows differ", "without the proxy", &twins, "committed", &after, &log)
}

/// Runs the script without the proxy, and returns what it ran.
async fn direct(
    case: &Case,
    twin: &str,
    xid: &str,
    script: &[Statement],
    reported: &[Reply],
) -> Result<String, Finding> {
    let mut direct = Session::open(case.kind, twin, &case.settings, false).await?;
    let (mut log, mut state, mut local) = (String::new(), 'I', false);
    for (place, (statement, reported)) in script.iter().zip(reported).enumerate() {
        log += &format!("  {}\n    {reported:?}\n", statement.text());
        if matches!(reported.answer, Response::Refused(_)) {
            for instead in instead(case.kind, statement, reported, state, local) {
                log += &format!("    without the proxy instead: {}\n", instead.text());
                state = direct.run(&instead).await?.state;
            }
            local &= !reported.answer.ended() && statement.text() != "COMMIT";
            Fixture::shared().count_from(case.kind, twin, 1000 * (place + 1)).await?;
            continue;
        }
        // With the tag too, because the text's length chooses the result format.
        let right = direct.run(&case.in_global(statement, xid)).await?.without(twin);
        state = right.state;
        local = match statement.text().as_str() {
            "BEGIN" => true,
            "COMMIT" | "ROLLBACK" => false,
            _ => local,
        };
        if right != *reported {
            let text = format!("{log}    without the proxy:\n    {right:?}");
            return Err(Finding::new("another answer", text));
        }
    }
    direct.run(&Statement::plain("control", "ROLLBACK")).await?;
    Ok(log)
}

/// Runs the script outside a global transaction, through the proxy and directly.
async fn outside(case: &Case, schema: &str, twin: &str) -> Result<(), Finding> {
    let fixture = Fixture::shared();
    let mut app = Session::open(case.kind, schema, &case.settings, true).await?;
    let mut direct = Session::open(case.kind, twin, &case.settings, false).await?;
    let mut log = String::new();
    for statement in &case.deterministic() {
        let reported = app.run(statement).await?.without(schema);
        let right = direct.run(statement).await?.without(twin);
        log += &format!("  {}\n    {reported:?}\n", statement.text());
        if reported != right {
            let text = format!("{log}    without the proxy:\n    {right:?}");
            return Err(Finding::new("the response differs outside a global transaction", text));
        }
    }
    for session in [&mut app, &mut direct] {
        session.run(&Statement::plain("control", "ROLLBACK")).await?;
    }
    let (left, right) = (fixture.dump(case.kind, schema).await?, fixture.dump(case.kind, twin).await?);
    same(
        "the rows differ outside a global transaction",
        "without the proxy",
        &right,
        "through it",
        &left,
        &log,
    )
}

/// Statements with the same effect as a refusal.
fn instead(kind: Kind, statement: &Statement, reported: &Reply, state: char, local: bool) -> Vec<Statement> {
    let control = |text: &str| Statement::plain("control", text);
    if let Kind::Pg15 | Kind::Pg18 = kind {
        return match (state, reported.state) {
            ('T', 'E') => vec![control("SELECT 1/0")],
            ('T' | 'E', 'I') => vec![control("ROLLBACK")],
            _ => vec![],
        };
    }
    // A statement that was refused after it ran has advanced its sequences, and a rollback does not undo that.
    let ran = reported.answer.ended() && statement.writes();
    match (reported.answer.ended() || statement.text() == "COMMIT", ran) {
        (true, true) if local => vec![statement.clone(), control("ROLLBACK")],
        (true, true) => vec![control("BEGIN"), statement.clone(), control("ROLLBACK")],
        (true, false) => vec![control("ROLLBACK")],
        _ => vec![],
    }
}

fn same(
    sort: &'static str,
    left: &str,
    one: &str,
    right: &str,
    other: &str,
    log: &str,
) -> Result<(), Finding> {
    if one == other {
        return Ok(());
    }
    let only = |of: &str, not: &str| {
        let lines = of.lines().filter(|line| !not.lines().any(|other| other == *line));
        lines.map(|line| format!("    {line}\n")).collect::<String>()
    };
    Err(Finding::new(
        sort,
        format!("  only {left}:\n{}  only {right}:\n{}{log}", only(one, other), only(other, one)),
    ))
}
