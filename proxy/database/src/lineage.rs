//! The lineage: a database's random identity. The first proxy generates it and stores it in `atone.lineage`,
//! so replicas and backups inherit it.

use crate::BackendError;
use atone_protocol::Lineage;

/// Parses the lineage of the resource `name`. `said` is the value in `atone.lineage`, if that has a row.
pub(crate) fn read(name: &str, said: Option<&str>) -> Result<Lineage, BackendError> {
    let misconfigured = |what: String| BackendError::misconfigured(name, what);
    let said = said
        .ok_or_else(|| misconfigured("atone.lineage is empty, so the server cannot be identified".into()))?;
    said.parse().map_err(|error| misconfigured(format!("atone.lineage is damaged: {error}")))
}

/// Checks that a new server at the database's address, as after a failover, has the lineage `ours`. `said` is the value in that
/// server's `atone.lineage`, if it has one.
pub(crate) fn same(name: &str, ours: Lineage, said: Option<&str>) -> Result<(), BackendError> {
    let Some(said) = said else {
        let what = format!(
            "it has no table atone.lineage, so it is not a replica or recent backup of the previous \
                 server. To use it as a new server, restart this proxy, which assigns it an identity. If \
                 it is a restore of the previous server, then also run UPDATE atone.lineage SET lineage = \
                 '{ours}' in it and restart once more"
        );
        return Err(BackendError::misconfigured(name, what));
    };
    match read(name, Some(said))? {
        found if found == ours => Ok(()),
        found => Err(BackendError::misconfigured(
            name,
            format!(
                "it is a different server (identity {found}) from the previous one (identity \
                     {ours}), with the same resource name. To keep both, rename one; if it has replaced \
                     the other, restart this proxy"
            ),
        )),
    }
}
