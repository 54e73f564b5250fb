//! `atone top`: the overview, redrawn in place.

use super::http::{CallError, Server};
use super::table::{cell, delivery_problems, duration, problems, table};
use atone_tc_server_management::api;
use std::io::{self, Write};
use std::time::Duration;

/// The rows of each list, so that all fit a small terminal.
const ROWS: usize = 5;
/// The seconds of history that a sparkline shows.
const WIDTH: usize = 50;

/// Redraws until the process is interrupted or its output is closed. Only the first request may fail: later ones ride
/// out a failover.
pub(super) fn watch(server: &Server, interval: Duration) -> Result<(), CallError> {
    let mut text = screen(&server.get("/v1/overview", &[])?.body);
    let mut start = "\x1b[2J";
    loop {
        // The escape sequences move the cursor home, turn line wrapping off, and erase what is left of the last frame. Each frame
        // restores line wrapping, so that an interrupt leaves the terminal as it was.
        let lines = format!("{text}\nCtrl-C quits.\n").replace('\n', "\x1b[K\n");
        let mut out = io::stdout();
        if write!(out, "{start}\x1b[H\x1b[?7l{lines}\x1b[J\x1b[?7h").and_then(|()| out.flush()).is_err() {
            return Ok(());
        }
        start = "";
        std::thread::sleep(interval);
        text = match server.get("/v1/overview", &[]) {
            Ok(answer) => screen(&answer.body),
            Err(error) => format!("{}\n", cell(&error.to_string())),
        };
    }
}

pub(super) fn screen(answer: &api::Overview) -> String {
    let api::Current { interval: now, blocked, proxies } = &answer.now;
    let api::Interval { at, active, locks, waiters, .. } = now;
    let at = cell(at);
    let mut text = format!(
        "{at}  active {active}  locks {locks}  waiting {waiters}  blocked {blocked}  proxies {proxies}\n\n"
    );
    let mut chart = |label: &str, rate: fn(&api::Interval) -> f64| {
        let history: Vec<f64> = answer.history.iter().map(rate).collect();
        let line = sparkline(&history[history.len().saturating_sub(WIDTH)..]);
        text += &format!("{label:<10} {:>9.1}/s  {line}\n", rate(now));
    };
    chart("commits", |interval| interval.commits_per_s);
    chart("rollbacks", |interval| interval.rollbacks_per_s);
    chart("lock waits", |interval| interval.waits_per_s);
    text += &problems(first(&answer.problems));
    text += &delivery_problems(first(&answer.delivery_problems));
    text += "\nblocked rollbacks\n";
    text += &table(
        first(&answer.blocked),
        " none",
        &[
            ("xid", |tx| cell(&tx.transaction.xid)),
            ("age", |tx| duration(tx.transaction.age_ms)),
            ("name", |tx| cell(&tx.transaction.name)),
            ("reason", |tx| cell(&tx.transaction.reason)),
        ],
    );
    text += "\noldest active transactions\n";
    text += &table(
        first(&answer.oldest),
        " none",
        &[
            ("xid", |tx| cell(&tx.transaction.xid)),
            ("age", |tx| duration(tx.transaction.age_ms)),
            ("name", |tx| cell(&tx.transaction.name)),
            ("accounts", |tx| cell(&tx.transaction.accounts)),
            ("branches", |tx| cell(&tx.branches)),
            ("locks", |tx| cell(&tx.locks)),
        ],
    );
    text += "\nhottest rows\n";
    text += &table(
        first(&answer.hot_rows),
        " none",
        &[
            ("resource", |row| cell(&row.resource)),
            ("table", |row| cell(&row.table)),
            ("key", |row| cell(&row.key)),
            ("waits", |row| cell(&row.waits)),
            ("waited", |row| duration(row.waited_ms)),
        ],
    );
    text
}

fn first<T>(rows: &[T]) -> &[T] {
    &rows[..rows.len().min(ROWS)]
}

fn sparkline(values: &[f64]) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let highest = values.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    values.iter().map(|value| BARS[(value / highest * (BARS.len() - 1) as f64).ceil() as usize]).collect()
}
