//! Why a statement does not get as far as its route.

use crate::{link::Stop, plan::Parts};

pub(crate) enum Halt {
    /// The client gets an error, or the session ends.
    Stop(Stop),
    /// The text is a multi-statement, and each of its statements must take the steps by itself.
    Split(Parts),
}

impl<S: Into<Stop>> From<S> for Halt {
    fn from(stop: S) -> Self {
        Self::Stop(stop.into())
    }
}
