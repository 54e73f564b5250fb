//! MySQL query attributes, which Connector/J sends. The proxy offers them in front of MariaDB too.

use super::{create, insert, survivors};
use crate::shop::Shop;
use atone_tests::mysql::Raw;
use atone_tests::mysql::raw::Capabilities;
use atone_tests::mysql::response::Response;
use atone_tests::servers::Kind;
use atone_tests::servers::database::APP;

const STRING: u8 = 0xfe;

/// A NULL bitmap, types, names and values. Each value is a string of at most 250 bytes.
fn values(named: &[(&str, &str)]) -> Vec<u8> {
    let text = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    let mut bytes = vec![0, 1];
    named.iter().for_each(|(name, _)| bytes.extend([&[STRING, 0], &text(name)[..]].concat()));
    named.iter().for_each(|(_, value)| bytes.extend(text(value)));
    bytes
}

fn query(sql: &str, attributes: &[(&str, &str)]) -> Vec<u8> {
    [&[3, attributes.len() as u8, 1], &values(attributes)[..], sql.as_bytes()].concat()
}

/// Parameters have no name.
fn execute(statement: &[u8], all: &[(&str, &str)]) -> Vec<u8> {
    [&[0x17], statement, &[8, 1, 0, 0, 0, all.len() as u8], &values(all)].concat()
}

/// Returns the error number, or 0.
async fn send(raw: &mut Raw, payload: &[u8]) -> u16 {
    raw.command(payload).await.unwrap();
    match raw.answer(Response::Results).await.unwrap()[0].body[..] {
        [0xff, low, high, ..] => u16::from_le_bytes([low, high]),
        _ => 0,
    }
}

async fn prepare(raw: &mut Raw, sql: &str) -> Vec<u8> {
    raw.command(&[&[0x16], sql.as_bytes()].concat()).await.unwrap();
    raw.answer(Response::Prepared).await.unwrap()[0].body[1..5].to_vec()
}

pub(crate) async fn check(shop: &Shop) {
    let xid = create(&mut shop.app().await).await;
    let raw = &mut Raw::connect(shop.proxy.port(shop.kind), APP, "shop", Capabilities::New).await.unwrap();
    let (state, baggage) = (format!("a=b,atone={xid}"), format!("atone.xid={xid}"));
    let parent = ("traceparent", "00-1-2-01");
    let with_parameter = prepare(raw, "INSERT INTO t (id, v) VALUES (?, 0)").await;
    for (at, carrier) in
        [("atone_xid", &*xid), ("tracestate", &state), ("baggage", &baggage)].into_iter().enumerate()
    {
        assert_eq!(send(raw, &query(&insert(10 + at), &[parent, carrier])).await, 0);
        assert_eq!(
            send(raw, &execute(&with_parameter, &[("", &(20 + at).to_string()), parent, carrier])).await,
            0
        );
        let without = prepare(raw, &insert(30 + at)).await;
        assert_eq!(send(raw, &execute(&without, &[carrier])).await, 0);
    }
    assert_eq!(send(raw, &query(&insert(100), &[parent])).await, 0);
    assert_eq!(send(raw, &execute(&with_parameter, &[("", "101"), parent])).await, 0);
    assert_eq!(send(raw, &execute(&with_parameter, &[("", "40"), ("atone_xid", "x")])).await, 1568);
    if shop.kind == Kind::Maria {
        // The server would take the value count of a truncated command for its NULL bitmap.
        let whole = execute(&prepare(raw, "SELECT ?").await, &[("", "text")]);
        assert_eq!(send(raw, &whole).await, 0);
        assert_eq!(send(raw, &whole[..whole.len() - 1]).await, 1568);
        assert_eq!(send(raw, &whole).await, 0);
    }
    let blanks = " ".repeat(1 << 20);
    assert_eq!(send(raw, &query(&(insert(41) + &blanks), &[("atone_xid", &xid)])).await, 0);
    assert_eq!(send(raw, &query(&(insert(102) + &blanks), &[parent])).await, 0);
    assert_eq!(shop.totals().await, "15 30");
    assert_eq!(survivors(shop, &xid).await, "100 101 102");
}
