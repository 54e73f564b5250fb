//! The server's `pg_hba.conf`, and what it would do with a client that connected directly.
//!
//! The server sees only the proxy's address and connection. So the proxy evaluates the rules itself, to refuse a client that the
//! server would have refused.

use super::{BackendError, Connector, Postgres};
use atone_protocol::dyn_future;
use atone_proxy_config::Account;
use ipnet::IpNet;
use std::net::IpAddr;
use tokio_postgres::{Client, Error, types::Type};

/// Whether the rules are readable, the proxy's address as the server sees it, and the roles that the user `$1` is a
/// member of. `pg_has_role` would count a superuser as a member of all.
const ABOUT: &str = "WITH RECURSIVE member(oid) AS (SELECT oid FROM pg_roles WHERE rolname = $1 \
        UNION SELECT roleid FROM pg_auth_members a JOIN member m ON a.member = m.oid) \
    SELECT has_table_privilege('pg_hba_file_rules', 'SELECT') \
        AND has_function_privilege('pg_hba_file_rules()', 'EXECUTE'), \
    inet_client_addr(), ARRAY(SELECT rolname::text FROM pg_roles JOIN member USING (oid))";
const RULES: &str = "SELECT line_number, type, database, user_name, address, netmask, auth_method \
    FROM pg_hba_file_rules WHERE error IS NULL";

/// The rules, as they apply to one user.
pub struct Hba {
    pub rules: Vec<Rule>,
    /// The proxy's address, as the server sees it. None on a Unix socket.
    proxy: Option<IpAddr>,
    /// The user, and the roles that it is a member of.
    roles: Vec<String>,
}

/// One line of the file.
pub struct Rule {
    pub line: i32,
    /// The connection type, such as `local` or `hostssl`.
    pub kind: String,
    databases: Vec<String>,
    pub users: Vec<String>,
    /// An address, a host name or a keyword. Empty for `local`.
    pub address: String,
    /// `address` with its mask, if it is an IP address.
    pub network: Option<IpNet>,
    pub method: String,
}

/// A connection that the client might have made directly.
pub struct Attempt<'a> {
    /// The client's address. None if the attempt counts as coming from the proxy's own address or socket.
    pub address: Option<IpAddr>,
    pub tls: bool,
    pub database: &'a str,
    pub user: &'a str,
    /// It is for physical replication.
    pub replication: bool,
}

/// What the server would do with an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HbaVerdict {
    /// It would let the client in without credentials.
    Trusted,
    /// It would ask for credentials.
    Challenged,
    Refused,
    /// The rules cannot be read, or one depends on a host name or a regular expression.
    Unknown,
}

impl Hba {
    /// What the server would do with the attempt. The first matching rule decides. Each of a rule's three parts matches, does not
    /// match, or is `None` if the proxy cannot evaluate it.
    pub fn verdict(&self, attempt: &Attempt<'_>) -> HbaVerdict {
        for rule in &self.rules {
            let parts =
                [self.transport(rule, attempt), self.database(rule, attempt), self.user(rule, attempt)];
            if parts.contains(&Some(false)) {
                continue;
            }
            return match rule.method.as_str() {
                _ if parts.contains(&None) => HbaVerdict::Unknown,
                "trust" => HbaVerdict::Trusted,
                // The proxy asks clients for no certificate, so none can satisfy `cert`.
                "reject" | "cert" => HbaVerdict::Refused,
                _ => HbaVerdict::Challenged,
            };
        }
        HbaVerdict::Refused
    }

    /// Whether a rule's type and address match. `None` if that depends on a host name.
    fn transport(&self, rule: &Rule, attempt: &Attempt<'_>) -> Option<bool> {
        let Some(address) = attempt.address.or(self.proxy) else { return Some(rule.kind == "local") };
        let fits = match rule.kind.as_str() {
            "host" | "hostnogssenc" => true,
            "hostssl" => attempt.tls,
            "hostnossl" => !attempt.tls,
            _ => false,
        };
        match (rule.network, rule.address.as_str()) {
            _ if !fits => Some(false),
            (Some(network), _) => Some(network.contains(&address.to_canonical())),
            (None, "all") => Some(true),
            // An attempt has an address only if the client is not at the proxy's own, so such a client is not `localhost`.
            (None, "localhost") if attempt.address.is_some() => Some(false),
            (None, _) => None,
        }
    }

    fn database(&self, rule: &Rule, attempt: &Attempt<'_>) -> Option<bool> {
        any(&rule.databases, |name| match name {
            _ if attempt.replication => name == "replication",
            "all" => true,
            "sameuser" => attempt.database == attempt.user,
            "samerole" | "samegroup" => self.roles.iter().any(|role| role == attempt.database),
            "replication" => false,
            _ => name == attempt.database,
        })
    }

