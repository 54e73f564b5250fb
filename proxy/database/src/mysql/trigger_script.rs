//! The script of `atone check --sql`, which converts refused triggers. It is input for the `mysql` client.
//!
//! A trigger is *refused* if an undo must not fire it. The script drops it and creates it again in another form: with a test that
//! makes it skip the undo, or as an AFTER trigger.

use super::{Connector, MySql, close_quietly};
use crate::catalog::triggers::Conversion;
use crate::{BackendError, Trigger, catalog::trigger_definition::TriggerSettings};
use atone_proxy_config::Account;
use atone_sql::{
    mysql::sql::{hex, identifier},
    table::Table,
};
use mysql_async::{Conn, prelude::Queryable};

impl MySql {
    /// The script that converts these triggers of these tables. Like a dump, it has each definition in its own character set.
    pub async fn conversion_script(
        name: &str,
        account: &Account,
        tables: &[(&Table, Vec<(&Trigger, Conversion)>)],
    ) -> Result<Vec<u8>, BackendError> {
        let mut conn = Connector::new(name, account).connect().await?;
        let mut script = Vec::new();
        for (table, triggers) in tables {
            // Under the lock, no write can pass between a DROP and its CREATE.
            let schema = identifier(&table.schema);
            let lock = format!(
                "SET NAMES utf8mb4;\nUSE {schema};\nLOCK TABLES {} WRITE;\n",
                identifier(&table.name)
            );
            script.extend(lock.bytes());
            for (trigger, how) in triggers {
                let statements = conversion(&mut conn, trigger, *how).await;
                script.extend(statements.map_err(|source| BackendError::database(name, source))?);
            }
            script.extend(b"UNLOCK TABLES;\n\n");
        }
        close_quietly(conn).await;
        script.extend(b"SET NAMES utf8mb4;\nSET SESSION sql_mode = DEFAULT;\n");
        Ok(script)
    }
}

/// The statements that convert one trigger, under the settings of its creation. The server encodes them in the trigger's own
/// character set.
async fn conversion(
    conn: &mut Conn,
    trigger: &Trigger,
    how: Conversion,
) -> Result<Vec<u8>, mysql_async::Error> {
    let TriggerSettings { sql_mode, character_set_client, collation_connection } = &trigger.settings;
    let statements = Vec::from_iter(trigger.source.iter().flat_map(|source| match how {
        Conversion::SkipUndo => source.conversion(&trigger.name).to_vec(),
        Conversion::FireAfter => source.conversion_to_after(&trigger.name).to_vec(),
    }));
    let text = format!(
        "SET SESSION sql_mode = '{sql_mode}', character_set_client = '{character_set_client}', \
         collation_connection = '{collation_connection}';\nDELIMITER ;;\n{};;\nDELIMITER ;\n",
        statements.join(";;\n")
    );
    let encode = format!(
        "SELECT CAST(CONVERT(_utf8mb4 {} USING {character_set_client}) AS BINARY)",
        hex(text.as_bytes())
    );
    let encoded: Option<Option<Vec<u8>>> = conn.query_first(encode).await?;
    let unencodable = || format!("cannot encode the trigger {} in {character_set_client}", trigger.name);
    encoded.flatten().ok_or_else(|| mysql_async::Error::Other(unencodable().into()))
}
