//! The file that `atone init` writes. It has the safe choice for each setting.

use super::{
    Dialect, Flags,
    database::{environment, is_local},
    url::{ApplicationUrl, Key, Url},
};
use std::{net::IpAddr, path::Path};
use toml::{Table, Value};

const FILE_START: &str = r#"# The configuration of atone-proxy. docs/configuration.md describes all keys.

# Without coordinators, the proxy runs its own. Several proxies need a cluster of atone-tc.
# coordinators = ["tc1:8091", "tc2:8091", "tc3:8091"]
# The embedded coordinator's log, which records what is committed. Keep it on a lasting disk.
data_dir = "atone-data"
# Health and metrics.
# http = "127.0.0.1:7092"
# The embedded coordinator's console and API.
# coordinator_http = "127.0.0.1:7091"
# The hashes of the tokens that the embedded coordinator's API and console accept.
"#;

/// The keys of a `[[database]]` section in the order in which they are written, each with the comment above it.
const SECTION_KEYS: [(&str, &str); 5] = [
    ("name", "The first start records it in the database. It cannot change afterwards."),
    ("listen", "Applications connect here, with their own accounts. Use 0.0.0.0 to admit other machines."),
    (
        "url",
        "The server and the proxy's service account. With sslmode=verify-full, add sslrootcert=FILE for a private CA.",
    ),
    ("password_env", "The variable that holds the account's password."),
    (
        "schemas",
        "Global transactions can write only these, so the service account needs no right to write others.",
    ),
];

const SECTION_END: &str = r#"# "at", "xa" or "auto": see docs/choosing-a-mode.md.
# mode = "at"
# Tables that are never locked or undone. `atone check` suggests some.
# exclude_tables = ["sessions"]
"#;

/// A first configuration file.
pub struct FirstFile {
    /// Its text, with comments.
    pub text: String,
    /// What the user should know about the changes to the URLs.
    pub notes: Vec<String>,
}

impl FirstFile {
    /// Builds the file for the databases in `flags`. Without `schemas`, each section gets those that its URL names. `tokens_file`
    /// is the file with the hashes of the tokens for the embedded coordinator's API.
    pub fn new(flags: &Flags, schemas: &[String], tokens_file: &Path) -> Result<Self, String> {
        // `sections` builds a `[[database]]` section for each `--database`. The user may give an application's URL, so the
        // closure removes the parameters that only a driver understands. It keeps each split URL for `add_section`.
        let mut urls = Vec::new();
        let sections = flags.sections(|text| {
            let url = ApplicationUrl::split(text);
            let text = url.text();
            urls.push(url);
            text
        })?;
        let tokens_file = Value::from(tokens_file.display().to_string());
        let mut file = Self {
            text: format!("{FILE_START}coordinator_tokens_file = {tokens_file}\n"),
            notes: Vec::new(),
        };
        for (section, url) in sections.into_iter().zip(urls) {
            file.add_section(section, url, schemas)?;
        }
        Ok(file)
    }

    /// Appends one `[[database]]` section. `url` is that section's URL as the user has given it, split into the parameters that
    /// the proxy keeps and those that it drops.
    fn add_section(
        &mut self,
        mut section: Table,
        mut url: ApplicationUrl,
        schemas: &[String],
    ) -> Result<(), String> {
        let parsed = Url::parse(&url.text(), &environment)?;
        if !url.dropped.is_empty() {
            let name = section["name"].as_str().unwrap_or_default();
            self.notes.push(format!(
                "database '{name}': left out parameters that only a driver understands: {}",
                url.dropped.join(", ")
            ));
        }

        // Verify a remote server's certificate, unless the URL has its own choice of TLS, such as `sslmode` or `useSSL`. A URL
        // without `://` is a whole `${VARIABLE}`, to which nothing can be appended.
        let is_remote =
            parsed.get(Key::Socket).is_none() && parsed.get(Key::Host).is_some_and(|host| !is_local(host));
        let has_choice = [Key::SslMode, Key::Encrypt, Key::VerifyCa, Key::VerifyIdentity]
            .iter()
            .any(|key| parsed.get(*key).is_some());
        if is_remote && !has_choice && url.base.contains("://") {
            // A service that is reached by its IP address, such as Cloud SQL, has a CA for each server, and no host in its
            // certificate. `Key::Authority` is the URL's CA file.
            let is_address = parsed.get(Key::Host).is_some_and(|host| host.parse::<IpAddr>().is_ok());
            let mode =
                if is_address && parsed.get(Key::Authority).is_some() { "verify-ca" } else { "verify-full" };
            if is_address {
                let name = section["name"].as_str().unwrap_or_default();
                self.notes.push(format!(
                    "database '{name}': its url has sslmode={mode}. Use verify-full if the server's certificate names its address. \
                     Otherwise, as on Cloud SQL, use verify-ca, with the server's own CA in sslrootcert"
                ));
            }
            url.kept.push(format!("sslmode={mode}"));
            section.insert("url".into(), url.text().into());
        }

        // Limit the service account to the given schemas, or else to those that the URL names. On PostgreSQL, those come from a
        // driver's parameter `schema` or `currentSchema`.
        let schemas = match parsed.dialect {
            _ if !schemas.is_empty() => schemas.to_vec(),
            Dialect::MySql => Vec::from_iter(parsed.get(Key::Database).map(str::to_owned)),
            Dialect::Postgres => url.schemas,
        };
        if !schemas.is_empty() {
            section.insert("schemas".into(), schemas.into());
        }

        self.text.push_str("\n[[database]]\n");
        for (key, comment) in SECTION_KEYS {
            self.text.extend(section.get(key).map(|value| format!("# {comment}\n{key} = {value}\n")));
        }
        self.text.push_str(SECTION_END);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args, FromArgMatches};

    #[test]
    fn a_remote_server_is_verified_and_a_drivers_parameters_are_dropped() {
        for (given, written) in [
            (
                "postgres://u:p?w@db.example/shop?schema=public",
                "postgres://u:p?w@db.example/shop?sslmode=verify-full",
            ),
            (
                "jdbc:mysql://db.example/shop?user=u&loc=Local",
                "jdbc:mysql://db.example/shop?user=u&sslmode=verify-full",
            ),
            (
                "postgres://u@db.example/shop?pgbouncer=true&sslmode=require",
                "postgres://u@db.example/shop?sslmode=require",
            ),
            (
                "postgres://u@192.0.2.7/shop?sslrootcert=ca.pem",
                "postgres://u@192.0.2.7/shop?sslrootcert=ca.pem&sslmode=verify-ca",
            ),
            ("postgres://u@192.0.2.7/shop", "postgres://u@192.0.2.7/shop?sslmode=verify-full"),
            ("mysql://u@[::1]?parseTime=True", "mysql://u@[::1]"),
        ] {
            let matches = Flags::augment_args(clap::Command::new("atone")).get_matches_from([
                "atone",
                "--database",
                given,
            ]);
            let file = FirstFile::new(&Flags::from_arg_matches(&matches).unwrap(), &[], Path::new("tokens"))
                .unwrap();
            assert_eq!(file.text.parse::<Table>().unwrap()["database"][0]["url"].as_str(), Some(written));
            assert_eq!(file.notes.len(), 1);
        }
    }
}
