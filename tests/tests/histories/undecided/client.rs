//! A session that sends a statement as text or with parameters, and gives its reply in one form for both dialects.

use atone_tests::{
    form::tagged,
    servers::Kind,
    session::{Rows, ServerError, Session, mysql_error, pg_error},
    wait,
};
use bytes::BytesMut;
use futures_util::TryStreamExt;
use mysql_async::{Column, consts::ColumnFlags};
use mysql_async::{Conn, Row, Value, prelude::Queryable};
use std::collections::BTreeSet;
use tokio_postgres::types::FromSql;
use tokio_postgres::{
    SimpleQueryMessage,
    types::{Format, IsNull, ToSql, Type, to_sql_checked},
};

/// MySQL's warnings for a truncated value, and for an overflow.
const CONVERSION_WARNINGS: [u32; 2] = [1292, 1916];

/// MySQL's warning for a comparison of JSON within a row.
const UNSUPPORTED_COMPARISON: u32 = 1235;

/// A statement. If it has parameters, each is given as the literal that it stands for.
#[derive(Debug)]
pub(super) struct Sql {
    pub text: String,
    pub parameters: Option<Vec<String>>,
}

impl Sql {
    pub(super) fn text(text: &str) -> Self {
        Self { text: text.to_owned(), parameters: None }
    }
}

/// The number of rows that were written, and the sorted integers in the first column of the result.
pub(super) type Reply = Result<(u64, Vec<i64>), ServerError>;

/// All that an application can see of a read.
#[derive(Debug, PartialEq)]
pub(super) struct ReadResult {
    /// The name and type of each.
    columns: Vec<String>,
    rows: Vec<String>,
    /// MySQL: the codes of its warnings, and FOUND_ROWS() if the read asks for that.
    diagnostics: BTreeSet<String>,
}

pub(super) struct Client {
    pub kind: Kind,
    session: Session,
}

impl Client {
    pub(super) async fn open(kind: Kind, port: u16, schema: &str) -> Self {
        Self { kind, session: Session::open_like_driver(kind, port, schema).await.unwrap() }
    }

    pub(super) async fn must(&mut self, sql: &str) -> Rows {
        self.session.query(sql).await.expect(sql)
    }

    /// Begins a global transaction, and returns its xid.
    pub(super) async fn create(&mut self) -> String {
        self.must("SELECT atone_create()").await.concat().concat()
    }

    /// Decides a global transaction, and waits until that is final.
    pub(super) async fn decide(&mut self, xid: &str, commits: bool) {
        let (function, wanted) =
            if commits { ("atone_commit", "committed") } else { ("atone_rollback", "rolled_back") };
        wait::until("the decision is final", async || {
            let status = self.must(&format!("SELECT {function}('{xid}')")).await.concat().concat();
            if status == wanted { Ok(()) } else { Err(status) }
        })
        .await;
    }

    /// Runs a statement in autocommit, or in a block that it commits.
    pub(super) async fn run(&mut self, sql: &Sql, is_in_block: bool, xid: Option<&str>) -> Reply {
        if !is_in_block {
            return self.send(sql, xid).await;
        }
        self.must("BEGIN").await;
        let reply = self.send(sql, xid).await;
        let end = self.session.query(if reply.is_ok() { "COMMIT" } else { "ROLLBACK" }).await;
        reply.and_then(|reply| end.map(|_| reply))
    }

    pub(super) async fn read(&mut self, sql: &Sql, xid: Option<&str>) -> Result<ReadResult, ServerError> {
        let text = xid.map_or_else(|| sql.text.clone(), |xid| tagged(&sql.text, xid));
        let parameters = sql.parameters.as_deref();
        let mut result = match &mut self.session {
            Session::MySql(conn) => read_mysql(conn, &text, parameters).await.map_err(mysql_error)?,
            Session::Postgres(client) => {
                read_postgres(client, &text, parameters).await.map_err(|error| pg_error(&error))?
            }
        };
        if !text.contains("ORDER BY") {
            result.rows.sort();
        }
        Ok(result)
    }

