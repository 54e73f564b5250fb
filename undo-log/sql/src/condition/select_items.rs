//! The parts of an item in a select list.

use super::RESERVED;
use crate::token::Cursor;

/// Splits an item of a select list into its expression and its name. The name is `None` if the server chooses it.
pub(crate) fn named_item(item: Cursor<'_>) -> (Cursor<'_>, Option<String>) {
    let last = item.len().saturating_sub(1);
    if item.follows(last, "AS") {
        return (item.before(last - 1), item.name(last));
    }
    // AS is optional. A last name that directly follows a complete operand, as in `a + 1 total`, is an alias.
    let ends_operand = |at: usize| {
        item.is_value(at)
            || item.is_any_punct(at, b")]")
            || item.is(at, "END NULL")
            || item.is_name(at) && !item.is(at, RESERVED)
    };
    if last > 0 && item.is_name(last) && !item.is(last, RESERVED) && ends_operand(last - 1) {
        return (item.before(last), item.name(last));
    }
    // Without an alias, only a plain column has a known name.
    (item, item.unwrapped().last_name().filter(|_| item.unwrapped().is_dotted_name()))
}
