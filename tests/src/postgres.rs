//! Clients for PostgreSQL. `raw` works at the message level, `script` runs scripted sessions with it and records the
//! responses, and `sql` uses an ordinary driver. `fixture` holds the shared servers.

pub mod fixture;
pub mod message;
pub mod raw;
pub mod script;
pub mod sql;

pub use fixture::{PgFixture, PgSchema};
pub use raw::Raw;
