//! The privileges that the service account needs. If the catalog hid a trigger, routine or foreign key from
//! it, those writes would go uncaptured, so startup fails instead.
//!
//! In this file, `name` is the database's name in the configuration, for messages. `grants` are the lines of `SHOW GRANTS`. A
//! `Grant` is a GRANT statement that a DBA should run, and is either required or optional.

use crate::{BackendError, Finding, Grant};
use atone_sql::mysql::sql::identifier;
use mysql_async::{Conn, prelude::Queryable};

/// The global privileges that are needed by default. The configuration key `schemas` can limit the account's writes to some
/// schemas.
const NEEDED: [&str; 8] =
    ["SELECT", "INSERT", "UPDATE", "DELETE", "TRIGGER", "PROCESS", "SHOW VIEW", "CREATE"];

/// With the key `schemas`, these are needed only in the listed schemas. `CREATE` is needed only in the schema `atone`. The others
/// stay global, because they show the catalog, and a trigger or routine in any schema can write a protected table.
const WRITES: [&str; 3] = ["INSERT", "UPDATE", "DELETE"];
/// What is then needed on the schema `atone`.
const OWN_WRITES: [&str; 4] = ["INSERT", "UPDATE", "DELETE", "CREATE"];

/// Fails if a privilege is missing. `schemas` are the only ones that global transactions write, unless it is empty.
pub(super) async fn check(conn: &mut Conn, name: &str, schemas: &[String]) -> Result<(), BackendError> {
    Grant::require(name, &missing_grants(conn, name, schemas).await?)
}

/// The privileges without which the proxy starts, but some of its work fails.
pub(super) async fn diagnose_privileges(
    conn: &mut Conn,
    name: &str,
    schemas: &[String],
) -> Result<Vec<Finding>, BackendError> {
    let mut found = Vec::from_iter(
        missing_grants(conn, name, schemas).await?.iter().filter_map(|grant| grant.note(name)),
    );
    found.extend(partial_revokes(&grants(conn, name).await?).map(|revoke| {
        Finding::Note(format!(
            "database '{name}': the service account cannot protect the tables of one schema, because of: {revoke}"
        ))
    }));
    Ok(found)
}

/// All rights that the service account lacks. Each is a GRANT statement. None of them grants ALL, because the administrator of a
/// hosted server lacks some of those rights.
pub(super) async fn missing_grants(
    conn: &mut Conn,
    name: &str,
    schemas: &[String],
) -> Result<Vec<Grant>, BackendError> {
    let grants = grants(conn, name).await?;

    // Only MariaDB runs the text in `/*M! … */`.
    let about = conn.query_first("SELECT CURRENT_USER(), 0 /*M! + 1 */").await;
    let (own, is_mariadb): (String, bool) =
        about.map_err(|source| BackendError::database(name, source))?.unwrap_or_default();
    let (user, host) = own.rsplit_once('@').unwrap_or((&own, "%"));
    let account = format!("{}@{}", identifier(user), identifier(host));

    let mut found = Vec::new();
    let global = missing(&grants, schemas);
    if !global.is_empty() {
        found.push(Grant::required(format!("GRANT {} ON *.* TO {account}", global.join(", "))));
    }
    for privileges in missing_on_schemas(&grants, schemas) {
        found.push(Grant::required(format!("GRANT {privileges} TO {account}")));
    }
    if !may_grant(&grants) {
        found.push(Grant::required(format!("GRANT INSERT ON atone.* TO {account} WITH GRANT OPTION")));
    }
    if !may_kill(&grants) {
        let privilege = if is_mariadb { "CONNECTION ADMIN" } else { "CONNECTION_ADMIN" };
        let purpose = "to end deadlock victims and hung sessions before the server's timeouts";
        found.push(Grant::optional(format!("GRANT {privilege} ON *.* TO {account}"), purpose));
    }
    Ok(found)
}

fn may_kill(grants: &[String]) -> bool {
    ["CONNECTION_ADMIN", "CONNECTION ADMIN", "SUPER"].iter().any(|privilege| holds(grants, privilege, "*"))
}

async fn grants(conn: &mut Conn, name: &str) -> Result<Vec<String>, BackendError> {
    conn.query("SHOW GRANTS").await.map_err(|source| BackendError::database(name, source))
}

