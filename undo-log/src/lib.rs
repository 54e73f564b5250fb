//! Row images: what a statement writes, and how its rows are captured, recorded and restored.
//!
//! | Module | Job |
//! |---|---|
//! | [`mysql`], [`postgres`] | Lexer, statement analysis, image queries and reverse SQL of one dialect |
//! | [`outline`] | The blocks, tables, conditions and clauses of a statement, from which all its analysis follows |
//! | [`template`] | A statement without its values and comments, which is analysed once for all its runs |
//! | [`carrier`] | The xid in a statement's comments, attributes or settings |
//! | [`condition`] | The conditions by which a statement chooses each table's rows |
//! | [`table`] | Tables, keys and row images, for both dialects |
//! | [`existence`] | The keys that the children of a row lock, given its row key |
//! | [`record`] | The undo record and its stored format |
//! | [`reverse`] | The dirty-write check and the order of the reverse statements |
//! | [`display`], [`redact`] | Values and statements formatted for operators |
//!
//! The crate has no I/O, clock, randomness or async code. It knows rows, but no transactions.

pub mod alter;
pub mod carrier;
pub mod condition;
pub mod control;
pub mod counter;
pub mod display;
pub mod existence;
pub mod mysql;
pub mod outline;
pub mod postgres;
pub mod record;
pub mod redact;
pub mod reverse;
pub mod shape;
pub mod table;
pub mod template;
pub mod token;
mod unsupported;

pub use unsupported::Unsupported;

/// Like `String::from_utf8_lossy`, which is slower for valid text.
fn lossy_text(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    std::str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Into::into)
}

/// Decodes pairs of hexadecimal digits. `None` for anything else, including a prefix such as `0x`.
pub fn decode_hex(digits: impl AsRef<[u8]>) -> Option<Vec<u8>> {
    const_hex::check_raw(&digits).then(|| const_hex::decode(digits).ok())?
}

/// The bytes of a UUID that is written as 32 hexadecimal digits, with all of its usual dashes or none.
fn uuid_bytes(text: &[u8]) -> Option<[u8; 16]> {
    if text.len() == 32 {
        return const_hex::decode_to_array(text).ok();
    }
    if text.len() != 36 || [8, 13, 18, 23].iter().any(|at| text[*at] != b'-') {
        return None;
    }
    let mut digits = [0; 32];
    for (digit, byte) in digits.iter_mut().zip(text.iter().filter(|byte| **byte != b'-')) {
        *digit = *byte;
    }
    const_hex::decode_to_array(digits).ok()
}
