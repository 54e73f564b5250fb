//! Schedules of transactions that read plainly, and then store a value that they have computed from the result. They do so in one
//! local transaction or across two, through two proxies. No committed row may hold a value that only an undone transaction wrote.

pub(crate) mod blind;
mod checked;
mod executor;
mod fixture;
mod generate;
mod oracle;
mod speculative;
