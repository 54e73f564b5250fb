//! Checks of what surrounds a PostgreSQL database: connection poolers in front of it, and logical replication
//! behind it.

use super::{BackendError, Connector};
use crate::Finding;
use tokio_postgres::Client;

/// Fails if clients share server connections. Session settings and locks would then move between them. `first` is an open
/// connection, `connector` opens a second one, and `name` is the database's name for the error.
pub(super) async fn check_pooler(
    first: &Client,
    connector: &Connector,
    name: &str,
) -> Result<(), BackendError> {
    let second = connector.connect().await?;
    let mut pids = [0; 5];
    // A pooler reuses either the last server connection or the next one. This order reveals both.
    for (pid, client) in pids.iter_mut().zip([first, first, &second, &second, first]) {
        let row = client.query_typed_one("SELECT pg_catalog.pg_backend_pid()", &[]).await;
        *pid = row
            .and_then(|row| row.try_get::<_, i32>(0))
            .map_err(|error| BackendError::database(name, error))?;
    }

    // Without a pooler, each of the two connections always gets the same process, and these differ.
    let [one, _, other, ..] = pids;
    if one != other && pids == [one, one, other, other, one] {
        return Ok(());
    }
    let what = "its address leads to a connection pooler in transaction or statement mode, such as PgBouncer, but \
        the proxy needs whole sessions. Point url at the server itself, and put the pooler in front of the proxy";
    Err(BackendError::misconfigured(name, what))
}

/// The publications that include the schema `atone`, or would once it is created.
pub(super) struct Publications {
    /// Their names, separated by commas. `None` if there are none.
    names: Option<String>,
    /// The proxy's tables exist already.
    created: bool,
}

impl Publications {
    pub(crate) async fn read(client: &Client, name: &str) -> Result<Self, BackendError> {
        let query = "SELECT string_agg(quote_ident(pubname), ', ' ORDER BY pubname), \
            to_regclass('atone.resource') IS NOT NULL FROM pg_publication WHERE puballtables \
            OR oid IN (SELECT pnpubid FROM pg_publication_namespace WHERE pnnspid = to_regnamespace('atone'))";
        let row = client.query_typed_one(query, &[]).await;
        let read = row.and_then(|row| Ok(Self { names: row.try_get(0)?, created: row.try_get(1)? }));
        read.map_err(|error| BackendError::database(name, error))
    }

    /// Makes `check` treat the proxy's tables as not yet created, because one more is about to be added.
    pub(crate) fn before_new_table(self) -> Self {
        Self { created: false, ..self }
    }

    /// Fails if a publication would include tables that the proxy is about to create. A subscriber that lacks those tables would
    /// stop. `allowed` is the setting `allow_publication`, with which the operator accepts that.
    pub(crate) fn check(&self, name: &str, allowed: bool) -> Result<(), BackendError> {
        let Some(names) = self.names.as_ref().filter(|_| !self.created && !allowed) else { return Ok(()) };
        let what = format!(
            "publication {names} (FOR ALL TABLES, or of the schema atone) would include the proxy's tables, and \
             a subscriber that lacks them stops. Nothing was created. Replace it with a publication FOR TABLES \
             IN SCHEMA of your own schemas. Or set allow_publication = true, start the proxy, and copy the \
             output of pg_dump --schema-only --schema=atone to each subscriber"
        );
        Err(BackendError::misconfigured(name, what))
    }

    /// The result of `check` for `atone doctor`. If the published tables exist already, it is only a note.
    pub(crate) fn finding(&self, name: &str, allowed: bool) -> Finding {
        match (self.check(name, allowed), &self.names) {
            (Ok(()), Some(names)) if !allowed => Finding::Note(format!(
                "database '{name}': publication {names} includes the schema atone, and a subscriber that lacks its \
                 tables stops. Copy the output of pg_dump --schema-only --schema=atone to each subscriber, then \
                 set allow_publication = true"
            )),
            (checked, _) => {
                Finding::of(name, checked, "no publication includes the schema atone by accident")
            }
        }
    }
}