    pub(super) async fn send(&mut self, sql: &Sql, xid: Option<&str>) -> Reply {
        let text = xid.map_or_else(|| sql.text.clone(), |xid| tagged(&sql.text, xid));
        let parameters = sql.parameters.as_deref();
        let (count, mut numbers) = match &mut self.session {
            Session::MySql(conn) => mysql(conn, &text, parameters).await.map_err(mysql_error)?,
            Session::Postgres(client) => {
                postgres(client, &text, parameters).await.map_err(|error| pg_error(&error))?
            }
        };
        numbers.sort_unstable();
        Ok((count, numbers))
    }
}

/// The content of a literal, which may be a string.
fn content(literal: &str) -> String {
    literal.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')).unwrap_or(literal).replace("''", "'")
}

async fn mysql(
    conn: &mut Conn,
    text: &str,
    parameters: Option<&[String]>,
) -> mysql_async::Result<(u64, Vec<i64>)> {
    let rows = mysql_rows(conn, text, parameters).await?;
    let count = conn.affected_rows();
    Ok((count, rows.iter().filter_map(|row| row.get_opt(0)?.ok()).collect()))
}

async fn mysql_rows(
    conn: &mut Conn,
    text: &str,
    parameters: Option<&[String]>,
) -> mysql_async::Result<Vec<Row>> {
    let value = |literal: &String| match (literal.parse(), literal.parse()) {
        (Ok(integer), _) => Value::Int(integer),
        (_, Ok(double)) => Value::Double(double),
        _ => content(literal).into(),
    };
    match parameters {
        None => conn.query(text).await,
        Some([]) => conn.exec(text, ()).await,
        Some(literals) => conn.exec(text, Vec::from_iter(literals.iter().map(value))).await,
    }
}

async fn read_mysql(
    conn: &mut Conn,
    text: &str,
    parameters: Option<&[String]>,
) -> mysql_async::Result<ReadResult> {
    let rows = mysql_rows(conn, text, parameters).await?;
    let described = |column: &Column| {
        let is_unsigned = column.flags().contains(ColumnFlags::UNSIGNED_FLAG);
        format!(
            "{} {:?} {is_unsigned} {} {}",
            column.name_str(),
            column.column_type(),
            column.decimals(),
            column.character_set()
        )
    };
    let warnings: Vec<(String, u32, Value)> = conn.query("SHOW WARNINGS").await?;
    // A failed conversion warns only for the rows on which the server's plan evaluates it. Without a condition, those are all.
    let depends_on_plan = |code: &u32| {
        CONVERSION_WARNINGS.contains(code) && [" WHERE ", " JOIN "].iter().any(|word| text.contains(word))
    };
    // MySQL prepares a stored function's query once in each session, and gives these warnings only then.
    let depends_on_earlier_call = |code: &u32| {
        text.contains("total_") && (CONVERSION_WARNINGS.contains(code) || *code == UNSUPPORTED_COMPARISON)
    };
    let codes = warnings.iter().map(|(_, code, _)| code);
    let codes = codes.filter(|code| !depends_on_plan(code) && !depends_on_earlier_call(code));
    let mut diagnostics = BTreeSet::from_iter(codes.map(u32::to_string));
    if text.contains("SQL_CALC_FOUND_ROWS") {
        diagnostics.extend(
            conn.query_first("SELECT FOUND_ROWS()").await?.map(|count: u64| format!("{count} found")),
        );
    }
    Ok(ReadResult {
        columns: rows.first().iter().flat_map(|row| row.columns_ref()).map(described).collect(),
        rows: rows
            .into_iter()
            .map(|row| format!("{:?}", Vec::from_iter(row.unwrap().into_iter().map(whole_value))))
            .collect(),
        diagnostics,
    })
}

/// The driver's own text for a value shortens its bytes.
fn whole_value(value: Value) -> String {
    if let Value::Bytes(bytes) = value { bytes.escape_ascii().to_string() } else { format!("{value:?}") }
}

/// A value of any type, in binary format.
struct AnyValue(String);

impl FromSql<'_> for AnyValue {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        Ok(Self(raw.escape_ascii().to_string()))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

