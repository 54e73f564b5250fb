//! [`boxed`]: a future on the heap, without a copy.

use std::pin::Pin;

/// Like `Box::pin(make())`, for a large future that is made for each statement or commit.
///
/// `Box::pin` builds the future on the stack and then copies all of it, although nearly all of it is room for later states.
/// Here the allocation comes first, so the compiler builds the future in its place.
#[inline(always)]
pub fn boxed<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    let place = Box::new_uninit();
    Box::into_pin(Box::write(place, make()))
}
