//! Writes that have lost their xid on the way, although the proxy has evidence of their transaction.

use crate::shop::{kinds, run};
use crate::undecided_rows::cluster::create_schema;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Database, Kind, Proxy, ports};
use atone_tests::session::{ServerError, Session};
use axum::body::Body;
use axum::extract::Request;
use hyper::HeaderMap;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use mysql_async::prelude::Queryable;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

const BUMP: &str = "UPDATE t SET v = v + 1 WHERE id = 1";
const INSERT: &str = "INSERT INTO t VALUES (2, 100)";

/// A gateway in front of an application whose requests the test handles itself.
struct Site {
    gateway: u16,
    arrivals: mpsc::UnboundedReceiver<(HeaderMap, oneshot::Sender<()>)>,
    app: Session,
    direct: Session,
    is_postgres: bool,
    _proxy: Proxy,
    _database: Database,
}

/// A request that the application has not answered yet.
struct OpenRequest {
    headers: HeaderMap,
    answer: oneshot::Sender<()>,
    status: JoinHandle<String>,
}

impl Site {
    async fn start(kind: Kind) -> Self {
        let database = Database::lease(kind).unwrap();
        create_schema(
            &database,
            &["CREATE TABLE t (id INT PRIMARY KEY, v INT)", "INSERT INTO t VALUES (1, 0)"],
        )
        .await;
        let (arrived, arrivals) = mpsc::unbounded_channel();
        let handle = async move |headers: HeaderMap| {
            let (answer, answered) = oneshot::channel();
            arrived.send((headers, answer)).unwrap();
            answered.await.unwrap();
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let upstream = listener.local_addr().unwrap();
        tokio::spawn(async move { axum::serve(listener, axum::Router::new().fallback(handle)).await });
        let gateway = ports::free();
        let section = format!(
            "[[gateway]]\nlisten = {gateway}\nupstream = \"http://{upstream}\"\nroutes = [\"POST /*\"]\n"
        );
        let proxy = Proxy::start_with(Profile::Debug, None, &[&database], &section).unwrap();
        Self {
            gateway,
            arrivals,
            app: Session::open_like_driver(kind, proxy.port(kind), "shop").await.unwrap(),
            direct: Session::open(kind, database.port(), "shop").await.unwrap(),
            is_postgres: kind.is_postgres(),
            _proxy: proxy,
            _database: database,
        }
    }

    async fn request(&mut self, traceparent: Option<&str>) -> OpenRequest {
        let mut request = Request::post(format!("http://127.0.0.1:{}/orders", self.gateway));
        if let Some(traceparent) = traceparent {
            request = request.header("traceparent", traceparent);
        }
        let response =
            Client::builder(TokioExecutor::new()).build_http().request(request.body(Body::empty()).unwrap());
        let status = tokio::spawn(async {
            response.await.unwrap().headers()["atone-status"].to_str().unwrap().to_owned()
        });
        let (headers, answer) = self.arrivals.recv().await.unwrap();
        OpenRequest { headers, answer, status }
    }

    /// The sum of the rows since the last call.
    async fn growth(&mut self) -> String {
        let sum = run(&mut self.direct, "SELECT sum(v) FROM t").await;
        run(&mut self.direct, "DELETE FROM t WHERE id > 1; UPDATE t SET v = 0").await;
        sum
    }

    fn assert_refused(&self, result: Result<(), ServerError>, remedy: &str) {
        let (code, message) = result.expect_err(if self.is_postgres { "PostgreSQL" } else { "MySQL" });
        assert_eq!(code, if self.is_postgres { "55000" } else { "1568" }, "{message}");
        assert!(message.contains(remedy), "{message}");
    }
}

impl OpenRequest {
    /// The statement with a comment that copies this header.
    fn with(&self, header: &str, sql: &str) -> String {
        format!("{sql} /*{header}='{}'*/", self.headers[header].to_str().unwrap().replace('=', "%3D"))
    }

