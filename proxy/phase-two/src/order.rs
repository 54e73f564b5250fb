//! What the coordinator or an operator wants done with a branch that is rolled back.
//!
//! Usually that is a plain undo. It is blocked if someone has changed the branch's rows without the proxy. An operator then
//! chooses another *remedy*: overwrite those changes, subtract what the branch has added, or undo nothing. The operator previews
//! the remedy, and then orders it. The *digest* is a hash of the rows at the preview.

use crate::stop::Stop;
use atone_protocol::resolutions::{Operator, Remedy, Summary};

const CHANGED_SINCE_PREVIEW: &str = "its rows have changed since the preview";

/// How a branch is to be finished.
#[derive(Debug, Clone)]
pub(crate) struct Order {
    pub remedy: Remedy,
    /// The digest of the rows which an operator has seen, if the order holds only for those.
    pub digest: Option<String>,
    /// Who has given the order, and why. It is empty for an order that was made from a `Remedy` alone.
    pub operator: Operator,
}

impl From<Remedy> for Order {
    fn from(remedy: Remedy) -> Self {
        Self { remedy, digest: None, operator: Operator::default() }
    }
}

impl Order {
    /// Blocks the undo unless the rows are still those that the operator has previewed. `found` computes their digest.
    pub(crate) fn check_digest(&self, found: impl FnOnce() -> String) -> Result<(), Stop> {
        match &self.digest {
            Some(previewed) if *previewed != found() => Err(Stop::Blocked(CHANGED_SINCE_PREVIEW.to_owned())),
            Some(_) | None => Ok(()),
        }
    }

    /// The branch's entry in the table `atone.resolutions`. `direct_writes` describes the first rows that were changed without
    /// the proxy.
    pub(crate) fn summary(&self, direct_writes: String) -> Summary {
        Summary { remedy: self.remedy, operator: self.operator.clone(), direct_writes }
    }
}
