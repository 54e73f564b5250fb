//! Collects the failed cases of a test.

/// Why a case failed.
pub(crate) type Checked<T = ()> = Result<T, String>;

pub(crate) fn same<T: PartialEq + std::fmt::Debug>(what: &str, found: T, expected: T) -> Checked {
    if found == expected { Ok(()) } else { Err(format!("{what}: {found:?}, expected {expected:?}")) }
}

/// The cases of a test that have failed.
#[derive(Default)]
pub(crate) struct Failures(Vec<String>);

impl Failures {
    pub(crate) fn record(&mut self, case: impl std::fmt::Display, result: Checked) {
        self.0.extend(result.err().map(|why| format!("{case}\n    {why}")));
    }

    pub(crate) fn assert_none(self) {
        assert!(self.0.is_empty(), "{} cases failed:\n{}", self.0.len(), self.0.join("\n"));
    }
}
