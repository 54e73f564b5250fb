//! Runs statements on MySQL and MariaDB.

use crate::property::session::{Reply, Response};
use crate::property::statement::{Param, Statement};
use atone_tests::Failure;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Params, Row, Value};

/// Runs a statement and records the whole response.
pub(crate) async fn run(conn: &mut Conn, statement: &Statement) -> Result<Reply, Failure> {
    let rows: Result<Vec<Row>, mysql_async::Error> = if statement.prepared {
        let (text, params) = statement.bound(|_| "?".to_owned());
        let params: Vec<Value> = params.into_iter().map(value).collect();
        conn.exec(text, if params.is_empty() { Params::Empty } else { Params::Positional(params) }).await
    } else {
        conn.query(statement.text()).await
    };
    let answer = match rows {
        Ok(rows) => {
            let mut rows: Vec<String> = rows.iter().map(|row| format!("{row:?}")).collect();
            rows.sort();
            // Whether an UPDATE that changes nothing reports its counts depends on the plan, and the proxy's rewritten
            // statement has another plan. MariaDB also omits them on a partitioned table when a matching row is
            // unchanged. So counts are compared only if something changed.
            let info = conn.info().into_owned();
            let info = if info.contains("Changed: 0  Warnings: 0") { String::new() } else { info };
            Response::Done(
                conn.affected_rows(),
                format!(
                    "{} affected, last insert id {:?}, info {info:?}, {} warnings, rows {rows:?}",
                    conn.affected_rows(),
                    conn.last_insert_id(),
                    conn.get_warnings()
                ),
            )
        }
        Err(mysql_async::Error::Server(error)) => {
            Response::error(format!("{} {}", error.code, error.state), without_row(error.message))
        }
        Err(other) => return Err(Failure::new(format!("{}: {other}", statement.text()))),
    };
    Ok(Reply { answer, state: ' ' })
}

/// The row order depends on the plan, which differs for the proxy's rewritten statement.
fn without_row(sentence: String) -> String {
    match sentence.rsplit_once(" at row ") {
        Some((before, _)) => format!("{before} at row …"),
        None => sentence,
    }
}

fn value(param: Param) -> Value {
    match param {
        Param::Null => Value::NULL,
        Param::Text(text) => Value::Bytes(text.into_bytes()),
        Param::Bytes(bytes) => Value::Bytes(bytes),
        Param::Int(number) => Value::Int(number),
        Param::UInt(number) => Value::UInt(number),
        Param::Double(number) => Value::Double(number),
    }
}
