//! Checks of the server's accounts: those whose host or TLS rules the proxy has to apply itself, and those that `require_xid` names.
//!
//! The server sees only the proxy's address and TLS state, so the proxy must apply an account's limits to each client. These
//! checks tell the operator which accounts that concerns. `require_xid` is the setting that lists the accounts which may write
//! only in a global transaction. A parameter named `account` is always the service account.
//!
//! Three more settings appear in the notes. `allow_from` lists the clients that may connect. Clients in `treat_as_local` get what
//! the server grants to the proxy's own address and identity. Clients in `treat_as_encrypted` count as using TLS.

use super::host_rules;
use atone_proxy_config::{Access, Account, Database, Dialect, WriteRules};
use atone_proxy_database::{BackendError, Finding, Hba, Login, MySql, Postgres};

/// The most accounts that one finding names.
const LISTED: usize = 20;

const UNREADABLE_HBA: &str = "the service account cannot read pg_hba.conf, so the proxy admits only its own host, \
    allow_from and treat_as_local";

/// The MySQL accounts, or the rules of `pg_hba.conf`, whose limits the proxy must apply. They are grouped by what limits them.
#[derive(Default)]
struct Concerned {
    by_host: Vec<String>,
    by_tls: Vec<String>,
    /// Those that the server identifies by the socket's user or a client certificate.
    by_identity: Vec<String>,
}

/// Notes on the accounts whose rules the proxy applies itself. The first note is any warning about the service account's URL. A
/// server that cannot be reached is reported by the other checks.
pub(crate) async fn examine_accounts(config: &Database, account: &Account) -> Vec<Finding> {
    let name = &config.name;
    let note = |text: &str| Finding::Note(format!("database '{name}': {text}"));
    let mut found: Vec<Finding> = account.warning.as_deref().map(note).into_iter().collect();

    // `None`: the server cannot be reached. `Some(Ok(None))`: the service account may not read `pg_hba.conf`.
    let concerned = match account.dialect {
        Dialect::MySql => {
            let logins = MySql::all_logins(name, account).await;
            if let Some(Ok(logins)) = &logins {
                found.extend(could_skip_triggers(logins, &account.user).iter().map(|text| note(text)));
            }
            logins.map(|read| read.map(|all| Some(of_mysql(&all, account))))
        }
        Dialect::Postgres => Postgres::all_hba(name, account)
            .await
            .map(|read| read.map(|hba| hba.map(|hba| of_postgres(&hba)))),
    };
    match concerned {
        // The server cannot be reached. If the URL names a socket, note its path, because the drivers' errors do not.
        None => found.extend(
            account.socket.iter().map(|path| note(&format!("url names the socket {}", path.display()))),
        ),
        Some(Err(error)) => found.push(Finding::Fail(format!(
            "{error}; the service account must read the accounts' host and TLS rules"
        ))),
        // The listener is open to other hosts, and only `pg_hba.conf` could admit them. So all their clients would be refused.
        Some(Ok(None)) if host_rules::depends_on_host_rules(config) => {
            found.push(Finding::Fail(host_rules::unreadable(config)));
        }
        Some(Ok(None)) => found.push(note(UNREADABLE_HBA)),
        Some(Ok(Some(concerned))) => {
            found.extend(concerned.notes(&config.access()).iter().map(|text| note(text)))
        }
    }
    found
}

/// The accounts in `require_xid` that the server does not have. Such an entry guards nothing.
pub(super) async fn unknown_required_accounts(
    name: &str,
    account: &Account,
    rules: &WriteRules,
) -> Result<Vec<String>, BackendError> {
    let mut listed = Vec::from_iter(rules.required_accounts().map(str::to_owned));
    if !listed.is_empty() {
        let known = match account.dialect {
            Dialect::MySql => Box::pin(MySql::all_accounts(name, account)).await?,
            Dialect::Postgres => Box::pin(Postgres::all_accounts(name, account)).await?,
        };
        listed.retain(|listed| !known.contains(listed));
    }
    Ok(listed)
}

