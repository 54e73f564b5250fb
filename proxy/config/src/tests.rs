//! Configuration files, URLs and addresses: the accepted forms, and the errors.

use super::{Account, CommitBy, Config, Database, Dialect, Flags, Isolation, SslMode, address};
use clap::{Args, FromArgMatches};

fn check(text: &str) -> Result<(), String> {
    toml::from_str::<Config>(text).map_err(|e| e.to_string())?.check()
}

const GOOD: &str = "[[database]]\nname='a'\nlisten='127.0.0.1:1'\nurl='mysql://u:p@h:3306'\n";

#[test]
fn mistakes_are_named() {
    assert_eq!(check(GOOD), Ok(()));
    for (text, names) in [
        ("", "no [[database]]"),
        (&GOOD.replace("name='a'", "name='a b'"), "database.name 'a b'"),
        (&GOOD.replace("mysql://u:p@h:3306", "h:3306"), "url: must be"),
        (&GOOD.replace("mysql:", "postgres:"), "names no database"),
        (&format!("{GOOD}{GOOD}"), "given twice"),
        (&format!("{GOOD}{}", GOOD.replace("'a'", "'b'")), "taken by another"),
        (&format!("defaults='0.8'\n{GOOD}"), "unknown defaults '0.8'"),
        (&format!("defaults=0.7\n{GOOD}"), "in quotes"),
        (&format!("{GOOD}defaults='0.7'"), "unknown field `defaults`"),
        (&format!("listn=1\n{GOOD}"), "listn"),
        (&format!("{GOOD}local_writes='maybe'\n"), "local_writes"),
        (&format!("{GOOD}trusted_owners=['app']\n"), "only to PostgreSQL"),
        (&format!("{GOOD}max_service_connections=2\n"), "max_service_connections: use 8"),
        (&format!("{GOOD}service_idle_timeout_s=0\n"), "service_idle_timeout_s: use 1"),
        (&format!("{GOOD}max_connections=0\n"), "max_connections: must be"),
        (&format!("{GOOD}allow_from=[]\n"), "allow_from is empty"),
        (&format!("{GOOD}allow_from=['10.0.0.0/33']\n"), "'10.0.0.0/33' is not"),
        (&format!("{GOOD}password_env='X'\n"), "keep one"),
        (&format!("{GOOD}require_tls=true\n[tls]\nenabled=false"), "require_tls needs"),
        (&format!("{GOOD}[tls]\nkey='k'"), "both certificate and key"),
        (&format!("lock_wait_timeout_ms=600001\n{GOOD}"), "lock_wait_timeout_ms"),
        (&format!("{GOOD}tenant='a b'\n"), "database 'a': tenant: invalid tenant name 'a b'"),
        (
            &GOOD.replace("listen=", "password_file='/nowhere'\nlisten=").replace(":p@", "@"),
            "password_file /nowhere",
        ),
    ] {
        let error = check(text).unwrap_err();
        assert!(error.contains(names), "{text}: {error}");
    }
}

#[test]
fn file_errors_do_not_print_values() {
    for (text, expected) in [
        ("max_rows = true\n", "line 1, max_rows: invalid type"),
        ("[[database]]\nurl = 'mysql://u:secret@h'\nlisten = 'secret'\n", "line 3, listen: "),
        ("\n\nurl = 'mysql://u:secret\n", "line 3, url: "),
        ("listn = 'secret'", "line 1: unknown field `listn`"),
        ("database = 'postgres://u:secret@h/db'", "line 1, database: invalid type: string, expected"),
        ("max_rows = 'a\", expected secret'", "line 1, max_rows: invalid type: string, expected"),
    ] {
        let error = toml::from_str::<Config>(text).unwrap_err();
        let said = super::without_values(text, &error);
        assert!(said.starts_with(expected) && !said.contains("secret"), "{text}: {said}");
    }
}

#[test]
fn debug_shows_no_password() {
    let config: Config = toml::from_str(GOOD).unwrap();
    assert!(!format!("{config:?}").contains("u:p"));
}

fn account(url: &str) -> Result<Account, String> {
    let environment = |name: &str| match name {
        "PASSWORD" => Some("100%41@/#".to_owned()),
        "URL" => Some("mysql://u:p@from-env\n".to_owned()),
        _ => None,
    };
    Database::for_test("a", url).account_in(&environment)
}

