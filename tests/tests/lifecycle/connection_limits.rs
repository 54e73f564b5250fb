//! `max_connections`, and the bound on connections that have not authenticated.

use atone_tests::servers::atone::Section;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Database, Forwarder, Kind, Proxy};
use atone_tests::{postgres, sql, tier, wait};
use futures_util::future::try_join_all;
use mysql_async::Conn;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The default of `max_handshakes_per_address`.
const HANDSHAKES: usize = 16;

/// Sockets that send these bytes and then nothing.
///
/// The proxy serves its newest waiter first, but does not read the sockets of a burst in order. So this returns only when it has read
/// them all, and the next client is really the newest.
async fn stalled(port: u16, count: usize, bytes: &[u8]) -> Vec<TcpStream> {
    let mut sockets = Vec::new();
    for _ in 0..count {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        socket.write_all(bytes).await.unwrap();
        sockets.push(socket);
    }
    wait::until("the proxy has read all sockets", async || match unread_sockets(port) {
        0 => Ok(()),
        unread => Err(unread),
    })
    .await;
    sockets
}

/// The number of sockets on this local port with a receive queue: unread bytes, or for the listener, connections to accept.
fn unread_sockets(port: u16) -> usize {
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let port = format!(":{port:04X}");
    let is_unread = |line: &&str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, _, _, queues, ..] => local.ends_with(&port) && !queues.ends_with(":00000000"),
        _ => panic!("unexpected line: {line}"),
    };
    table.lines().filter(is_unread).count()
}

#[tokio::test]
async fn on_mysql() {
    let server = Database::lease(Kind::Maria).unwrap();
    let proxy =
        Proxy::serving(None, &[Section::new("shop", &server.url(), "max_connections = 300")]).unwrap();
    let port = proxy.port_of("shop");
    let mut admin = sql::connect(server.port(), SERVICE, None).await.unwrap();

    let mut silent = stalled(port, 200, b"").await;
    let far = Forwarder::from_address(2, port).unwrap();
    let other = sql::connect(far.port(), APP, None).await.expect("another address is not affected");
    let pending = "SELECT COUNT(*) FROM information_schema.processlist WHERE user = 'unauthenticated user'";
    let pending: usize = sql::one(&mut admin, pending).await.unwrap().unwrap().parse().unwrap();
    assert!(pending <= 2 * HANDSHAKES, "{pending} server connections");
    let same = sql::connect(port, APP, None).await.expect("silent sockets give way");
    let mut told = Vec::new();
    silent[0].read_to_end(&mut told).await.unwrap();
    assert!(told.windows(3).any(|bytes| bytes == b"\xff\x10\x04"), "error 1040: {told:?}");
    drop(silent);

    let mut pool =
        try_join_all((0..298).map(|_| sql::connect(port, APP, None))).await.expect("a burst gets in");
    pool.extend([other, same]);
    assert_eq!(sql::errno(&Conn::new(sql::options(port, APP, None)).await), 1040);
    pool.pop().unwrap().disconnect().await.unwrap();
    wait::until("the place is free", async || sql::connect(port, APP, None).await).await;
}

#[tokio::test]
async fn on_postgres() {
    let server = Database::lease(Kind::Pg15).unwrap();
    let limit = tier::pick(40, 300);
    let keys = format!("max_connections = {limit}");
    let proxy = Proxy::serving(None, &[Section::new("shop", &server.url(), &keys)]).unwrap();
    let port = proxy.port_of("shop");
    let server_connections = || {
        let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", server.pid())).unwrap();
        children.split_whitespace().count()
    };
    let before = server_connections();

    let silent = stalled(port, 200, b"").await;
    let asked = stalled(port, 200, b"\0\0\0\x20\0\x03\0\0user\0app\0database\0shop\0\0").await;
    let first = postgres::sql::connect(port, APP, None).await.expect("silent sockets give way");
    assert!(server_connections() <= before + 3 * HANDSHAKES, "{} processes", server_connections());
    drop((silent, asked));

    let burst = (1..limit).map(|_| postgres::sql::connect(port, APP, None));
    let _pool = try_join_all(burst).await.expect("a burst gets in");
    let refused = postgres::sql::config(port, APP, None).connect(tokio_postgres::NoTls).await;
    assert_eq!(postgres::sql::state(&refused).0, "53300");
    drop(first);
    wait::until("the place is free", async || postgres::sql::connect(port, APP, None).await).await;
}
