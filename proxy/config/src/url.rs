//! Parser for database URLs, in the forms that clients, frameworks and providers use.
//!
//! A general URL parser would cut a password at `#`, `/` or `?`. Here the password ends at the last `@` before the
//! parameters. No error quotes a value, because a misplaced one may be a password.

use super::Dialect;
use percent_encoding::percent_decode_str;
use std::collections::BTreeMap;

/// Looks up an environment variable.
pub(crate) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

const FORM: &str = "mysql://user:password@host:port or postgres://user:password@host:port/database";

/// A parameter that has an effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    User,
    Password,
    Host,
    Port,
    Database,
    Socket,
    SslMode,
    /// The trusted CA file: `sslrootcert` or `ssl-ca`.
    Authority,
    Certificate,
    PrivateKeyFile,
    ChannelBinding,
    /// `ssl=true`, `useSSL=true` and the like.
    Encrypt,
    VerifyCa,
    VerifyIdentity,
}

/// Parameter names, in lower case and without `-` and `_`.
const KEYS: [(Key, &[&str]); 14] = [
    (Key::User, &["user", "username"]),
    (Key::Password, &["password"]),
    (Key::Host, &["host"]),
    (Key::Port, &["port"]),
    (Key::Database, &["dbname", "database"]),
    (Key::Socket, &["socket", "unixsocket"]),
    (Key::SslMode, &["sslmode"]),
    (Key::Authority, &["sslca", "sslrootcert"]),
    (Key::Certificate, &["sslcert"]),
    (Key::PrivateKeyFile, &["sslkey"]),
    (Key::ChannelBinding, &["channelbinding"]),
    (Key::Encrypt, &["ssl", "tls", "usessl", "requiressl"]),
    (Key::VerifyCa, &["verifyca", "sslverifycert", "verifyservercertificate"]),
    (Key::VerifyIdentity, &["verifyidentity", "sslverifyidentity", "sslverifyservercert"]),
];

/// Driver settings that the proxy chooses itself. Applications' URLs often have them, so they cause only a warning.
const WITHOUT_EFFECT: &str = "absconnttl absconnttljitter allowpublickeyretrieval applicationname builtinroots \
    characterencoding charset clientencoding clientfoundrows collation compression connecttimeout connttl \
    enablecleartextplugin hostaddr inactiveconnectionttl keepalives keepalivesidle keepalivesinterval \
    keepalivesretries loadbalancehosts maxallowedpacket options parsetime poolmax poolmin prefersocket \
    resetconnection secureauth servertimezone sslnegotiation stmtcachesize targetsessionattrs tcpkeepalive \
    tcpnodelay tcpusertimeout ttlcheckinterval useunicode waittimeout";

/// A parsed URL.
pub struct Url {
    pub dialect: Dialect,
    values: BTreeMap<Key, String>,
    /// The names of the parameters that have no effect.
    pub without_effect: Vec<String>,
}