/// Whether the account has the grant option for the schema `atone`. It needs that to grant each application account INSERT on the
/// undo table. The option need not end its line, because MariaDB prints the account's resource limits after it.
fn may_grant(grants: &[String]) -> bool {
    let there = |grant: &&String| {
        [" ON *.* TO ", " ON `atone`.* TO ", " ON atone.* TO "].iter().any(|on| grant.contains(on))
    };
    grants.iter().filter(there).any(|grant| grant.contains(" WITH GRANT OPTION"))
}

/// Whether a privilege is granted on all tables of `level`, which is `*` or a quoted schema.
fn holds(grants: &[String], privilege: &str, level: &str) -> bool {
    let on = format!(" ON {level}.* TO ");
    let there = grants.iter().filter_map(|grant| grant.strip_prefix("GRANT ")?.split_once(&on));
    let mut held = there.flat_map(|(privileges, _)| privileges.split(',')).map(str::trim);
    held.any(|held| held.eq_ignore_ascii_case(privilege) || held.eq_ignore_ascii_case("ALL PRIVILEGES"))
}

/// The privileges that are missing on `*.*`.
fn missing(grants: &[String], schemas: &[String]) -> Vec<&'static str> {
    let needed = NEEDED.into_iter().filter(|privilege| schemas.is_empty() || !OWN_WRITES.contains(privilege));
    needed.filter(|privilege| !holds(grants, privilege, "*")).collect()
}

/// For each schema that lacks some, the privileges in the form `INSERT, UPDATE ON schema.*`.
fn missing_on_schemas(grants: &[String], schemas: &[String]) -> Vec<String> {
    let own = (!schemas.is_empty()).then_some(("atone", &OWN_WRITES[..]));
    let mut found = Vec::new();
    for (schema, needed) in schemas.iter().map(|schema| (schema.as_str(), &WRITES[..])).chain(own) {
        let quoted = identifier(schema).to_string();
        // A DBA may have escaped the wildcard `_`.
        let levels = ["*", &quoted, &quoted.replace('_', "\\_")];
        let lacks = |privilege: &&str| !levels.iter().any(|level| holds(grants, privilege, level));
        let missing = Vec::from_iter(needed.iter().copied().filter(lacks));
        if !missing.is_empty() {
            found.push(format!("{} ON {quoted}.*", missing.join(", ")));
        }
    }
    found
}

/// MySQL: needed privileges that are revoked for one schema. Managed services do that to the server's own
/// schemas, which is harmless.
fn partial_revokes(grants: &[String]) -> impl Iterator<Item = &String> {
    grants.iter().filter(|line| {
        line.strip_prefix("REVOKE ").and_then(|rest| rest.split_once(" ON ")).is_some_and(|(revoked, on)| {
            revoked.split(", ").any(|privilege| NEEDED.contains(&privilege))
                && !["`mysql`.", "`sys`."].iter().any(|own| on.starts_with(own))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::{may_grant, missing, partial_revokes};

    #[test]
    fn only_revokes_on_user_schemas_count() {
        let grants = [
            "REVOKE INSERT, UPDATE ON `mysql`.* FROM `a`@`%`",
            "REVOKE DROP ON `shop`.* FROM `a`@`%`",
            "REVOKE DROP, DELETE ON `books`.* FROM `a`@`%`",
        ]
        .map(str::to_owned);
        assert_eq!(partial_revokes(&grants).collect::<Vec<_>>(), [&grants[2]]);
    }

    #[test]
    fn missing_privileges_are_listed() {
        let all = ["GRANT ALL PRIVILEGES ON *.* TO `a`@`%` WITH GRANT OPTION".to_owned()];
        assert!(missing(&all, &[]).is_empty() && may_grant(&all));
        let some = [
            "GRANT SELECT, INSERT, UPDATE, DELETE, CREATE, PROCESS, SHOW VIEW ON *.* TO `a`@`%`".to_owned(),
            "GRANT ALL PRIVILEGES ON `atone`.* TO `a`@`%`".to_owned(),
        ];
        assert_eq!(missing(&some, &[]), ["TRIGGER"]);
        assert!(!may_grant(&some) && may_grant(&[format!("{} WITH GRANT OPTION", some[1])]));
        assert_eq!(missing(&["GRANT USAGE ON *.* TO `a`@`%`".to_owned()], &[]).len(), 8);
    }
}