async fn read_postgres(
    client: &tokio_postgres::Client,
    text: &str,
    parameters: Option<&[String]>,
) -> Result<ReadResult, tokio_postgres::Error> {
    let mut result = ReadResult { columns: Vec::new(), rows: Vec::new(), diagnostics: BTreeSet::new() };
    let Some(literals) = parameters else {
        for message in client.simple_query(text).await? {
            match message {
                SimpleQueryMessage::Row(row) => {
                    result.rows.push(format!("{:?}", Vec::from_iter((0..row.len()).map(|at| row.get(at)))))
                }
                SimpleQueryMessage::RowDescription(columns) => {
                    result.columns.extend(columns.iter().map(|column| column.name().to_owned()))
                }
                _ => {}
            }
        }
        return Ok(result);
    };

    let parameters = Vec::from_iter(literals.iter().map(|literal| Parameter(content(literal))));
    let rows: Vec<_> = client.query_raw(text, parameters).await?.try_collect().await?;
    result.columns.extend(
        rows.first()
            .iter()
            .flat_map(|row| row.columns())
            .map(|column| format!("{} {}", column.name(), column.type_())),
    );
    for row in &rows {
        let values = (0..row.len()).map(|at| row.get::<_, Option<AnyValue>>(at).map(|AnyValue(bytes)| bytes));
        result.rows.push(format!("{:?}", Vec::from_iter(values)));
    }
    Ok(result)
}

/// A parameter in binary format if its type is simple, and otherwise as text.
#[derive(Debug)]
struct Parameter(String);

impl Parameter {
    fn binary(&self, expected: &Type) -> Option<Vec<u8>> {
        let Self(text) = self;
        Some(match *expected {
            Type::INT2 => text.parse::<i16>().ok()?.to_be_bytes().into(),
            Type::INT4 => text.parse::<i32>().ok()?.to_be_bytes().into(),
            Type::INT8 => text.parse::<i64>().ok()?.to_be_bytes().into(),
            Type::FLOAT8 => text.parse::<f64>().ok()?.to_be_bytes().into(),
            Type::BOOL => vec![text.parse::<bool>().ok()?.into()],
            Type::UUID => u128::from_str_radix(&text.replace('-', ""), 16).ok()?.to_be_bytes().into(),
            Type::TEXT => text.as_bytes().into(),
            Type::INT4_ARRAY => {
                let numbers = text
                    .trim_matches(['{', '}'])
                    .split(',')
                    .map(|one| one.parse::<i32>().ok())
                    .collect::<Option<Vec<_>>>()?;
                let mut bytes = BytesMut::new();
                numbers.to_sql(expected, &mut bytes).ok()?;
                bytes.into()
            }
            _ => return None,
        })
    }
}

impl ToSql for Parameter {
    fn to_sql(
        &self,
        expected: &Type,
        out: &mut BytesMut,
    ) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        out.extend_from_slice(&self.binary(expected).unwrap_or_else(|| self.0.clone().into()));
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, expected: &Type) -> Format {
        if self.binary(expected).is_some() { Format::Binary } else { Format::Text }
    }

    to_sql_checked!();
}

async fn postgres(
    client: &tokio_postgres::Client,
    text: &str,
    parameters: Option<&[String]>,
) -> Result<(u64, Vec<i64>), tokio_postgres::Error> {
    let mut numbers = Vec::new();
    if let Some(literals) = parameters {
        let parameters = Vec::from_iter(literals.iter().map(|literal| Parameter(content(literal))));
        let mut stream = std::pin::pin!(client.query_raw(text, parameters).await?);
        while let Some(row) = stream.try_next().await? {
            numbers.extend(row.try_get::<_, i32>(0).ok().map(i64::from));
        }
        return Ok((stream.rows_affected().unwrap_or(0), numbers));
    }
    let mut count = 0;
    for message in client.simple_query(text).await? {
        match message {
            SimpleQueryMessage::Row(row) => {
                numbers.extend(row.get(0).and_then(|text| text.parse::<i64>().ok()))
            }
            SimpleQueryMessage::CommandComplete(rows) => count = rows,
            _ => {}
        }
    }
    Ok((count, numbers))
}
