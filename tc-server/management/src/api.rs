//! The JSON bodies of the HTTP API. The handlers, the CLI and the OpenAPI document share them.
//!
//! Field names are released. The doc comments become the document's descriptions.

mod coverage;
mod databases;
mod losses;
mod requests;
mod resolutions;
mod responses;
mod rows;

pub use coverage::*;
pub use databases::*;
pub use losses::*;
pub use requests::*;
pub use resolutions::*;
pub use responses::*;
