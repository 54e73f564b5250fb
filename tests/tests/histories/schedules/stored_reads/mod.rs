//! Schedules of transactions that read plainly, and then store a value that they have computed from the result. They do so in one
//! local transaction or across two, through two proxies. No read may show a change that is rolled back.

pub(crate) mod blind;
mod elections;
mod executor;
mod fixture;
mod generate;
mod oracle;