#[test]
fn urls_are_read_as_people_write_them() {
    for (url, expected) in [
        ("mysql://u:p@h", "u p h 3306 "),
        (" MariaDB://u:p@h:1/ ", "u p h 1 "),
        ("mysql+pymysql://u:p@h/shop?charset=utf8mb4", "u p h 3306 "),
        ("jdbc:mysql://h:1/shop?user=u&password=p@ss", "u p@ss h 1 "),
        ("mysql://u:p@[::1]", "u p ::1 3306 "),
        ("mysql://u:p@[::1]:1", "u p ::1 1 "),
        ("mysql://u:a#b/c?d@e:f g@h:1?ssl-mode=REQUIRED", "u a#b/c?d@e:f g h 1 "),
        ("mysql://u:a%23b%zz%@h", "u a#b%zz% h 3306 "),
        ("mysql://u@server:p@h", "u@server p h 3306 "),
        ("mysql://u@h", "u  h 3306 "),
        ("mysql://u:${PASSWORD}@h", "u 100%41@/# h 3306 "),
        ("${URL}", "u p from-env 3306 "),
        ("mysql://u:p@localhost?socket=/run/m.sock", "u p /run/m.sock 3306 "),
        ("postgresql://u:p@h/d%20b", "u p h 5432 d b"),
        ("postgres://u:p@/d?host=/run/pg&port=1", "u p /run/pg/.s.PGSQL.1 1 d"),
        ("postgres://u:p@%2Frun%2Fpg/d", "u p /run/pg/.s.PGSQL.5432 5432 d"),
        ("postgres://h?user=u&dbname=d&sslmode=require&channel_binding=require", "u  h 5432 d"),
    ] {
        let Account { dialect, user, password, host, port, database, socket, warning, .. } =
            account(url).unwrap();
        assert_eq!(format!("{user} {password} {host} {port} {database}"), expected, "{url}");
        assert_eq!(dialect == Dialect::Postgres, url.starts_with("postgres"), "{url}");
        assert_eq!((socket.is_some(), warning), (host.starts_with('/'), None), "{url}");
    }
    let released = account("mysql://u:p@h?pool_max=5&prefer_socket=false").unwrap();
    assert!(released.warning.unwrap().ends_with("pool_max, prefer_socket"));
}

#[test]
fn a_bad_url_is_explained_without_its_password() {
    for (url, cause) in [
        ("u:secret@tcp(h:1)/d", "must be mysql://"),
        ("oracle://u:secret@h", "unknown scheme"),
        ("mysql://u:secret@tcp(h:1)/d", "without tcp("),
        ("mysql://u:secret", "the @ is missing"),
        ("mysql://u:secret@h:70000", "the port is not"),
        ("mysql://u:secret@::1:3306", "in brackets"),
        ("mysql://u:secret@a,b", "several hosts"),
        ("mysql://u:secret@", "no host"),
        ("mysql://h", "no user"),
        ("mysql://u:secret%ff@h", "as %25"),
        ("mysql://u:${MISSING}@h", "MISSING is not set"),
        ("mysql://u:secret@h?ssl-mod=REQUIRED", "unknown parameter 'ssl-mod'"),
        ("mysql://u@h?password=a&secret", "as %26"),
        ("mysql://u:secret@h?ssl-mode=on", "sslmode must be"),
        ("mysql://u:secret@h?sslmode=require&ssl-mode=DISABLED", "contradicts"),
        ("mysql://u:secret@h?sslmode=disable&ssl=true", "contradicts"),
        ("mysql://u:secret@h?ssl-ca=/nowhere", "CA file /nowhere"),
        ("mysql://u:secret@h?ssl-cert=/nowhere", "client certificate /nowhere"),
        ("mysql://u:secret@h?ssl-key=/nowhere", "without its certificate"),
    ] {
        let error = account(url).err().unwrap();
        assert!(error.contains(cause) && !error.contains("secret"), "{url}: {error}");
    }
}

#[test]
fn tls_parameters_choose_the_mode() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, rcgen::generate_simple_self_signed([]).unwrap().cert.pem()).unwrap();
    for (parameters, mode) in [
        ("", SslMode::Prefer),
        ("ssl-mode=DISABLED&ssl-ca=CA", SslMode::Disable),
        ("useSSL=false", SslMode::Disable),
        ("sslmode=require&socket=/s", SslMode::Disable),
        ("sslMode=REQUIRED", SslMode::Require),
        ("tls=skip-verify", SslMode::Require),
        ("require_ssl=true&verify_ca=false", SslMode::Require),
        ("sslmode=require&sslrootcert=CA", SslMode::VerifyCa),
        ("ssl_ca=CA", SslMode::VerifyCa),
        ("ssl=true&ssl-ca=CA", SslMode::VerifyFull),
        ("ssl-mode=VERIFY_IDENTITY&ssl-ca=CA", SslMode::VerifyFull),
    ] {
        let url =
            format!("mysql://u@h?{}", parameters.replace("=CA", &format!("={}", file.path().display())));
        let tls = account(&url).unwrap().tls;
        assert_eq!(
            (tls.mode, tls.roots.len()),
            (mode, usize::from(mode >= SslMode::VerifyCa)),
            "{parameters}"
        );
        assert_eq!(tls.authenticates_server, mode >= SslMode::VerifyCa, "{parameters}");
    }
    let any_public_certificate = account("mysql://u@h?ssl-mode=VERIFY_CA");
    assert!(!any_public_certificate.is_ok_and(|account| account.tls.authenticates_server));
}