impl Url {
    /// Parses a URL. `${NAME}` in place of the whole text, or of one part or value, stands for that variable of the
    /// `environment`.
    pub fn parse(text: &str, environment: Environment<'_>) -> Result<Self, String> {
        let text = text.trim();
        let whole = variable(text, environment)?;
        let text = whole.as_deref().map_or(text, str::trim);
        let (scheme, rest) = text.split_once("://").ok_or_else(|| format!("must be {FORM}"))?;
        let dialect = dialect(scheme).ok_or_else(|| format!("must be {FORM}: unknown scheme"))?;
        let mut url = Self { dialect, values: BTreeMap::new(), without_effect: Vec::new() };

        // Split `user:password@host:port/database?parameters`, starting at the `@`.
        let (account, rest) = match rest[..parameters_start(rest)].rfind('@') {
            Some(at) => (&rest[..at], &rest[at + 1..]),
            None => ("", rest),
        };
        let (rest, parameters) = rest.split_once('?').unwrap_or((rest, ""));
        let (user, password) = account.split_once(':').unwrap_or((account, ""));
        if rest.starts_with("tcp(") || rest.starts_with("unix(") {
            return Err(format!("must be {FORM}, without tcp(…) or unix(…)"));
        }
        let (address, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (host, port) = host_and_port(address)?;
        let database = database.trim_end_matches('/');
        let parts = [
            (Key::User, user),
            (Key::Password, password),
            (Key::Host, host),
            (Key::Port, port),
            (Key::Database, database),
        ];
        for (key, text) in parts.into_iter().filter(|(_, text)| !text.is_empty()) {
            url.values.insert(key, decode(text, environment)?);
        }

        // Check the port before the parameters. If the `@` is missing, the password has been taken for the port.
        url.port()?;
        url.add_parameters(parameters, environment)?;
        Ok(url)
    }

    /// As in libpq, a parameter overrides the part of the URL that has the same meaning.
    fn add_parameters(&mut self, parameters: &str, environment: Environment<'_>) -> Result<(), String> {
        let mut given = BTreeMap::new();
        for parameter in parameters.split('&').filter(|parameter| !parameter.is_empty()) {
            let Some((name, value)) = parameter.split_once('=').filter(|(name, _)| is_name(name)) else {
                return Err("a parameter is not of the form name=value; write & in a value as %26".into());
            };
            let value = decode(value, environment)?;
            match key(name) {
                Some(key) => {
                    if given.insert(key, value.clone()).is_some_and(|earlier| earlier != value) {
                        return Err(format!("parameter '{name}' contradicts an earlier one; keep one"));
                    }
                }
                // The service account always uses UTF-8.
                None if normalized(name) == "charset" && normalized(&value).starts_with("utf8") => {}
                None if is_without_effect(name) => self.without_effect.push(name.to_owned()),
                None => {
                    let known = match self.dialect {
                        Dialect::MySql => "ssl-mode, ssl-ca, ssl-cert, ssl-key and socket",
                        Dialect::Postgres => {
                            "sslmode, sslrootcert, sslcert, sslkey, channel_binding and host"
                        }
                    };
                    return Err(format!("unknown parameter '{name}'; the parameters are {known}"));
                }
            }
        }
        self.values.extend(given.into_iter().filter(|(_, value)| !value.is_empty()));
        Ok(())
    }

    /// A part or parameter, decoded. It is never empty.
    pub fn get(&self, key: Key) -> Option<&str> {
        self.values.get(&key).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub fn port(&self) -> Result<u16, String> {
        let Some(port) = self.get(Key::Port) else {
            return Ok(match self.dialect {
                Dialect::MySql => 3306,
                Dialect::Postgres => 5432,
            });
        };
        let wrong = || format!("the port is not a number from 1 to 65535, or the @ is missing; use {FORM}");
        port.parse().ok().filter(|port| *port != 0).ok_or_else(wrong)
    }
}

/// A URL that was copied from an application, from which `first_file` writes a first configuration. It is split into what the
/// proxy understands and what only the application's driver does.
pub(crate) struct ApplicationUrl {
    /// The URL without its parameters.
    pub base: String,
    /// The parameters that have an effect, each as `name=value`.
    pub kept: Vec<String>,
    /// The names of the other parameters.
    pub dropped: Vec<String>,
    /// The schemas that a dropped parameter `schema` or `currentSchema` names. On PostgreSQL they are the default for the
    /// configuration's key `schemas`.
    pub schemas: Vec<String>,
}

impl ApplicationUrl {
    pub(crate) fn split(text: &str) -> Self {
        // A `?` before the `@` belongs to the password.
        let text = text.trim();
        let host_start = text[..parameters_start(text)].rfind('@').unwrap_or_default();
        let end = text[host_start..].find('?').map_or(text.len(), |at| host_start + at);
        let mut url =
            Self { base: text[..end].to_owned(), kept: Vec::new(), dropped: Vec::new(), schemas: Vec::new() };
        for parameter in
            text[end..].trim_start_matches('?').split('&').filter(|parameter| !parameter.is_empty())
        {
            match parameter.split_once('=') {
                Some((name, value)) if is_name(name) && key(name).is_none() => {
                    url.dropped.push(name.to_owned());
                    if matches!(normalized(name).as_str(), "schema" | "currentschema") {
                        let schemas = percent_decode_str(value).decode_utf8_lossy();
                        url.schemas.extend(schemas.split(',').map(str::to_owned));
                    }
                }
                // The parser reports a malformed one.
                Some(_) | None => url.kept.push(parameter.to_owned()),
            }
        }
        url
    }

    /// The URL for the proxy.
    pub(crate) fn text(&self) -> String {
        if self.kept.is_empty() {
            self.base.clone()
        } else {
            format!("{}?{}", self.base, self.kept.join("&"))
        }
    }
}

/// Accepts JDBC's prefix and SQLAlchemy's driver suffix.
fn dialect(scheme: &str) -> Option<Dialect> {
    let scheme = scheme.to_ascii_lowercase();
    match scheme.trim_start_matches("jdbc:").split('+').next()? {
        "mysql" | "mysql2" | "mariadb" => Some(Dialect::MySql),
        "postgres" | "postgresql" | "pgsql" => Some(Dialect::Postgres),
        _ => None,
    }
}

/// The offset of the first `?` that a known parameter follows. Any other `?` may be part of a password.
fn parameters_start(text: &str) -> usize {
    let known = |at: &usize| {
        text[at + 1..].split_once('=').is_some_and(|(name, _)| key(name).is_some() || is_without_effect(name))
    };
    text.match_indices('?').map(|(at, _)| at).find(known).unwrap_or(text.len())
}

fn host_and_port(address: &str) -> Result<(&str, &str), String> {
    if address.contains(',') {
        return Err("it names several hosts; give the one address that leads to the primary".into());
    }
    if let Some(rest) = address.strip_prefix('[') {
        let wrong = || "an IPv6 address must be written as [::1] or [::1]:port".to_owned();
        let (host, port) = rest.split_once(']').ok_or_else(wrong)?;
        return Ok((host, if port.is_empty() { port } else { port.strip_prefix(':').ok_or_else(wrong)? }));
    }
    if address.matches(':').count() > 1 {
        return Err("put an IPv6 address in brackets, as in [::1]:5432".into());
    }
    Ok(address.split_once(':').unwrap_or((address, "")))
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
}

/// In lower case, without `-` and `_`.
pub(crate) fn normalized(text: &str) -> String {
    text.replace(['-', '_'], "").to_ascii_lowercase()
}

fn key(name: &str) -> Option<Key> {
    let name = normalized(name);
    KEYS.iter().find(|(_, names)| names.contains(&name.as_str())).map(|(key, _)| *key)
}

fn is_without_effect(name: &str) -> bool {
    let name = normalized(name);
    WITHOUT_EFFECT.split(' ').any(|known| known == name)
}

/// The variable's value, if the whole text is `${NAME}`.
fn variable(text: &str, environment: Environment<'_>) -> Result<Option<String>, String> {
    let name = text.strip_prefix("${").and_then(|rest| rest.strip_suffix('}'));
    let name = name.filter(|name| name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_'));
    name.map(|name| environment(name).ok_or_else(|| format!("the environment variable {name} is not set")))
        .transpose()
}

/// A variable's value is taken literally. In other text, a `%` without two hex digits stands for itself.
fn decode(text: &str, environment: Environment<'_>) -> Result<String, String> {
    if let Some(value) = variable(text, environment)? {
        return Ok(value);
    }
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(Into::into).map_err(|_| "a % sequence is not UTF-8; write a literal % as %25".into())
}
