//! Whose the schemas of shared servers are. Two tests with one schema drop each other's tables, but only when they happen to run
//! side by side; here the second fails every time.

use std::collections::BTreeMap;
use std::sync::Mutex;

/// None: it is shared on purpose.
static OWNERS: Mutex<BTreeMap<String, Option<String>>> = Mutex::new(BTreeMap::new());

/// Tests take turns at this schema, and see to that themselves.
pub fn share(schema: &str) {
    OWNERS.lock().expect("no panic").insert(schema.to_owned(), None);
}

/// Notes that the test on this thread makes the schema, and panics if another has.
pub(crate) fn claim(schema: &str) {
    let thread = std::thread::current();
    // Threads of tests are named after them; those of a runtime tell nothing.
    let Some(test) = thread.name().filter(|name| !name.starts_with("tokio-")) else { return };
    let owner =
        OWNERS.lock().expect("no panic").entry(schema.to_owned()).or_insert(Some(test.to_owned())).clone();
    assert_eq!(
        owner.as_deref().unwrap_or(test),
        test,
        "two tests use the schema {schema}: give one of the rooms another name"
    );
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_schema_is_of_one_test() {
        let claims = |test: &str| {
            let thread = std::thread::Builder::new().name(test.to_owned());
            thread.spawn(|| super::claim("shop_a")).unwrap().join().is_ok()
        };
        assert_eq!(["one", "one", "another"].map(claims), [true, true, false]);
    }
}
