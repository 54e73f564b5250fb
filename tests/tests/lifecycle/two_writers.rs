//! The coordinator recognises a real proxy's table in the names that Seata's client uses, and keeps the two apart.

use crate::deployment::{app, create_shop, port, run, section, start};
use atone_tests::servers::{Database, Kind, ports};
use std::io::{Read, Write};
use std::net::TcpStream;

fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

fn long_text(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_be_bytes(), text.as_bytes()].concat()
}

/// Sends a request in Seata's protocol, and checks that it succeeds.
fn request(socket: &mut TcpStream, body: &[u8]) {
    let length = (16 + body.len() as u32).to_be_bytes();
    socket.write_all(&[&[0xda, 0xda, 1][..], &length, &[0, 16, 0, 1, 0], b"test", body].concat()).unwrap();
    let mut head = [0; 16];
    socket.read_exact(&mut head).unwrap();
    let mut reply = vec![0; u32::from_be_bytes(head[3..7].try_into().unwrap()) as usize - 16];
    socket.read_exact(&mut reply).unwrap();
    assert_eq!(reply[2], 1, "{}", String::from_utf8_lossy(&reply));
}

/// Registers an AT branch on the table `t`, as Seata's client does.
fn register_branch(port: u16, xid: &str, url: &str) {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let hello = [vec![0, 103], text("2.0.0"), text("billing"), text("group"), text(""), long_text(url)];
    request(&mut socket, &hello.concat());
    let branch = [vec![0, 11], text(xid), vec![0], text(url), long_text("t:2"), long_text("")];
    request(&mut socket, &branch.concat());
}

#[tokio::test]
async fn only_the_table_of_the_same_database_is_reported() {
    for (kind, scheme) in [(Kind::Maria, "mysql"), (Kind::Pg15, "postgresql")] {
        let database = Database::lease(kind).unwrap();
        create_shop(&database).await;
        let url = database.url();
        let seata_port = ports::free();
        let proxy = start(&format!("[seata]\nlisten = {seata_port}\n{}", section(&url))).unwrap();
        let mut session = app(kind, port(&proxy)).await;
        let xid = run(&mut session, "SELECT atone_create()").await;
        run(&mut session, &format!("UPDATE t SET v = 1 WHERE id = 1 /*atone_xid='{xid}'*/")).await;
        let reported = || {
            let problems = proxy.coordinator_api().get("/v1/health").unwrap().1["problems"].take();
            Vec::from_iter(problems.as_array().unwrap().iter().filter_map(|one| one.get("table").cloned()))
        };

        register_branch(seata_port, &xid, &format!("jdbc:{scheme}://db.example/other"));
        assert!(reported().is_empty());
        let name = if kind.is_postgres() {
            run(&mut session, "SELECT current_database()").await
        } else {
            "shop".into()
        };
        register_branch(seata_port, &xid, &format!("jdbc:{scheme}://db.example/{name}"));
        assert_eq!(reported(), ["shop.t"]);
    }
}

#[tokio::test]
async fn a_write_through_the_proxy_fails_while_seatas_client_holds_its_table() {
    for (kind, url) in
        [(Kind::Maria, "jdbc:mysql://db.example/shop"), (Kind::Pg15, "jdbc:postgresql://db.example/")]
    {
        let database = Database::lease(kind).unwrap();
        create_shop(&database).await;
        let seata_port = ports::free();
        let keys = format!(
            "lock_wait_timeout_ms = 300\n[seata]\nlisten = {seata_port}\n{}",
            section(&database.url())
        );
        let proxy = start(&keys).unwrap();
        let mut session = app(kind, port(&proxy)).await;
        let before = run(&mut session, "SELECT v FROM t WHERE id = 1").await;
        let holder = run(&mut session, "SELECT atone_create()").await;
        register_branch(seata_port, &holder, url);

        let xid = run(&mut session, "SELECT atone_create()").await;
        let write = format!("UPDATE t SET v = 77 WHERE id = 1 /*atone_xid='{xid}'*/");
        let error = format!("{:?}", session.query(&write).await.unwrap_err());
        assert!(error.contains("lock wait timeout") && error.contains("move all writers"), "{error}");
        assert_eq!(run(&mut session, "SELECT v FROM t WHERE id = 1").await, before);
    }
}
