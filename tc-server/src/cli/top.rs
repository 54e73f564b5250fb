//! `atone top`: the overview, redrawn in place.

use super::http::{CallError, Server};
use super::table::{cell, items, table};
use serde_json::Value;
use std::io::{self, Write};
use std::time::Duration;

/// The rows of each list, so that all fit a small terminal.
const ROWS: usize = 5;
/// The seconds of history that a sparkline shows.
const WIDTH: usize = 50;

/// Redraws until the process is interrupted or its output is closed. Only the first request may fail: later ones ride
/// out a failover.
pub(super) fn watch(server: &Server, interval: Duration) -> Result<(), CallError> {
    let mut text = screen(&server.get("/v1/overview", &[])?);
    let mut start = "\x1b[2J";
    loop {
        // Each frame restores line wrapping, so that an interrupt leaves the terminal as it was.
        let lines = format!("{text}\nCtrl-C quits.\n").replace('\n', "\x1b[K\n");
        let mut out = io::stdout();
        if write!(out, "{start}\x1b[H\x1b[?7l{lines}\x1b[J\x1b[?7h").and_then(|()| out.flush()).is_err() {
            return Ok(());
        }
        start = "";
        std::thread::sleep(interval);
        text = match server.get("/v1/overview", &[]) {
            Ok(answer) => screen(&answer),
            Err(error) => format!("{}\n", cell(&error.to_string().into())),
        };
    }
}

pub(super) fn screen(answer: &Value) -> String {
    let now = &answer["now"];
    let [at, active, locks, waiters, blocked, proxies] =
        ["at", "active", "locks", "waiters", "blocked", "proxies"].map(|field| cell(&now[field]));
    let mut text = format!(
        "{at}  active {active}  locks {locks}  waiting {waiters}  blocked {blocked}  proxies {proxies}\n\n"
    );
    for (label, field) in
        [("commits", "commits_per_s"), ("rollbacks", "rollbacks_per_s"), ("lock waits", "waits_per_s")]
    {
        let history: Vec<f64> =
            items(&answer["history"]).iter().filter_map(|one| one[field].as_f64()).collect();
        let line = sparkline(&history[history.len().saturating_sub(WIDTH)..]);
        text += &format!("{label:<10} {:>9.1}/s  {line}\n", now[field].as_f64().unwrap_or_default());
    }
    let lists: [(&str, &str, &[&str]); 3] = [
        ("blocked rollbacks", "blocked", &["xid", "age_ms", "name", "reason"]),
        ("oldest active transactions", "oldest", &["xid", "age_ms", "name", "accounts", "branches", "locks"]),
        ("hottest rows", "hot_rows", &["resource", "table", "key", "waits", "waited_ms"]),
    ];
    for (title, field, columns) in lists {
        let rows = items(&answer[field]).iter().take(ROWS).cloned().collect();
        text += &format!("\n{title}\n{}", table(&rows, columns, " none"));
    }
    text
}

fn sparkline(values: &[f64]) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let highest = values.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    values.iter().map(|value| BARS[(value / highest * (BARS.len() - 1) as f64).ceil() as usize]).collect()
}
