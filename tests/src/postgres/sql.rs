//! PostgreSQL through an ordinary driver: connections, Atone's SQL functions, and an exact dump.

use crate::servers::postgres::SHOP;
use crate::wait::Deadline;
use crate::{Context, Result};
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

/// Connection settings. `schema` becomes the `search_path`.
pub fn config(port: u16, user: (&str, &str), schema: Option<&str>) -> Config {
    let mut config = Config::new();
    config.host("127.0.0.1").port(port).user(user.0).password(user.1).dbname(SHOP);
    if let Some(schema) = schema {
        config.options(format!("-c search_path={schema}"));
    }
    config
}

/// A connection.
pub async fn connect(port: u16, user: (&str, &str), schema: Option<&str>) -> Result<Client> {
    let (client, connection) = config(port, user, schema).connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// The only value of the only row that a statement returns. NULL is `None`.
pub async fn one(client: &Client, sql: &str) -> Result<Option<String>> {
    let messages = client.simple_query(sql).await?;
    let row = messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row.get(0).map(str::to_owned)),
        _ => None,
    });
    row.or_fail(format!("{sql} returned no row"))
}

/// `SELECT atone_begin()`.
pub async fn begin(client: &Client) -> Result<String> {
    one(client, "SELECT atone_begin()").await?.or_fail("atone_begin() returned NULL")
}

/// `SELECT atone_join('…')`.
pub async fn join(client: &Client, xid: &str) -> Result<()> {
    one(client, &format!("SELECT atone_join('{xid}')")).await.map(drop)
}

/// `SELECT atone_commit()`: the status.
pub async fn commit(client: &Client) -> Result<String> {
    one(client, "SELECT atone_commit()").await?.or_fail("atone_commit() returned NULL")
}

/// `SELECT atone_rollback()`: the status. The call is repeated until the status is final.
pub async fn rollback(client: &Client) -> Result<String> {
    let xid = one(client, "SELECT atone_xid()").await?.unwrap_or_default();
    match one(client, "SELECT atone_rollback()").await?.or_fail("atone_rollback() returned NULL")? {
        status if status == "rolling_back" => roll_back_xid(client, &xid).await,
        status => Ok(status),
    }
}

/// `SELECT atone_create()`.
pub async fn create(client: &Client) -> Result<String> {
    one(client, "SELECT atone_create()").await?.or_fail("atone_create() returned NULL")
}

/// `SELECT atone_commit('…')`: the status.
pub async fn commit_xid(client: &Client, xid: &str) -> Result<String> {
    one(client, &format!("SELECT atone_commit('{xid}')")).await?.or_fail("atone_commit() returned NULL")
}

/// `SELECT atone_rollback('…')`, repeated until the status is final.
pub async fn roll_back_xid(client: &Client, xid: &str) -> Result<String> {
    let call = format!("SELECT atone_rollback('{xid}')");
    let mut status = one(client, &call).await?;
    let deadline = Deadline::new();
    while status.as_deref() == Some("rolling_back") && !deadline.is_over() {
        status = one(client, &call).await?;
    }
    status.or_fail("atone_rollback() returned NULL")
}

/// The SQLSTATE and message that a statement fails with.
pub async fn error_of(client: &Client, sql: &str) -> (String, String) {
    state(&client.simple_query(sql).await)
}

/// The server's SQLSTATE and message. The SQLSTATE is empty if there is no server error.
pub fn state<T>(result: &std::result::Result<T, tokio_postgres::Error>) -> (String, String) {
    match result {
        Err(error) => match error.as_db_error() {
            Some(error) => (error.code().code().to_owned(), error.message().to_owned()),
            None => (String::new(), format!("no server error but {error}")),
        },
        Ok(_) => (String::new(), "no error".to_owned()),
    }
}

/// Dumps every row of every table of a schema, sorted, with each value in a lossless form. Sequences are omitted,
/// because a rollback does not restore them.
pub async fn dump(client: &Client, schema: &str) -> Result<String> {
    client
        .batch_execute(
            "SET TimeZone = 'UTC'; SET DateStyle = 'ISO, YMD'; SET IntervalStyle = 'postgres'; \
             SET extra_float_digits = 3; SET bytea_output = 'hex'; SET xmloption = 'content'; \
             SET lc_monetary = 'C'; SET search_path = ''",
        )
        .await?;
    let tables = client
        .query(
            "SELECT c.relname FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
             WHERE n.nspname = $1 AND c.relkind = 'r' ORDER BY c.relname COLLATE \"C\"",
            &[&schema],
        )
        .await?;
    let mut text = String::new();
    for table in tables {
        let table: String = table.get(0);
        text += &format!("{table}\n");
        let name = format!("{}.{}", quoted(schema), quoted(&table));
        let rows = client
            .simple_query(&format!("SELECT \"the row\"::pg_catalog.text FROM ONLY {name} \"the row\""))
            .await?;
        let mut lines: Vec<String> = rows
            .iter()
            .filter_map(|row| match row {
                SimpleQueryMessage::Row(row) => Some(format!("  {}\n", row.get(0).unwrap_or("NULL"))),
                _ => None,
            })
            .collect();
        lines.sort();
        text += &lines.concat();
    }
    Ok(text)
}

/// An identifier in quotation marks.
pub fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
