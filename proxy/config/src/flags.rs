//! A configuration from command-line flags, for a start without a file.

use super::{
    Config, Dialect, address,
    database::environment,
    fixed_keys::Defaults,
    url::{Key, Url},
};
use std::{net::SocketAddr, path::PathBuf};
use toml::{Table, Value};

/// The flags that stand in for a configuration file.
#[derive(clap::Args)]
pub struct Flags {
    /// Serve this database without a configuration file: mysql://user:password@host:port or
    /// postgres://user:password@host:port/database. May be repeated. The default NAME is "mysql", or the PostgreSQL
    /// database's name. Without a password in the URL, MYSQL_PWD or PGPASSWORD is used.
    #[arg(long, value_name = "[NAME=]URL")]
    database: Vec<String>,
    /// Accepts only 0.7, whose values apply anyway.
    #[arg(long, hide = true, value_name = "RELEASE", requires = "database", value_parser = Defaults::parse)]
    defaults: Option<Defaults>,
    /// Where applications connect, once for each --database. The default is 127.0.0.1:13306 for MySQL and
    /// 127.0.0.1:15432 for PostgreSQL, and the next port for each further database.
    #[arg(long, value_name = "ADDRESS", requires = "database", value_parser = address::parse)]
    listen: Vec<SocketAddr>,
    /// The address for health and metrics [default: 127.0.0.1:7092].
    #[arg(long, value_name = "ADDRESS", requires = "database", value_parser = address::parse)]
    http: Option<SocketAddr>,
    /// The address of the embedded coordinator's HTTP API [default: 127.0.0.1:7091].
    #[arg(long, value_name = "ADDRESS", requires = "database", value_parser = address::parse)]
    coordinator_http: Option<SocketAddr>,
    /// The directory for the embedded coordinator and the proxy's certificate [default: ./atone-data].
    #[arg(long, value_name = "DIR", requires = "database")]
    data_dir: Option<PathBuf>,
}

impl Flags {
    /// Builds a `[[database]]` section for each `--database`. `adapt` may change each URL before it is parsed.
    pub(crate) fn sections(&self, mut adapt: impl FnMut(&str) -> String) -> Result<Vec<Table>, String> {
        if !self.listen.is_empty() && self.listen.len() != self.database.len() {
            return Err("give --listen once for each --database, or not at all".into());
        }

        // The next default ports for MySQL and for PostgreSQL.
        let mut ports = (13306.., 15432..);
        let mut databases = Vec::new();
        for (index, argument) in self.database.iter().enumerate() {
            // Split `NAME=URL`. An `=` after a `:`, `@` or `/` belongs to the URL.
            let (name, text) = match argument.split_once('=') {
                Some((name, text)) if !name.contains([':', '@', '/']) => (Some(name), text),
                _ => (None, argument.as_str()),
            };
            let text = adapt(text);
            let url =
                Url::parse(&text, &environment).map_err(|what| format!("database {}: {what}", index + 1))?;

            // Choose the dialect's defaults for the name, the port and the password variable.
            let (default_name, port, variable) = match url.dialect {
                Dialect::MySql => ("mysql", ports.0.next(), "MYSQL_PWD"),
                Dialect::Postgres => {
                    (url.get(Key::Database).unwrap_or("postgres"), ports.1.next(), "PGPASSWORD")
                }
            };
            let default_name = default_name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_");
            let name = name.map_or(default_name, str::to_owned);
            if databases.iter().any(|database: &Table| database["name"].as_str() == Some(&name)) {
                return Err(format!("two databases are named '{name}'; give each as NAME=URL"));
            }
            let listen = self.listen.get(index).map(ToString::to_string);
            databases.push(table([
                ("name", Some(name)),
                ("listen", listen.or(port.map(|port: u16| format!("127.0.0.1:{port}")))),
                ("url", Some(text)),
                (
                    "password_env",
                    environment(variable)
                        .filter(|_| url.get(Key::Password).is_none())
                        .map(|_| variable.into()),
                ),
            ]));
        }
        Ok(databases)
    }

    /// The configuration, with defaults for all other keys.
    pub fn config(&self) -> Result<Config, String> {
        let mut keys = table([
            ("http", self.http.map(|address| address.to_string())),
            ("coordinator_http", self.coordinator_http.map(|address| address.to_string())),
        ]);
        keys.insert("database".into(), self.sections(str::to_owned)?.into());
        let mut config: Config =
            keys.try_into().map_err(|error: toml::de::Error| error.message().to_owned())?;
        if let Some(directory) = &self.data_dir {
            config.data_dir.clone_from(directory);
        }
        config.check()?;
        Ok(config)
    }
}

/// A TOML table of those keys that have a value.
fn table<const N: usize>(keys: [(&str, Option<String>); N]) -> Table {
    keys.into_iter().filter_map(|(key, value)| Some((key.to_owned(), Value::String(value?)))).collect()
}
