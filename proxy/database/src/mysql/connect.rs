//! How the service account connects to MySQL and MariaDB: the driver's options, TLS, and the settings of each new connection.

use super::{BackendError, CONNECT_TIMEOUT};
use atone_proxy_config::{Account, ServerTls, SslMode};
use atone_proxy_io::net::server_tls;
use futures_util::FutureExt;
use mysql_async::{ClientIdentity, Conn, DriverError, Error, IoError, OptsBuilder, SslOpts};
use std::{
    io,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::Semaphore;

/// The session settings of a service connection:
///
/// * An undo must restore values exactly. So the time zone is UTC, strict mode is off, and zero dates and zero keys are kept. On
///   MariaDB a stored row may violate a CHECK, so those checks are off.
/// * Row lock waits are short.
/// * The catalog shows the primary keys that MySQL generates invisibly (`gipk`).
/// * The others override defaults that the server may have, such as a limit on the rows of a SELECT.
///
/// Only MariaDB runs what is in `/*M! … */`, and only MySQL from 8.0.30 what is in `/*!80030 … */`.
const SETUP: [&str; 3] = [
    // A reset reverts the connection to the server's character set.
    "SET NAMES utf8mb4 COLLATE utf8mb4_general_ci",
    "SET SESSION time_zone = '+00:00', sql_mode = 'NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES', \
     innodb_lock_wait_timeout = 3, foreign_key_checks = 1, unique_checks = 1, sql_safe_updates = 0, autocommit = 1, \
     sql_quote_show_create = 1, sql_select_limit = 18446744073709551615 /*M! , check_constraint_checks = 0 */ \
     /*!80030 , show_gipk_in_create_table_and_information_schema = ON */",
    "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
];

/// The idle time before TCP keepalive probes start.
const DEAD_AFTER: Duration = Duration::from_secs(10);

/// A workaround for `sslmode=verify-ca`, which checks the certificate's chain but must accept any host name.
///
/// When it is told to skip the check of the name, mysql_async ignores each TLS error whose text contains this word. The errors of
/// rustls do not contain it, but an error about the name quotes the name that was expected. So the proxy makes this word the
/// expected name. rustls checks the name after the chain, so such an error means that the chain is valid.
const ANY_NAME: &str = "NotValidForName";

/// Opens service connections to one address.
#[derive(Clone)]
pub(super) struct Connector {
    /// The database's name in the configuration, for errors.
    name: String,
    account: Arc<Account>,
    /// The driver's options without TLS. Neither these nor `encrypted` have the password, which is fetched for each use.
    plain: OptsBuilder,
    encrypted: OptsBuilder,
    /// Whether connections use TLS. The driver has no `sslmode=prefer`, so `connect` tries both ways and keeps the result here.
    uses_tls: Arc<AtomicBool>,
    /// A client's login needs the rules of its account from the server. When the pools are unavailable, it reads them on an extra
    /// connection. This semaphore allows one such connection at a time.
    pub(super) unpooled_lookups: Arc<Semaphore>,
}

impl Connector {
    pub(crate) fn new(name: &str, account: &Account) -> Self {
        let (plain, mode) = (options(account), account.tls.mode);
        // A cloud provider's server asks in clear text for its login token (IAM). Only a server whose certificate is verified
        // gets it.
        let encrypted = plain
            .clone()
            .ssl_opts(ssl_options(&account.tls))
            .enable_cleartext_plugin(account.tls.authenticates_server);
        let uses_tls = Arc::new(AtomicBool::new(mode != SslMode::Disable));
        Self {
            name: name.to_owned(),
            account: Arc::new(account.clone()),
            plain,
            encrypted,
            uses_tls,
            unpooled_lookups: Arc::new(Semaphore::new(1)),
        }
    }

    /// A new connection outside any pool.
    pub(crate) async fn connect(&self) -> Result<Conn, BackendError> {
        if self.account.tls.mode != SslMode::Prefer {
            return connected(|| Conn::new(self.options()), &self.name).await;
        }
        let prefer = || async {
            // The server logs each abandoned handshake. So if the server had no TLS last time, a plain connection is tried first,
            // and TLS only if that fails.
            if !self.uses_tls.load(Relaxed)
                && let Ok(conn) = Conn::new(self.with_password(&self.plain)).await
            {
                return Ok(conn);
            }
            match Conn::new(self.with_password(&self.encrypted)).await {
                Err(error) if is_about_tls(&error) => {
                    let conn = Conn::new(self.with_password(&self.plain)).await?;
                    self.uses_tls.store(false, Relaxed);
                    Ok(conn)
                }
                result => result.inspect(|_| self.uses_tls.store(true, Relaxed)),
            }
        };
        connected(prefer, &self.name).await
    }

    /// The options for a pool. They fit the server that [`Self::connect`] reached last.
    pub(crate) fn options(&self) -> OptsBuilder {
        self.with_password(if self.uses_tls.load(Relaxed) { &self.encrypted } else { &self.plain })
    }

    pub(crate) fn password(&self) -> String {
        self.account.current_password()
    }

    fn with_password(&self, options: &OptsBuilder) -> OptsBuilder {
        options.clone().pass(Some(self.password()))
    }
}

/// Whether the server offers no TLS or the TLS handshake has failed, so that a plain connection may still work.
fn is_about_tls(error: &Error) -> bool {
    match error {
        Error::Driver(DriverError::NoClientSslFlagFromServer) | Error::Io(IoError::Tls(_)) => true,
        Error::Io(IoError::Io(error)) => error.kind() == io::ErrorKind::InvalidData,
        _ => false,
    }
}

fn ssl_options(tls: &ServerTls) -> SslOpts {
    let identity =
        tls.identity.clone().map(|own| ClientIdentity::new(own.chain_pem.into(), own.key_pem.into()));
    atone_protocol::tls::install_provider();
    let options = SslOpts::default().with_client_identity(identity);
    if tls.mode < SslMode::VerifyCa {
        return options.with_danger_accept_invalid_certs(true);
    }
    let any_name = tls.mode == SslMode::VerifyCa;
    options
        .with_disable_built_in_roots(true)
        .with_root_certs(tls.roots.iter().map(|root| root.to_vec().into()).collect())
        .with_danger_skip_domain_validation(any_name)
        .with_danger_tls_hostname_override(any_name.then_some(ANY_NAME))
}

fn options(account: &Account) -> OptsBuilder {
    OptsBuilder::default()
        .ip_or_hostname(account.host.clone())
        .tcp_port(account.port)
        .socket(account.socket.as_ref().map(|path| path.display().to_string()))
        .user(Some(account.user.clone()))
        .prefer_socket(false)
        .tcp_nodelay(true)
        .tcp_keepalive(Some(DEAD_AFTER))
        .setup(SETUP.to_vec())
}

/// Sends COM_QUIT, because the server logs aborted connections.
pub(super) async fn close_quietly(conn: Conn) {
    let _ = tokio::time::timeout(CONNECT_TIMEOUT, conn.disconnect()).await;
}

/// Runs `connect` with a timeout, repeats it if the driver panics, and converts its error. `name` names the database in errors.
pub(super) async fn connected<F: Future<Output = Result<Conn, Error>>>(
    connect: impl Fn() -> F,
    name: &str,
) -> Result<Conn, BackendError> {
    // The driver drops a final zero byte of the server's random challenge, and then panics if the account uses MariaDB's
    // authentication plugin `parsec`. That hits one login of 256, and the next attempt gets another challenge.
    const ATTEMPTS: usize = 3;
    let connecting = async {
        for _ in 0..ATTEMPTS {
            if let Ok(result) = AssertUnwindSafe(connect()).catch_unwind().await {
                return result;
            }
        }
        Err(io::Error::other("the driver has failed during authentication").into())
    };
    match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(conn)) => Ok(conn),
        Ok(Err(Error::Other(other))) if other.is::<ServerChanged>() => {
            Err(BackendError::ServerChanged(name.to_owned()))
        }
        Ok(Err(Error::Driver(DriverError::NoClientSslFlagFromServer))) => {
            Err(BackendError::database(name, Error::from(io::Error::other(server_tls::NOT_OFFERED))))
        }
        Ok(Err(Error::Io(IoError::Io(error)))) => {
            Err(BackendError::database(name, Error::from(server_tls::explain(error))))
        }
        Ok(Err(source)) => Err(BackendError::database(name, source)),
        Err(_) => Err(BackendError::Timeout(name.to_owned())),
    }
}

/// A new connection reached a different server than expected, as after a failover. `super::server` passes this error through the
/// driver, and `connected` converts it.
#[derive(Debug, thiserror::Error)]
#[error("the address now leads to a different server")]
pub(super) struct ServerChanged;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_of_the_driver_fails_only_its_connection() {
        assert!(connected(|| async { panic!("a short challenge") }, "orders").await.is_err());
    }

    #[tokio::test]
    async fn a_login_is_repeated_after_a_panic_of_the_driver() {
        let has_panicked = AtomicBool::new(false);
        let connect = || async {
            assert!(has_panicked.swap(true, Relaxed), "a short challenge");
            Err(io::Error::other("the second attempt").into())
        };
        let error = connected(connect, "orders").await.unwrap_err();
        assert!(error.to_string().contains("the second attempt"), "{error}");
    }
}
