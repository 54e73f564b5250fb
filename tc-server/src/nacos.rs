//! Registers this node in Nacos, where Seata's clients look their coordinator up.
//!
//! The registration is a background task. No transaction waits for it, so an outage of Nacos stops none.

mod api;
mod client;
mod diagnosis;
mod http;
mod registration;
mod settings;

pub(crate) use diagnosis::{Node, diagnose};
pub(crate) use registration::{Registration, Status};
pub(crate) use settings::Settings;
