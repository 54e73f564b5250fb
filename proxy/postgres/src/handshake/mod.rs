//! From a new socket to an authenticated pair of connections.
//!
//! `startup` negotiates TLS and reads what the client asks for. `authentication` then connects to the server and relays the login, so
//! that the database itself checks the credentials. The server sees only the proxy's address and TLS state, so `access` applies its
//! host rules to the client.

mod access;
mod authentication;
mod initial_settings;
mod scram;
mod startup;

pub use access::{Endpoint, refusal};
pub use authentication::{Connected, authenticate};
pub use startup::{Applicant, Request, read_request, refuse_unserved};
