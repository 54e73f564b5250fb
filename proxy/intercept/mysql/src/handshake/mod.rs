//! How a client gets its session. The database checks the credentials, so the proxy stores no password of a client.
//!
//! `greeting` negotiates TLS and compression, `auth` relays the authentication packets, and `access` applies the host and TLS
//! rules that the server could apply only to the proxy.

mod access;
mod auth;
mod greeting;

pub(crate) use auth::{AuthExchange, AuthOutcome, legs};
pub(crate) use greeting::{Connected, authenticate};
