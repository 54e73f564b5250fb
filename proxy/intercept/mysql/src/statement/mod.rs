//! A command with its plan, and what is to be done with it.
//!
//! [`route`] is pure. It takes a [`Statement`] and the session's state, and returns the one [`Route`] that the session follows.

mod command;
mod route;
mod write_input;

pub(crate) use command::{Body, Statement};
pub(crate) use route::{PREPARED_BEFORE, Route, RouteState, is_never_captured, route};
pub(crate) use write_input::WriteInput;
