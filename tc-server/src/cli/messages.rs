//! `atone messages`: what waits in the databases' outboxes.

use super::http::{CallError, Server};
use super::table::{cell, duration, items, table};
use super::{Shown, Who};
use clap::Subcommand;
use serde_json::{Value, json};

#[derive(Debug, Subcommand)]
pub(super) enum Messages {
    /// List undelivered messages, oldest first.
    List {
        /// Only for this target.
        #[arg(long)]
        target: Option<String>,
        /// Maximum number of messages.
        #[arg(long, default_value_t = 100)]
        limit: u32,
    },
    /// Deliver messages that were given up again, with a new count of attempts.
    Retry {
        /// The message, as `atone messages list` prints it.
        #[arg(required_unless_present = "target")]
        id: Option<String>,
        /// The oldest 1000 of this target in each database.
        #[arg(long)]
        target: Option<String>,
        /// The reason, recorded in the audit log.
        #[arg(long)]
        reason: Option<String>,
        #[command(flatten)]
        who: Who,
    },
}

impl Messages {
    pub(super) fn run(&self, server: &Server) -> Result<Shown, CallError> {
        match self {
            Self::List { target, limit } => {
                let limit = limit.to_string();
                Ok((
                    server.get("/v1/messages", &[("target", target.as_deref()), ("limit", Some(&limit))])?,
                    list,
                ))
            }
            Self::Retry { id, target, reason, who } => {
                let [id, target, reason] =
                    [id, target, reason].map(|text| text.as_deref().unwrap_or_default());
                let body = json!({ "id": id, "target": target, "reason": reason, "by": who.name() });
                Ok((server.post("/v1/messages/retry", &body)?, retried))
            }
        }
    }
}

fn list(answer: &Value) -> String {
    let mut rows = answer["messages"].clone();
    for message in rows.as_array_mut().into_iter().flatten() {
        message["age"] = duration(&message["age_ms"]).into();
    }
    let columns = ["id", "resource", "target", "key", "state", "attempts", "age", "xid", "error"];
    table(&rows, &columns, "no undelivered messages") + &missing(answer)
}

fn retried(answer: &Value) -> String {
    format!("messages to be delivered again: {}\n{}", items(&answer["messages"]).len(), missing(answer))
}

fn missing(answer: &Value) -> String {
    items(&answer["missing"]).iter().map(|why| format!("incomplete: {}\n", cell(why))).collect()
}
