//! A web service behind the gateway. It has a connection pool, and its only Atone code is [`tagged`].

use super::servers::Servers;
use super::services::tagged;
use super::shop::SCHEMA;
use atone_tests::servers::database::APP;
use atone_tests::{Context, Result, sql};
use axum::Router;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use mysql_async::prelude::Queryable;
use mysql_async::{Pool, PoolConstraints, PoolOpts};
use tokio::net::TcpListener;

pub(super) const POOL_SIZE: usize = 2;

/// The service rejects a review with this many stars, but only after it has written.
pub(super) const TOO_MANY_STARS: u32 = 6;

/// Serves `POST /reviews/{customer}/{stars}` and `POST /visits/{customer}` in the background.
pub(super) async fn start(servers: &Servers) -> Result<()> {
    let size = PoolConstraints::new(POOL_SIZE, POOL_SIZE).or_fail("the pool's size")?;
    let options = PoolOpts::new().with_constraints(size).with_reset_connection(false);
    let pool = Pool::new(sql::options(servers.proxy_ports()[0], APP, Some(SCHEMA)).pool_opts(options));
    let routes = Router::new().route("/reviews/{customer}/{stars}", post(review));
    let routes = routes.route("/visits/{customer}", post(visit)).with_state(pool);
    let listener = TcpListener::bind(("127.0.0.1", servers.web)).await.or_fail("starting the web service")?;
    tokio::spawn(axum::serve(listener, routes).into_future());
    Ok(())
}

type Response = std::result::Result<StatusCode, (StatusCode, String)>;

/// Runs a statement on whichever connection is free.
async fn execute(pool: &Pool, headers: &HeaderMap, statement: &str, values: Vec<String>) -> Response {
    let xid = headers.get("atone-xid").and_then(|xid| xid.to_str().ok());
    let statement = xid.map_or_else(|| statement.to_owned(), |xid| tagged(xid, statement));
    let done = async { pool.get_conn().await?.exec_drop(statement, values).await };
    done.await.map(|()| StatusCode::CREATED).map_err(|error| (StatusCode::CONFLICT, error.to_string()))
}

async fn review(
    State(pool): State<Pool>,
    headers: HeaderMap,
    Path((customer, stars)): Path<(String, u32)>,
) -> Response {
    let values = vec![customer.clone(), stars.to_string()];
    execute(&pool, &headers, "INSERT INTO review (customer, stars) VALUES (?, ?)", values).await?;
    execute(&pool, &headers, "INSERT INTO voucher (customer) VALUES (?)", vec![customer]).await?;
    Ok(if stars < TOO_MANY_STARS { StatusCode::CREATED } else { StatusCode::UNPROCESSABLE_ENTITY })
}

async fn visit(State(pool): State<Pool>, headers: HeaderMap, Path(customer): Path<String>) -> Response {
    execute(&pool, &headers, "INSERT INTO visit (customer) VALUES (?)", vec![customer]).await
}