/// Notes on the MySQL accounts that could pass for the undo. A trigger may be written to do nothing during an undo. It recognizes
/// the undo by `USER()`, which is the name that the client has given. Anonymous accounts, and those with the service account's
/// user name, accept the same name.
fn could_skip_triggers(logins: &[Login], service_user: &str) -> Vec<String> {
    let named = |user: &str| {
        let same = logins.iter().filter(|login| login.user == user).take(LISTED);
        Vec::from_iter(same.map(|login| format!("'{}'@'{}'", login.user, login.host)))
    };
    let risk = "could bypass a trigger that skips the undo";
    let anonymous = named("");
    let namesakes = named(service_user);
    let mut notes = Vec::new();
    if !anonymous.is_empty() {
        notes.push(format!("an anonymous account {risk}. Drop {}", anonymous.join(", ")));
    }
    if namesakes.len() > 1 {
        notes.push(format!(
            "each account with the service account's user name {risk}. Only proxies should use {}",
            namesakes.join(", ")
        ));
    }
    notes
}

/// Sorts MySQL's accounts by what limits them. An identity matters only if the proxy presents one to the server: by connecting
/// through a socket, or with a client certificate. `account` is the service account, whose URL says how the proxy connects.
fn of_mysql(logins: &[Login], account: &Account) -> Concerned {
    let names = |concerns: &dyn Fn(&Login) -> bool| {
        logins
            .iter()
            .filter(|login| concerns(login))
            .map(|login| format!("'{}'@'{}'", login.user, login.host))
            .collect()
    };
    Concerned {
        by_host: names(&|login| login.host != "%"),
        by_tls: names(&|login| login.requires_tls || login.secure_transport),
        by_identity: names(&|login| {
            login.by_socket && account.socket.is_some()
                || login.requires_certificate && account.tls.identity.is_some()
        }),
    }
}

/// Sorts the rules of `pg_hba.conf` by what they limit.
fn of_postgres(hba: &Hba) -> Concerned {
    let mut concerned = Concerned::default();
    for rule in &hba.rules {
        let from = rule.network.map_or_else(|| rule.address.clone(), |network| network.to_string());
        let parts = [&rule.kind, &rule.users.join(","), &from, &rule.method];
        let parts: Vec<&str> =
            parts.into_iter().map(String::as_str).filter(|part| !part.is_empty()).collect();
        let text = format!("pg_hba.conf line {} ({})", rule.line, parts.join(" "));
        let anywhere = rule.address == "all" || rule.network.is_some_and(|network| network.prefix_len() == 0);
        if rule.kind == "hostssl" {
            concerned.by_tls.push(text.clone());
        }
        match rule.method.as_str() {
            "peer" | "cert" => concerned.by_identity.push(text),
            "reject" => {}
            _ if anywhere => {}
            _ => concerned.by_host.push(text),
        }
    }
    concerned
}

impl Concerned {
    /// One note for each group that has members. It names the setting that exempts clients from the limit.
    fn notes(&self, access: &Access) -> Vec<String> {
        let local = match access.treat_as_local.is_empty() {
            true => "treat_as_local can exempt clients",
            false => "clients in treat_as_local are exempt",
        };
        let encrypted = match access.treat_as_encrypted.is_empty() {
            true => "treat_as_encrypted can exempt clients",
            false => "clients in treat_as_encrypted are exempt",
        };
        let groups = [
            (&self.by_host, format!("limited to certain hosts, and refused to clients elsewhere ({local})")),
            (&self.by_tls, format!("refused to clients without TLS ({encrypted})")),
            (
                &self.by_identity,
                format!(
                    "identified by socket user or client certificate, so clients need a password ({local})"
                ),
            ),
        ];
        let note = |(names, what): (&Vec<String>, String)| {
            let more = names.len().saturating_sub(LISTED);
            let rest = if more > 0 { format!(" and {more} more") } else { String::new() };
            (!names.is_empty()).then(|| format!("{what}: {}{rest}", names[..names.len() - more].join(", ")))
        };
        groups.into_iter().filter_map(note).collect()
    }
}
