//! `atone messages`: what waits in the databases' outboxes.
//!
//! An *outbox* is the table that holds an application's messages until they are delivered to their *target*, an HTTP service or a
//! broker.

use super::http::{CallError, Server};
use super::table::{cell, duration, table};
use super::{Shown, Who};
use atone_tc_server_management::api;
use clap::Subcommand;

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
                Ok(server
                    .get("/v1/messages", &[("target", target.as_deref()), ("limit", Some(&limit))])?
                    .show(list))
            }
            Self::Retry { id, target, reason, who } => {
                let [id, target, reason] = [id, target, reason].map(|text| text.clone().unwrap_or_default());
                let body = api::RetryBody { id, target, reason, by: who.name() };
                Ok(server.post("/v1/messages/retry", &body)?.show(retried))
            }
        }
    }
}

fn list(answer: &api::Messages) -> String {
    table(
        &answer.messages,
        "no undelivered messages",
        &[
            ("id", |message| cell(&message.id)),
            ("resource", |message| cell(&message.resource)),
            ("target", |message| cell(&message.target)),
            ("key", |message| cell(&message.key)),
            ("state", |message| cell(&message.state)),
            ("attempts", |message| cell(&message.attempts)),
            ("age", |message| duration(message.age_ms)),
            ("xid", |message| cell(&message.xid)),
            ("error", |message| cell(&message.error)),
        ],
    ) + &missing(answer)
}

fn retried(answer: &api::Messages) -> String {
    format!("messages to be delivered again: {}\n{}", answer.messages.len(), missing(answer))
}

/// A warning line for each outbox that could not be read, and whose messages the answer therefore lacks.
fn missing(answer: &api::Messages) -> String {
    answer.missing.iter().map(|why| format!("incomplete: {}\n", cell(why))).collect()
}
