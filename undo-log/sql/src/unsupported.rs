//! Why a statement is refused, which mostly happens in a global transaction.

/// A statement that cannot be protected. The text is a noun phrase that names the construct.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    /// SQL whose writes cannot be captured. Outside a global transaction it is relayed.
    #[error("{0}")]
    Construct(String),
    /// A malformed control statement. It is refused outside a global transaction too, so that a typo never passes silently.
    #[error("{0}")]
    Control(String),
}

impl Unsupported {
    /// An unsupported SQL construct.
    pub fn new(construct: impl Into<String>) -> Self {
        Self::Construct(construct.into())
    }

    /// A malformed control statement.
    pub fn control(construct: impl Into<String>) -> Self {
        Self::Control(construct.into())
    }
}
