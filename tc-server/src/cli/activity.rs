//! `atone locks` and `atone sessions`: who holds what, and who waits.

use super::http::{CallError, Server, segment};
use super::table::{cell, duration, items, table};
use super::{Shown, Who};
use clap::Subcommand;
use serde_json::{Value, json};
use std::collections::BTreeSet;

#[derive(Debug, Subcommand)]
pub(super) enum Locks {
    /// List held global locks with their holders and waiters.
    List {
        /// Only in this database (the name in the proxy's configuration).
        #[arg(long)]
        database: Option<String>,
        /// Only in this table, `schema.table` or `table`.
        #[arg(long)]
        table: Option<String>,
        /// Only this key, as it is shown.
        #[arg(long)]
        key: Option<String>,
        /// Only locks of this transaction.
        #[arg(long)]
        xid: Option<String>,
        /// Maximum number of locks.
        #[arg(long, default_value_t = 1000)]
        limit: u32,
    },
    /// Show who blocks whom. Each waiter is listed under what it waits for.
    Tree,
}

impl Locks {
    pub(super) fn run(&self, server: &Server) -> Result<Shown, CallError> {
        let Self::List { database, table, key, xid, limit } = self else {
            return Ok((server.get("/v1/waits", &[])?, tree));
        };
        let limit = limit.to_string();
        let query = [
            ("database", database.as_deref()),
            ("table", table.as_deref()),
            ("key", key.as_deref()),
            ("xid", xid.as_deref()),
            ("limit", Some(limit.as_str())),
        ];
        Ok((server.get("/v1/locks", &query)?, locks))
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum Sessions {
    /// List the client sessions of all proxies, starting with those in a global transaction.
    List {
        /// Only on this database (the name in the proxy's configuration).
        #[arg(long)]
        database: Option<String>,
        /// Only of this database account.
        #[arg(long)]
        account: Option<String>,
        /// Only in this transaction.
        #[arg(long)]
        xid: Option<String>,
        /// Maximum number of sessions.
        #[arg(long, default_value_t = 1000)]
        limit: u32,
    },
    /// Disconnect a session. The database rolls back its open local transaction.
    ///
    /// Its global transaction keeps its global locks. To release those, use `atone tx rollback`.
    Kill {
        /// The database, as `atone sessions list` prints it.
        database: String,
        /// The connection id.
        connection: u64,
        /// The reason, recorded in the audit log.
        #[arg(long)]
        reason: Option<String>,
        #[command(flatten)]
        who: Who,
    },
}

impl Sessions {
    pub(super) fn run(&self, server: &Server) -> Result<Shown, CallError> {
        match self {
            Self::List { database, account, xid, limit } => {
                let limit = limit.to_string();
                let query = [
                    ("database", database.as_deref()),
                    ("account", account.as_deref()),
                    ("xid", xid.as_deref()),
                    ("limit", Some(limit.as_str())),
                ];
                Ok((server.get("/v1/sessions", &query)?, sessions))
            }
            Self::Kill { database, connection, reason, who } => {
                let body = json!({ "reason": reason.as_deref().unwrap_or_default(), "by": who.name() });
                Ok((
                    server.post(&format!("/v1/sessions/{}/{connection}/kill", segment(database)), &body)?,
                    killed,
                ))
            }
        }
    }
}

/// Names a waiter or a blocker: its global transaction, or else its connection.
fn name(actor: &Value, resource: &Value) -> String {
    match (&actor["xid"], &actor["connection"]) {
        (Value::Null, Value::Null) => format!("a session of {}", cell(resource)),
        (Value::Null, connection) => format!("connection {connection} of {}", cell(resource)),
        (xid, _) => cell(xid),
    }
}

fn locks(answer: &Value) -> String {
    let mut rows = answer["locks"].clone();
    for lock in rows.as_array_mut().into_iter().flatten() {
        let waiter =
            |one: &Value| format!("{} ({})", name(one, &lock["resource"]), duration(&one["waited_ms"]));
        lock["waiters"] = items(&lock["waiters"]).iter().map(waiter).collect();
    }
    let columns =
        ["resource", "table", "index", "key", "mode", "xid", "branch", "since", "waiting", "waiters"];
    table(&rows, &columns, "no locks")
}

fn awaited(wait: &Value) -> String {
    match &wait["table"] {
        Value::Null => format!("a row lock in {}", cell(&wait["resource"])),
        table => format!("{} {} ({})", cell(&wait["resource"]), cell(table), cell(&wait["key"])),
    }
}

/// The wait-for graph as trees. Their roots wait for nothing, or are part of a cycle.
struct Tree<'a> {
    answer: &'a Value,
    /// The names of blocker and waiter, and the wait.
    edges: Vec<(String, String, &'a Value)>,
    expanded: BTreeSet<String>,
    text: String,
}

impl Tree<'_> {
    fn label(&self, name: &str) -> String {
        let tx = &self.answer["transactions"][name];
        let facts = [cell(&tx["name"]), cell(&tx["status"]), cell(&tx["accounts"])].into_iter();
        let age = (!tx.is_null()).then(|| format!("{} old", duration(&tx["age_ms"])));
        let facts: Vec<_> = facts.chain(age).filter(|fact| !fact.is_empty()).collect();
        if facts.is_empty() { name.to_owned() } else { format!("{name} ({})", facts.join(", ")) }
    }

    fn expand(&mut self, blocker: &str, indent: &str) {
        let edges: Vec<_> = self.edges.iter().filter(|(by, ..)| by == blocker).cloned().collect();
        for (at, (_, waiter, wait)) in edges.iter().enumerate() {
            let (branch, below) =
                if at + 1 == edges.len() { ("└─ ", "   ") } else { ("├─ ", "│  ") };
            let first = self.expanded.insert(waiter.clone());
            let (who, time, what) = (self.label(waiter), duration(&wait["waited_ms"]), awaited(wait));
            let again = if first { "" } else { " (also listed above)" };
            self.text += &format!("{indent}{branch}{who} has waited {time} for {what}{again}\n");
            if first {
                self.expand(waiter, &format!("{indent}{below}"));
            }
        }
    }
}

fn tree(answer: &Value) -> String {
    let edges = items(&answer["waits"]).iter().flat_map(|wait| {
        let resource = &wait["resource"];
        items(&wait["blocked_by"]).iter().map(move |by| (name(by, resource), name(wait, resource), wait))
    });
    let mut tree = Tree { answer, edges: edges.collect(), expanded: BTreeSet::new(), text: String::new() };
    let waiters: BTreeSet<_> = tree.edges.iter().map(|(_, waiter, _)| waiter.clone()).collect();
    let mut blockers: Vec<_> = tree.edges.iter().map(|(blocker, ..)| blocker.clone()).collect();
    blockers.sort_by_key(|blocker| waiters.contains(blocker));
    for root in blockers {
        if tree.expanded.insert(root.clone()) {
            tree.text += &format!("{}\n", tree.label(&root));
            tree.expand(&root, "");
        }
    }
    if tree.text.is_empty() { "no session waits for a lock\n".to_owned() } else { tree.text }
}

fn sessions(answer: &Value) -> String {
    let mut rows = answer["sessions"].clone();
    for session in rows.as_array_mut().into_iter().flatten() {
        session["statement"] = items(&session["statements"]).last().cloned().unwrap_or_default();
        if let wait @ Value::Object(_) = &session["wait"] {
            session["state"] =
                format!("waiting {} for {}", duration(&wait["waited_ms"]), awaited(wait)).into();
        }
    }
    let columns =
        ["resource", "connection", "account", "client", "proxy", "connected_ms", "xid", "state", "statement"];
    let missing = items(&answer["missing_proxies"]).iter();
    let missing = missing
        .map(|proxy| format!("incomplete: proxy {} did not reply, or runs an older release\n", cell(proxy)));
    table(&rows, &columns, "no sessions") + &missing.collect::<String>()
}

fn killed(answer: &Value) -> String {
    let [resource, connection, xid] =
        ["resource", "connection", "xid"].map(|field| cell(&answer["session"][field]));
    let mut text = format!("session {connection} on {resource} killed\n");
    if !xid.is_empty() {
        text +=
            &format!("its global transaction keeps its locks; to release them: atone tx rollback {xid}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tree_shows_chains_and_survives_a_cycle() {
        let wait = |xid: &str, by: Value| json!({ "xid": xid, "resource": "db", "table": "s.t", "key": "1", "waited_ms": 1500, "blocked_by": [by] });
        let waits = [
            wait("C", json!({ "xid": "B" })),
            wait("B", json!({ "xid": "A" })),
            wait("D", json!({ "xid": "A" })),
            wait("X", json!({ "xid": "Y" })),
            wait("Y", json!({ "xid": "X" })),
            json!({ "xid": "E", "resource": "db", "waited_ms": 20, "blocked_by": [{ "connection": 7 }] }),
        ];
        let known =
            json!({ "A": { "name": "order", "status": "active", "accounts": ["app"], "age_ms": 61_000 } });
        let expected = [
            "A (order, active, app, 1m01s old)",
            "├─ B has waited 1.5s for db s.t (1)",
            "│  └─ C has waited 1.5s for db s.t (1)",
            "└─ D has waited 1.5s for db s.t (1)",
            "connection 7 of db",
            "└─ E has waited 20ms for a row lock in db",
            "Y",
            "└─ X has waited 1.5s for db s.t (1)",
            "   └─ Y has waited 1.5s for db s.t (1) (also listed above)",
        ];
        assert_eq!(
            tree(&json!({ "waits": waits, "transactions": known })).lines().collect::<Vec<_>>(),
            expected
        );
    }
}
