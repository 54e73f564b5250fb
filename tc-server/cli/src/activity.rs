//! `atone locks` and `atone sessions`: who holds what, and who waits.
//!
//! Each command calls the coordinator's HTTP API, and a function here formats the answer as text. The API calls a database a
//! `resource`. `cell` formats one field, and gives an empty text for `None`.

use super::http::{CallError, Server, segment};
use super::table::{cell, duration, missing_proxies, table};
use super::{Shown, Who};
use atone_tc_server_management::api;
use clap::Subcommand;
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
            return Ok(server.get("/v1/waits", &[])?.show(tree));
        };
        let limit = limit.to_string();
        let query = [
            ("database", database.as_deref()),
            ("table", table.as_deref()),
            ("key", key.as_deref()),
            ("xid", xid.as_deref()),
            ("limit", Some(limit.as_str())),
        ];
        Ok(server.get("/v1/locks", &query)?.show(locks))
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
                Ok(server.get("/v1/sessions", &query)?.show(sessions))
            }
            Self::Kill { database, connection, reason, who } => {
                let body = api::DecideBody { reason: reason.clone().unwrap_or_default(), by: who.name() };
                Ok(server
                    .post(&format!("/v1/sessions/{}/{connection}/kill", segment(database)), &body)?
                    .show(killed))
            }
        }
    }
}

/// Names a waiter or a blocker: its global transaction, or else its connection.
fn name(actor: &api::Actor, resource: &str) -> String {
    match (&actor.xid, &actor.connection) {
        (None, None) => format!("a session of {}", cell(resource)),
        (None, Some(connection)) => format!("connection {connection} of {}", cell(resource)),
        (xid, _) => cell(xid),
    }
}

fn locks(answer: &api::Locks) -> String {
    let waiters = |held: &api::HeldLock| {
        let waiter = |one: &api::Waiter| {
            format!("{} ({})", name(&one.actor, &held.lock.resource), duration(one.waited_ms))
        };
        held.waiters.iter().map(waiter).collect::<Vec<_>>().join(", ")
    };
    table(
        &answer.locks,
        "no locks",
        &[
            ("resource", |held| cell(&held.lock.resource)),
            ("table", |held| cell(&held.lock.table)),
            ("index", |held| cell(&held.lock.index)),
            ("key", |held| cell(&held.lock.key)),
            ("mode", |held| cell(&held.lock.mode)),
            ("xid", |held| cell(&held.xid)),
            ("branch", |held| cell(&held.branch)),
            ("since", |held| cell(&held.since)),
            ("waiting", |held| cell(&held.waiting)),
            ("waiters", waiters),
        ],
    )
}

/// Describes what a session waits for: a global lock by its table and key, or else a row lock of the database.
fn awaited(wait: &api::Wait) -> String {
    match &wait.table {
        None => format!("a row lock in {}", cell(&wait.resource)),
        table => format!("{} {} ({})", cell(&wait.resource), cell(table), cell(&wait.key)),
    }
}

/// The wait-for graph as trees. Their roots wait for nothing, or are part of a cycle.
struct Tree<'a> {
    answer: &'a api::Waits,
    /// The names of blocker and waiter, and the wait.
    edges: Vec<(String, String, &'a api::Wait)>,
    /// The names whose waiters have been printed.
    expanded: BTreeSet<String>,
    text: String,
}

impl Tree<'_> {
    fn label(&self, name: &str) -> String {
        let Some(api::TransactionSummary { transaction: tx, .. }) = self.answer.transactions.get(name) else {
            return name.to_owned();
        };
        let mut facts = vec![
            cell(&tx.name),
            cell(&tx.status),
            cell(&tx.accounts),
            format!("{} old", duration(tx.age_ms)),
        ];
        facts.retain(|fact| !fact.is_empty());
        format!("{name} ({})", facts.join(", "))
    }

    /// Prints those that wait for `blocker`, each followed by its own waiters. A waiter is expanded only once, so a cycle ends.
    fn expand(&mut self, blocker: &str, indent: &str) {
        let edges: Vec<_> = self.edges.iter().filter(|(by, ..)| by == blocker).cloned().collect();
        for (at, (_, waiter, wait)) in edges.iter().enumerate() {
            let (branch, below) =
                if at + 1 == edges.len() { ("└─ ", "   ") } else { ("├─ ", "│  ") };
            let first = self.expanded.insert(waiter.clone());
            let who = self.label(waiter);
            let time = duration(wait.waiter.waited_ms);
            let what = awaited(wait);
            let again = if first { "" } else { " (also listed above)" };
            self.text += &format!("{indent}{branch}{who} has waited {time} for {what}{again}\n");
            if first {
                self.expand(waiter, &format!("{indent}{below}"));
            }
        }
    }
}

fn tree(answer: &api::Waits) -> String {
    let edges = answer.waits.iter().flat_map(|wait| {
        let resource = &wait.resource;
        wait.blocked_by.iter().map(move |by| (name(by, resource), name(&wait.waiter.actor, resource), wait))
    });
    let mut tree = Tree { answer, edges: edges.collect(), expanded: BTreeSet::new(), text: String::new() };
    let waiters: BTreeSet<_> = tree.edges.iter().map(|(_, waiter, _)| waiter.clone()).collect();
    let mut blockers: Vec<_> = tree.edges.iter().map(|(blocker, ..)| blocker.clone()).collect();

    // Begin with the blockers that wait for nothing. What is left after them is in a cycle.
    blockers.sort_by_key(|blocker| waiters.contains(blocker));
    for root in blockers {
        if tree.expanded.insert(root.clone()) {
            tree.text += &format!("{}\n", tree.label(&root));
            tree.expand(&root, "");
        }
    }
    for undo in &answer.undos {
        tree.text += &format!("the undo of {} waits: {}\n", cell(&undo.xid), cell(&undo.reason));
    }
    if tree.text.is_empty() { "no session waits for a lock\n".to_owned() } else { tree.text }
}

fn sessions(answer: &api::Sessions) -> String {
    let state = |session: &api::Session| match &session.wait {
        Some(wait) => format!("waiting {} for {}", duration(wait.waiter.waited_ms), awaited(wait)),
        None => cell(&session.state),
    };
    let text = table(
        &answer.sessions,
        "no sessions",
        &[
            ("resource", |session| cell(&session.resource)),
            ("connection", |session| cell(&session.origin.connection)),
            ("account", |session| cell(&session.origin.account)),
            ("client", |session| cell(&session.origin.client)),
            ("proxy", |session| cell(&session.origin.proxy)),
            ("connected", |session| duration(session.connected_ms)),
            ("xid", |session| cell(&session.xid)),
            ("state", state),
            ("statement", |session| {
                cell(&session.statement.as_ref().or(session.origin.statements.last()).cloned())
            }),
        ],
    );
    text + &missing_proxies(&answer.missing_proxies)
}

fn killed(answer: &api::Killed) -> String {
    let api::Session { resource, origin, xid, .. } = &answer.session;
    let resource = cell(resource);
    let connection = cell(&origin.connection);
    let xid = cell(xid);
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
    use serde_json::{Value, json};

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
        let answer = serde_json::from_value(json!({ "waits": waits, "transactions": known })).unwrap();
        assert_eq!(tree(&answer).lines().collect::<Vec<_>>(), expected);
    }
}
