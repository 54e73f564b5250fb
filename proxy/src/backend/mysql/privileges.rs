//! The privileges that the service account needs. If the catalog hid a trigger, routine or foreign key from
//! it, those writes would go uncaptured, so startup fails instead.

use crate::backend::BackendError;
use mysql_async::{Conn, prelude::Queryable};

const NEEDED: [&str; 8] =
    ["SELECT", "INSERT", "UPDATE", "DELETE", "TRIGGER", "PROCESS", "SHOW VIEW", "CREATE"];

/// Fails if a global (`*.*`) privilege is missing.
pub(super) async fn check(conn: &mut Conn, name: &str) -> Result<(), BackendError> {
    let grants: Vec<String> =
        conn.query("SHOW GRANTS").await.map_err(|source| BackendError::database(name, source))?;
    let missing = missing(&grants);
    if missing.is_empty() && may_grant(&grants) {
        return Ok(());
    }
    if missing.is_empty() {
        let what = "the service account lacks GRANT OPTION, so it cannot let applications insert undo records. \
             Ask a DBA to run: GRANT ALL ON atone.* TO <the account in url> WITH GRANT OPTION";
        return Err(BackendError::misconfigured(name, what));
    }
    let what = format!(
        "the service account lacks {0} on *.*, which it needs to capture and undo every write. Ask a \
             DBA to run: GRANT {0} ON *.* TO <the account in url>",
        missing.join(", ")
    );
    Err(BackendError::misconfigured(name, what))
}

/// Needed to grant each application account INSERT on the undo table.
fn may_grant(grants: &[String]) -> bool {
    let there = |grant: &&String| grant.contains(" ON *.* TO ") || grant.contains(" ON `atone`.* TO ");
    grants.iter().filter(there).any(|grant| grant.ends_with(" WITH GRANT OPTION"))
}

fn missing(grants: &[String]) -> Vec<&'static str> {
    let global: Vec<String> = grants
        .iter()
        .filter_map(|g| g.strip_prefix("GRANT ")?.split_once(" ON *.* TO ").map(|(p, _)| p.to_uppercase()))
        .collect();
    let held = |p: &str| {
        global.iter().flat_map(|g| g.split(',')).any(|h| h.trim() == p || h.trim() == "ALL PRIVILEGES")
    };
    NEEDED.into_iter().filter(|p| !held(p)).collect()
}

#[cfg(test)]
mod tests {
    use super::{may_grant, missing};

    #[test]
    fn missing_privileges_are_listed() {
        let all = ["GRANT ALL PRIVILEGES ON *.* TO `a`@`%` WITH GRANT OPTION".to_owned()];
        assert!(missing(&all).is_empty() && may_grant(&all));
        let some = [
            "GRANT SELECT, INSERT, UPDATE, DELETE, CREATE, PROCESS, SHOW VIEW ON *.* TO `a`@`%`".to_owned(),
            "GRANT ALL PRIVILEGES ON `atone`.* TO `a`@`%`".to_owned(),
        ];
        assert_eq!(missing(&some), ["TRIGGER"]);
        assert!(!may_grant(&some) && may_grant(&[format!("{} WITH GRANT OPTION", some[1])]));
        assert_eq!(missing(&["GRANT USAGE ON *.* TO `a`@`%`".to_owned()]).len(), 8);
    }
}