    fn user(&self, rule: &Rule, attempt: &Attempt<'_>) -> Option<bool> {
        any(&rule.users, |name| match name.strip_prefix('+') {
            Some(group) => self.roles.iter().any(|role| role == group),
            None => name == "all" || name == attempt.user,
        })
    }
}

/// Whether a name matches. None if only a regular expression might, which is a name that starts with `/`.
fn any(names: &[String], matches: impl Fn(&str) -> bool) -> Option<bool> {
    let found = names.iter().any(|name| matches(name));
    (found || !names.iter().any(|name| name.starts_with('/'))).then_some(found)
}

impl Postgres {
    /// The rules for this user. None if the service account may not read them. They are not cached, so that a
    /// changed rule holds at once.
    #[dyn_future]
    pub async fn hba(&self, user: &str) -> Result<Option<Hba>, BackendError> {
        if let Ok((mut session, _)) = self.query_connection().await {
            // `ask` gives the pooled connection and marks it as busy, until `finish`.
            let found = read(&session.ask(), user).await;
            if let Ok(found) = session.finish(found) {
                return Ok(found);
            }
        }
        // The pools have failed. They may lead to a former primary, and they give no connection to a standby. Clients can still
        // log in then, so read the rules on a new connection.
        let connector = self.connector.get();

        // Only one login at a time may open a connection outside the pools.
        let _turn = connector.unpooled_lookups.acquire().await;
        read(&self.connector.get().connect().await?, user)
            .await
            .map_err(|error| BackendError::database(&self.name, error))
    }

    /// The rules, for the commands that check a setup, such as `atone doctor`. The outer `None` means that the server cannot be
    /// reached, and the inner one that the service account may not read the rules.
    pub async fn all_hba(name: &str, account: &Account) -> Option<Result<Option<Hba>, BackendError>> {
        let client = Connector::new(name, account).connect().await.ok()?;
        Some(read(&client, "").await.map_err(|error| BackendError::database(name, error)))
    }
}

async fn read(client: &Client, user: &str) -> Result<Option<Hba>, Error> {
    let about = client.query_typed_one(ABOUT, &[(&user, Type::TEXT)]).await?;
    if !about.try_get::<_, bool>(0)? {
        return Ok(None);
    }
    let mut rules = Vec::new();
    for row in client.query_typed(RULES, &[]).await? {
        let text = |column: &str| row.try_get::<_, Option<String>>(column).map(Option::unwrap_or_default);
        let address = text("address")?;
        let mask = text("netmask")?;
        let network =
            address.parse().ok().zip(mask.parse().ok()).and_then(|(a, m)| IpNet::with_netmask(a, m).ok());
        rules.push(Rule {
            line: row.try_get("line_number")?,
            kind: text("type")?,
            databases: row.try_get("database")?,
            users: row.try_get("user_name")?,
            address,
            network,
            method: text("auth_method")?,
        });
    }
    Ok(Some(Hba { rules, proxy: about.try_get(1)?, roles: about.try_get(2)? }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_rule_decides() {
        let rule = |line: &str| {
            let [kind, database, user, address, method] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!()
            };
            let list = |names: &str| names.split(',').map(String::from).collect();
            let (kind, method, network) = (kind.into(), method.into(), address.parse().ok());
            Rule {
                line: 1,
                kind,
                databases: list(database),
                users: list(user),
                address: address.into(),
                network,
                method,
            }
        };
        let rules = [
            "host replication all all trust",
            "hostssl all +staff 10.0.0.0/8 md5",
            "host all ann 10.0.0.0/8 reject",
            "host sameuser,open all all trust",
            "host all all 127.0.0.1/32 trust",
            "host named all .example.com md5",
            "host matched /^a 192.0.2.0/24 md5",
        ];
        let hba = Hba {
            rules: rules.map(rule).into(),
            proxy: Some([127, 0, 0, 1].into()),
            roles: vec!["staff".into()],
        };
        for (address, tls, database, expected) in [
            ("10.1.1.1", true, "shop", HbaVerdict::Challenged),
            ("10.1.1.1", false, "open", HbaVerdict::Refused),
            ("192.0.2.1", false, "ann", HbaVerdict::Trusted),
            ("192.0.2.1", true, "shop", HbaVerdict::Refused),
            ("192.0.2.1", true, "replication", HbaVerdict::Refused),
            ("192.0.2.1", true, "named", HbaVerdict::Unknown),
            ("192.0.2.1", true, "matched", HbaVerdict::Unknown),
            ("the proxy", false, "shop", HbaVerdict::Trusted),
        ] {
            let attempt =
                Attempt { address: address.parse().ok(), tls, database, user: "ann", replication: false };
            assert_eq!(hba.verdict(&attempt), expected, "{address} {tls} {database}");
        }
    }
}