#[test]
fn addresses_and_networks_are_read_as_people_write_them() {
    for (text, expected) in [
        ("localhost:13306", "127.0.0.1:13306"),
        (" 13306", "127.0.0.1:13306"),
        (":13306", "0.0.0.0:13306"),
        ("*:13306", "0.0.0.0:13306"),
        ("[::1]:13306", "[::1]:13306"),
    ] {
        assert_eq!(address::parse(text).unwrap().to_string(), expected);
    }
    for text in ["127.0.0.1", "::1:13306", "http://127.0.0.1:7092", "localhost:70000"] {
        assert!(address::parse(text).unwrap_err().starts_with("expected host:port"), "{text}");
    }
    let text = format!("http = 7000\n{GOOD}allow_from = ['10.1.2.3/16, localhost', '192.0.2.7']");
    let config: Config = toml::from_str(&text).unwrap();
    let allowed = config.databases[0].access().allow_from.unwrap();
    let contains = |address: &str| allowed.contains(address.parse().unwrap());
    assert!(["10.1.9.9", "::ffff:10.1.9.9", "::1", "192.0.2.7"].into_iter().all(contains));
    assert!(!["10.2.0.1", "127.0.0.2", "192.0.2.8"].into_iter().any(contains));
}

/// `commit_by`, `isolation` and `strict`.
fn safety_settings(config: &Config) -> (CommitBy, Isolation, bool) {
    let rules = config.databases[0].write_rules();
    (config.commit_by, rules.isolation, rules.is_strict_by_default)
}

const SAFE: (CommitBy, Isolation, bool) = (CommitBy::Creator, Isolation::ReadCommitted, true);

/// A file with these keys at its top, and these in its section.
fn file_with(top: &str, keys: &str) -> Result<Config, String> {
    Config::parse(&format!("{top}\n[[database]]\nname='a'\nlisten=1\nurl='postgres://u@h/d'\n{keys}"))
}

fn from_flags(more: &[&str]) -> Result<Config, String> {
    let arguments = ["atone-proxy", "--database", "postgres://u@h/d"].iter().chain(more);
    let command = Flags::augment_args(clap::Command::new("atone-proxy"));
    let matches = command.try_get_matches_from(arguments).map_err(|error| error.to_string())?;
    Flags::from_arg_matches(&matches).unwrap().config()
}

#[test]
fn a_configuration_with_only_addresses_is_the_safe_one() {
    for config in [
        file_with("", ""),
        file_with("defaults='0.7'", "always_run_as_owner=true"),
        file_with("", "isolation='read_checked'"),
        file_with("", "isolation='read_speculative'"),
        from_flags(&[]),
        from_flags(&["--defaults", "0.7"]),
    ] {
        assert_eq!(safety_settings(&config.unwrap()), SAFE);
    }
}

#[test]
fn each_weaker_setting_is_chosen_by_its_own_key() {
    let settings = |top, keys| safety_settings(&file_with(top, keys).unwrap());
    assert_eq!(settings("commit_by='anyone'", ""), (CommitBy::Anyone, SAFE.1, SAFE.2));
    assert_eq!(settings("", "isolation='read_uncommitted'"), (SAFE.0, Isolation::ReadUncommitted, SAFE.2));
    assert_eq!(settings("", "strict=false"), (SAFE.0, SAFE.1, false));
}

#[test]
fn an_unsafe_value_is_refused_with_the_keys_to_set_instead() {
    for refused in [file_with("defaults='0.6'", ""), from_flags(&["--defaults", "0.6"])] {
        let error = refused.unwrap_err();
        for key in ["defaults", "commit_by", "strict = false", "trusted_owners"] {
            assert!(error.contains(key), "{error}");
        }
    }
    let error = file_with("", "always_run_as_owner=false").unwrap_err();
    assert!(
        error.starts_with("line 6, always_run_as_owner: ") && error.contains("trusted_owners"),
        "{error}"
    );
}
