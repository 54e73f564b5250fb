//! Reads what an application's account may do with each table. All roles that it was granted count as active.

use super::{BackendError, Connector, MySql, ServerSettings, close_quietly};
use crate::table_rights::{AccountRights, TableRights, WRITES};
use atone_proxy_config::Account;
use atone_sql::mysql::sql::identifier;
use mysql_async::{Conn, Error, params, prelude::Queryable};
use std::collections::{BTreeMap, BTreeSet};

/// The user and the host of an account or role.
type Grantee = (String, String);

/// The privileges in a row of `mysql.user` or `mysql.db`, in the form of `mysql.tables_priv`.
const FLAGS: &str = "CAST(CONCAT_WS(',', IF(CAST(Select_priv AS BINARY) = 'Y', 'Select', NULL), IF(CAST(Insert_priv AS BINARY) = 'Y', 'Insert', NULL), \
    IF(CAST(Update_priv AS BINARY) = 'Y', 'Update', NULL), IF(CAST(Delete_priv AS BINARY) = 'Y', 'Delete', NULL)) AS BINARY)";

impl MySql {
    /// Reads the rights of the account `wanted`, which is `user` or `user@host`. It logs in as the `service` account, and `name`
    /// is the database's name for errors. `None` if there is no such account.
    pub async fn rights_of(
        name: &str,
        service: &Account,
        wanted: &str,
    ) -> Result<Option<AccountRights>, BackendError> {
        let wrap = |source| BackendError::database(name, source);
        let mut conn = Connector::new(name, service).connect().await?;
        let is_mariadb = ServerSettings::read(&mut conn, name).await?.is_mariadb();
        let wanted = wanted.replace(['\'', '`'], "");
        let in_full = |(user, host): &Grantee| format!("{user}@{host}");
        let mut accounts: Vec<Grantee> =
            conn.query("SELECT User, Host FROM mysql.user").await.map_err(wrap)?;
        accounts.retain(|account| account.0 == wanted || in_full(account) == wanted);
        let rights = match &accounts[..] {
            [] => Ok(None),
            [account] => read(&mut conn, account, is_mariadb).await.map(Some).map_err(wrap),
            several => {
                let several = Vec::from_iter(several.iter().map(in_full)).join(", ");
                Err(BackendError::misconfigured(
                    name,
                    format!("several accounts have this name. Give --account one of {several}"),
                ))
            }
        };
        close_quietly(conn).await;
        rights
    }
}

/// Reads the rights of an account and its roles on each table. It combines the global, schema and table grants.
async fn read(conn: &mut Conn, account: &Grantee, is_mariadb: bool) -> Result<AccountRights, Error> {
    let of_grantee = "WHERE User = :user AND Host = :host";

    // Join each table with the grants that cover it. A global or schema grant has no table name, and its schema is a LIKE
    // pattern. The casts to BINARY make names compare exactly, whatever the collations of the system tables.
    let query = format!(
        "SELECT TABLE_SCHEMA, TABLE_NAME, IFNULL(on_table, ''), IFNULL(on_columns, '') FROM information_schema.TABLES LEFT JOIN ( \
            SELECT _binary'%' AS db, NULL AS name, {FLAGS} AS on_table, NULL AS on_columns FROM mysql.user {of_grantee} \
            UNION ALL SELECT CAST(Db AS BINARY), NULL, {FLAGS}, NULL FROM mysql.db {of_grantee} \
            UNION ALL SELECT CAST(Db AS BINARY), CAST(Table_name AS BINARY), CAST(Table_priv AS BINARY), CAST(Column_priv AS BINARY) \
            FROM mysql.tables_priv {of_grantee}) granted \
        ON IF(name IS NULL, CAST(TABLE_SCHEMA AS BINARY) LIKE db, CAST(TABLE_SCHEMA AS BINARY) = db AND CAST(TABLE_NAME AS BINARY) = name)"
    );
    let has = |list: &str, privilege: &str| list.split(',').any(|one| one.eq_ignore_ascii_case(privilege));
    let mut tables = BTreeMap::<String, TableRights>::new();
    for (user, host) in with_roles(conn, account, is_mariadb).await? {
        let rows: Vec<(String, String, String, String)> = conn.exec(&query, params! { user, host }).await?;
        for (schema, table, on_table, on_columns) in rows {
            let rights = tables.entry(format!("{schema}.{table}")).or_default();
            rights.quoted = format!("{}.{}", identifier(&schema), identifier(&table));
            rights.reads_all_columns |= has(&on_table, "SELECT");
            rights
                .writes
                .extend(WRITES.into_iter().filter(|write| has(&on_table, write) || has(&on_columns, write)));
        }
    }
    Ok(AccountRights { grantee: format!("{}@{}", identifier(&account.0), identifier(&account.1)), tables })
}

/// The account, its roles, and their roles.
async fn with_roles(
    conn: &mut Conn,
    account: &Grantee,
    is_mariadb: bool,
) -> Result<BTreeSet<Grantee>, Error> {
    let mut open = vec![account.clone()];
    let roles = if is_mariadb {
        // Every account has the rights of the role PUBLIC. MariaDB's roles have an empty host.
        open.push(("PUBLIC".into(), String::new()));
        "SELECT Role, '' FROM mysql.roles_mapping WHERE User = ? AND Host = ?"
    } else {
        "SELECT FROM_USER, FROM_HOST FROM mysql.role_edges WHERE TO_USER = ? AND TO_HOST = ?"
    };
    let mut found = BTreeSet::new();
    while let Some(grantee) = open.pop() {
        if found.insert(grantee.clone()) {
            open.extend(conn.exec::<Grantee, _, _>(roles, grantee).await?);
        }
    }
    Ok(found)
}
