//! The tables in which a statement chooses rows, also through views, routines and triggers, for both dialects.
//!
//! [`StoredCode::reach`] follows a statement's calls and writes by name, and takes constants along:
//!
//! ```text
//! INSERT INTO payment (bill) VALUES (7)                     the client's statement
//!   UPDATE open_bill SET paid = due WHERE id = NEW.bill     a trigger of `payment`
//!     SELECT * FROM bill WHERE state = 'open'               the view `open_bill`
//!
//! search   bill   id = 7 AND state = 'open'
//! ```
//!
//! [`StoredCode::reads`] does the same for the rows that a statement may return or copy.
//!
//! Only what the [outline](crate::outline) has read narrows a search. In a statement that it cannot read, every name may be a
//! table, of which any row counts. Dynamic SQL, and a body that cannot be read, reach all tables.
//!
//! A *search* is one use of a table, with the condition by which rows are chosen there. The proxy waits for the undecided changes
//! that may affect one of a statement's searches.

mod claims;
mod code;
mod reach;
mod search;
mod variables;
mod view;

pub use code::{Code, Event};
pub use reach::{Definition, OwnSearches, Parameter, Reads, Routine, Searches, StoredCode, Timing, Trigger};
pub use search::{Origin, RowUse, Search};
pub use view::View;
