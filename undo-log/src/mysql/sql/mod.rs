//! MySQL text: cutting it into tokens as the server does, and writing literals it reads back exactly.

mod lexer;
mod literal;
mod utf8;

pub use lexer::{LexError, SqlMode, tokens};
pub use literal::{hex, identifier, quoted};
pub use utf8::{content, in_utf8, without_escapes};
