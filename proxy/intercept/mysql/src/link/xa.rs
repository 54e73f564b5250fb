//! An XA transaction that the proxy has started on the client's connection, and the statements that end it.

use atone_protocol::{BranchId, Xid};
use atone_proxy_database::XaName;

pub(crate) struct OpenXa {
    pub xid: Xid,
    pub branch: BranchId,
    pub name: XaName,
}

impl OpenXa {
    /// The statements that prepare or commit it, each with its semicolon.
    pub(crate) fn end(&self, prepare: bool, mariadb: bool) -> String {
        let name = &self.name;
        match (prepare, mariadb) {
            (false, _) => format!("XA END {name}; XA COMMIT {name} ONE PHASE; "),
            (true, false) => format!("XA END {name}; XA PREPARE {name}; "),
            // Without this, MariaDB keeps the transaction in the session until that ends.
            (true, true) => {
                format!("XA END {name}; SET STATEMENT pseudo_slave_mode = 1 FOR XA PREPARE {name}; ")
            }
        }
    }
}