    /// Answers with 200, and returns the transaction's status.
    async fn finish(self) -> String {
        self.answer.send(()).unwrap();
        self.status.await.unwrap()
    }
}

#[tokio::test]
async fn a_write_with_only_the_gateways_traceparent_is_refused() {
    for kind in kinds() {
        let mut site = Site::start(kind).await;
        // The table is not enlisted in the first round.
        for (is_prepared, begin) in
            [(false, "SELECT 1"), (true, "SELECT 1"), (false, "BEGIN"), (true, "BEGIN")]
        {
            let request = site.request(None).await;
            let write = request.with("traceparent", BUMP);
            run(&mut site.app, begin).await;
            run(&mut site.app, &request.with("traceparent", "SELECT v FROM t")).await;
            let result = if is_prepared {
                site.app.execute(&write).await
            } else {
                site.app.query(&write).await.map(drop)
            };
            site.assert_refused(result, "copy tracestate too");
            run(&mut site.app, "ROLLBACK").await;

            // The application ignores the error.
            let _ = site.app.query(&request.with("tracestate", INSERT)).await;
            assert_eq!(request.finish().await, "rolled_back", "{kind:?}");
            assert_eq!(site.growth().await, "0", "{kind:?}");
        }

        // A job may continue the trace after the commit. A client's own trace may span several requests.
        let request = site.request(None).await;
        let late_write = request.with("traceparent", BUMP);
        assert_eq!(request.finish().await, "committed");
        run(&mut site.app, &late_write).await;
        let request = site.request(Some("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01")).await;
        run(&mut site.app, &request.with("traceparent", BUMP)).await;
        assert_eq!(request.finish().await, "committed");
        assert_eq!(site.growth().await, "2", "{kind:?}");
    }
}

enum Prepared {
    MySql(mysql_async::Statement),
    Postgres(tokio_postgres::Statement),
}

impl Prepared {
    async fn new(session: &mut Session, sql: &str) -> Self {
        match session {
            Session::MySql(conn) => Self::MySql(conn.prep(sql).await.unwrap()),
            Session::Postgres(client) => Self::Postgres(client.prepare(sql).await.unwrap()),
        }
    }

    async fn execute(&self, session: &mut Session) -> Result<(), ServerError> {
        match (self, session) {
            (Self::MySql(statement), Session::MySql(conn)) => {
                conn.exec_drop(statement, ()).await.map_err(atone_tests::session::mysql_error)
            }
            (Self::Postgres(statement), Session::Postgres(client)) => client
                .execute(statement, &[])
                .await
                .map(drop)
                .map_err(|error| atone_tests::session::pg_error(&error)),
            _ => unreachable!("the statement belongs to another session"),
        }
    }
}

#[tokio::test]
async fn a_prepared_write_with_the_comment_of_an_earlier_request_is_refused() {
    for kind in kinds() {
        let mut site = Site::start(kind).await;
        let first = site.request(None).await;
        let late_text = first.with("tracestate", BUMP);
        let statement = Prepared::new(&mut site.app, &late_text).await;
        statement.execute(&mut site.app).await.unwrap();
        assert_eq!(first.finish().await, "committed");
        // A job of the first request goes on.
        statement.execute(&mut site.app).await.unwrap();
        assert_eq!(site.growth().await, "2", "{kind:?}");

        for earlier in [INSERT, "SELECT v FROM t"] {
            let second = site.request(None).await;
            run(&mut site.app, &second.with("tracestate", earlier)).await;
            let result = statement.execute(&mut site.app).await;
            site.assert_refused(result, "Prepare the statement again");
            assert_eq!(second.finish().await, "rolled_back", "{kind:?}");
            assert_eq!(site.growth().await, "0", "{kind:?}");
        }

        // The job borrows the connection during another request, and sends its text anew.
        let third = site.request(None).await;
        run(&mut site.app, &third.with("tracestate", INSERT)).await;
        run(&mut site.app, &late_text).await;
        assert_eq!(third.finish().await, "committed");
        assert_eq!(site.growth().await, "101", "{kind:?}");
    }
}
