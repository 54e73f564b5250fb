//! The dependencies of plain reads. Such a read sees undecided rows and never waits, but no write may rest on one that is then undone.
//!
//! For example, an ORM loads an order whose payment is undecided, edits its note, and saves all columns. If the payment is rolled
//! back, that save would write it again. So the reader *depends* on the payment's transaction ([`atone_protocol::dependencies`]).
//!
//! A read *loads* a row if it names the row by a key, or returns its primary key. Anything else is a *search*, such as a count. At
//! `read_checked` only loads make dependencies, and those never give way. At `read_speculative` searches do too, but all give way.
//!
//! Every statement is checked in this way, unless it has an [`Exemption`]. A table counts as loaded unless the outline shows that it
//! is only searched, and each of its undecided rows counts until evidence rules it out.
//!
//! 1. **After a read**, the proxy's view says whether its tables have had any undecided branch meanwhile. Usually they have not.
//!    Otherwise the session's [`ReadLog`] keeps the statement, its result and the window of its snapshot.
//! 2. **Before the next write or commit**, the log *examines* those reads: it evaluates their conditions on the images of the
//!    branches that have not committed by then. A transaction that only reads never pays for that. The reads of a global
//!    transaction are examined at once and reported to the coordinator, since its next write may use another connection.
//! 3. **At the commit**, the transaction waits for the writers that it depends on, and fails if one has rolled back.
//!
//! An ORM often loads a row in one transaction, and saves it in a later one. So the log also keeps the session's recent
//! reads, and compares them with each UPDATE and upsert (`saves`).
//!
//! Where the application has asked the database for protection, the session waits for the writers before it reads (`guards`).

mod dependencies;
mod guards;
mod log;
mod long_replies;
mod read;
mod reader;
mod reading;
mod saves;
pub mod steps;
mod writers;

pub use guards::{AdvisoryLock, child_writers};
pub use log::{ReadLog, ReadOutput, StartedRead};
pub use read::Coverage;
pub use reader::{Access, ReadSession, ReadStatement, Resolved, SnapshotRule};
pub use reading::{Exemption, Reading};
