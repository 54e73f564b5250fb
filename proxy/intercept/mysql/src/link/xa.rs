//! An XA transaction that the proxy has started on the client's connection, and the statements that end it.

use atone_protocol::{BranchId, Xid};
use atone_proxy_database::XaName;

/// The branch of a global transaction that the open XA transaction is, and its name on the server.
pub(crate) struct OpenXa {
    pub xid: Xid,
    pub branch: BranchId,
    pub name: XaName,
}

impl OpenXa {
    /// The statements that end the XA transaction, each with its semicolon. With `prepare` they prepare it, and otherwise they
    /// commit it in one phase.
    pub(crate) fn end(&self, prepare: bool, mariadb: bool) -> String {
        let name = &self.name;
        match (prepare, mariadb) {
            (false, _) => format!("XA END {name}; XA COMMIT {name} ONE PHASE; "),
            (true, false) => format!("XA END {name}; XA PREPARE {name}; "),
            // The prepared transaction must leave the session, so that the client can go on and the service account can finish
            // it. MariaDB detaches it only under `pseudo_slave_mode`, and would otherwise keep it until the session ends.
            (true, true) => {
                format!("XA END {name}; SET STATEMENT pseudo_slave_mode = 1 FOR XA PREPARE {name}; ")
            }
        }
    }
}
