//! Records which test owns each schema on the shared servers. Two tests with one schema drop each other's tables only
//! when they happen to overlap. This check makes the second test fail every time.

use std::collections::BTreeMap;
use std::sync::Mutex;

static OWNERS: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

/// Records that the test on this thread creates the schema. Panics if another test already has.
pub(crate) fn claim(schema: &str) {
    let thread = std::thread::current();
    // A test's thread has the test's name. A runtime's worker threads do not identify a test.
    let Some(test) = thread.name().filter(|name| !name.starts_with("tokio-")) else { return };
    let owner = OWNERS.lock().expect("no panic").entry(schema.to_owned()).or_insert(test.to_owned()).clone();
    assert_eq!(owner, test, "two tests use the schema {schema}: rename one");
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_schema_belongs_to_one_test() {
        let claims = |test: &str| {
            let thread = std::thread::Builder::new().name(test.to_owned());
            thread.spawn(|| super::claim("shop_a")).unwrap().join().is_ok()
        };
        assert_eq!(["one", "one", "another"].map(claims), [true, true, false]);
    }
}
