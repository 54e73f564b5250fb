//! Collects the failed cases of a test.

/// Why a case failed.
pub type Checked<T = ()> = Result<T, String>;

pub fn same<T: PartialEq + std::fmt::Debug>(what: &str, found: T, expected: T) -> Checked {
    if found == expected { Ok(()) } else { Err(format!("{what}: {found:?}, expected {expected:?}")) }
}

/// The cases of a test that have failed.
#[derive(Default)]
pub struct Failures(Vec<String>);

impl Failures {
    pub fn record(&mut self, case: impl std::fmt::Display, result: Checked) {
        self.0.extend(result.err().map(|why| format!("{case}\n    {why}")));
    }

    pub fn assert_none(self) {
        assert!(self.0.is_empty(), "{} cases failed:\n{}", self.0.len(), self.0.join("\n"));
    }
}
