//! From a new socket to an authenticated pair of connections.
//!
//! `startup` negotiates TLS and reads what the client asks for. `authentication` then connects to the server and relays the login, so
//! that the database itself checks the credentials. The server sees only the proxy's address and TLS state, so `access` applies its
//! host rules to the client.

mod access;
mod authentication;
mod initial_settings;
mod other_database;
mod scram;
mod startup;

pub(crate) use access::{Endpoint, refusal};
pub(crate) use authentication::{Connected, authenticate};
pub(crate) use startup::{Applicant, read_request};
pub use startup::{Request, refuse_unserved};
