//! MySQL text: the lexer, literals, and conversion to UTF-8.

mod double_byte;
mod lexer;
mod literal;
mod utf8;

pub use double_byte::DoubleByte;
pub use lexer::{SqlMode, is_unconditional, outline, stream, token_list, tokens};
pub use literal::push_identifier;
pub use literal::{hex, identifier, quoted};
pub use utf8::{content, in_utf8, without_escapes};
