//! The SASL mechanism and account with which the coordinator logs in to a Kafka *target*, a broker that its configuration names.

use rsasl::prelude::{Mechname, SASLClient, SASLConfig, Session};
use std::io;
use std::sync::Arc;

const MECHANISMS: [&str; 3] = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"];

pub(crate) struct Login {
    pub mechanism: &'static str,
    account: Arc<SASLConfig>,
}

impl Login {
    /// Checks the target's key `sasl` (`mechanism`), and its user and password (`account`). `Ok(None)` if neither is given, so
    /// the target needs no login.
    pub(crate) fn new(
        mechanism: Option<&str>,
        account: Option<(String, String)>,
    ) -> Result<Option<Self>, String> {
        let Some((user, password)) = account else {
            let why = "sasl: needs a user in the URL, and secret_file or secret_env";
            return if mechanism.is_none() { Ok(None) } else { Err(why.into()) };
        };
        let mechanism = MECHANISMS
            .into_iter()
            .find(|known| mechanism.is_some_and(|name| name.eq_ignore_ascii_case(known)))
            .ok_or("sasl: must be PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512")?;
        let account =
            SASLConfig::with_credentials(None, user, password).map_err(|error| format!("sasl: {error}"))?;
        Ok(Some(Self { mechanism, account }))
    }

    /// Begins an exchange.
    pub(crate) fn start(&self) -> io::Result<Session> {
        let name = Mechname::parse(self.mechanism.as_bytes()).map_err(io::Error::other)?;
        SASLClient::new(self.account.clone())
            .start_suggested(&[name])
            .map_err(|error| io::Error::other(error.to_string()))
    }
}
