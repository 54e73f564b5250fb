//! The host and TLS rules of MySQL and MariaDB accounts, from the grant tables.
//!
//! The server sees only the proxy's address and connection, so the proxy must apply these rules to each client itself. A `Login`
//! is one account with its rules. An `Account` is how the proxy itself connects to the server.

use super::{BackendError, Connector, MySql, close_quietly};
use atone_protocol::dyn_future;
use atone_proxy_config::Account;
use mysql_async::{Conn, prelude::Queryable};

/// Each row: user, host, needs TLS, needs a certificate, authenticates by socket, password hash, and whether the
/// server accepts only secure connections.
const MYSQL: &str = "SELECT User, Host, ssl_type <> '', ssl_type IN ('X509', 'SPECIFIED'), \
    plugin IN ('auth_socket', 'unix_socket'), COALESCE(authentication_string, ''), \
    @@global.require_secure_transport + 0 FROM mysql.user WHERE User NOT IN ('mysql.sys', 'mysql.session', 'mysql.infoschema')";
/// The same columns on MariaDB. They come from `global_priv`, because the view `mysql.user` shows only one of an account's
/// authentication methods. There, `ssl_type` is 1 for REQUIRE SSL, and higher if a certificate is required. `Host <> ''` leaves
/// out roles.
const MARIADB: &str = "SELECT User, Host, COALESCE(JSON_VALUE(Priv, '$.ssl_type'), 0) > 0, \
    COALESCE(JSON_VALUE(Priv, '$.ssl_type'), 0) > 1, \
    JSON_SEARCH(Priv, 'one', 'unix_socket') IS NOT NULL OR JSON_SEARCH(Priv, 'one', 'auth_socket') IS NOT NULL, \
    COALESCE(JSON_VALUE(Priv, '$.authentication_string'), ''), @@global.require_secure_transport + 0 \
    FROM mysql.global_priv WHERE Host <> '' AND User <> 'mariadb.sys'";

type Row = (Vec<u8>, Vec<u8>, bool, bool, bool, Vec<u8>, bool);

/// An account, other than the locked ones that the server makes for itself.
pub struct Login {
    /// Empty for an anonymous account.
    pub user: String,
    /// The host pattern.
    pub host: String,
    /// REQUIRE SSL, or more.
    pub requires_tls: bool,
    /// REQUIRE X509, ISSUER or SUBJECT.
    pub requires_certificate: bool,
    /// The account can authenticate by the operating system user of a Unix socket, without a password.
    pub by_socket: bool,
    /// The stored form of its password. Empty if it has none.
    pub password_hash: Vec<u8>,
    /// The server has `require_secure_transport`.
    pub secure_transport: bool,
}

impl MySql {
    /// The accounts that the server may choose for this user name. They are not cached, so that a changed rule holds
    /// at once.
    #[dyn_future]
    pub async fn logins(&self, user: &str) -> Result<Vec<Login>, BackendError> {
        if let Ok((mut conn, _)) = self.query_connection().await
            && let Ok(found) = read(&mut conn, self.mariadb, Some(user)).await
        {
            return Ok(found);
        }
        // The pools may lead to a former primary, and are closed to a read-only server. Clients must still be able to log in, so
        // read the rules on an extra connection, one login at a time.
        let connector = self.connector.get();
        let _turn = connector.unpooled_lookups.acquire().await;
        let mut conn = self.connector.get().connect().await?;
        let found = read(&mut conn, self.mariadb, Some(user)).await;
        close_quietly(conn).await;
        found.map_err(|error| self.wrap(error))
    }

    /// The names of the server's accounts, each as `user` and as `user@host`.
    pub async fn all_accounts(name: &str, account: &Account) -> Result<Vec<String>, BackendError> {
        let mut conn = Connector::new(name, account).connect().await?;
        let found = conn.query::<(String, String), _>("SELECT User, Host FROM mysql.user").await;
        close_quietly(conn).await;
        let found = found.map_err(|error| BackendError::database(name, error))?;
        Ok(found.into_iter().flat_map(|(user, host)| [format!("{user}@{host}"), user]).collect())
    }

    /// All accounts, for `doctor`. None if the server cannot be reached.
    pub async fn all_logins(name: &str, account: &Account) -> Option<Result<Vec<Login>, BackendError>> {
        let mut conn = Connector::new(name, account).connect().await.ok()?;
        let version: String = conn.query_first("SELECT VERSION()").await.ok()??;
        let found = read(&mut conn, version.contains("MariaDB"), None).await;
        close_quietly(conn).await;
        Some(found.map_err(|error| BackendError::database(name, error)))
    }
}

/// Reads all accounts, or those that a `user` may log in as. That includes the anonymous ones, whose name is empty.
async fn read(conn: &mut Conn, mariadb: bool, user: Option<&str>) -> Result<Vec<Login>, mysql_async::Error> {
    let hex = |user: &str| user.bytes().map(|byte| format!("{byte:02x}")).collect::<String>();
    let named = user.map(|user| format!(" AND User IN (_utf8mb4 x'{}', '')", hex(user))).unwrap_or_default();
    let rows: Vec<mysql_async::Row> =
        conn.query(format!("{}{named}", if mariadb { MARIADB } else { MYSQL })).await?;
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    let login = |row| {
        let (user, host, requires_tls, requires_certificate, by_socket, password_hash, secure_transport) =
            mysql_async::from_row_opt::<Row>(row)
                .map_err(|_| mysql_async::Error::Other("unexpected grant table".into()))?;
        let (user, host) = (text(user), text(host));
        Ok(Login {
            user,
            host,
            requires_tls,
            requires_certificate,
            by_socket,
            password_hash,
            secure_transport,
        })
    };
    rows.into_iter().map(login).collect()
}
