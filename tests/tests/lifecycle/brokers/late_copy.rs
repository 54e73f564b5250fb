//! A request reaches Kafka after its repetition and after newer messages, while the only listed broker is gone.

use super::DATABASE;
use crate::deployment::{app, create_shop, port, run, section, start};
use crate::modes::until_value;
use atone_tests::servers::{Database, forwarder::Forwarder};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, OnceLock};

const DELAYED: &str = "price-1";

/// Relays Kafka's requests, but keeps the first one that contains [`DELAYED`] and closes its connection.
pub(crate) struct Relay {
    port: u16,
    kept: Arc<OnceLock<Vec<u8>>>,
}

fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut body = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut body)?;
    Ok([&length[..], &body].concat())
}

fn relay_connection(mut client: TcpStream, broker: u16, kept: &OnceLock<Vec<u8>>) -> io::Result<()> {
    let mut broker = TcpStream::connect(("127.0.0.1", broker))?;
    loop {
        let request = read_frame(&mut client)?;
        if String::from_utf8_lossy(&request).contains(DELAYED) && kept.set(request.clone()).is_ok() {
            return Ok(());
        }
        broker.write_all(&request)?;
        client.write_all(&read_frame(&mut broker)?)?;
    }
}

impl Relay {
    pub(crate) fn to(broker: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Self { port: listener.local_addr().unwrap().port(), kept: Arc::default() };
        let kept = relay.kept.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let kept = kept.clone();
                std::thread::spawn(move || relay_connection(client, broker, &kept));
            }
        });
        relay
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }
}

/// `broker` is the port of the listener that advertises the relay.
pub(crate) async fn check(relay: &Relay, broker: u16, consume: impl Fn() -> Vec<String>) {
    let database = Database::lease(DATABASE).unwrap();
    let mut direct = create_shop(&database).await;
    let listed = Forwarder::to(broker).unwrap();
    let target = format!(
        "[[target]]\nname = 'prices'\ntopic = 'events'\nheaders.TAGS = 'shop'\nurl = 'kafka://127.0.0.1:{}'\n",
        listed.port()
    );
    let proxy = start(&(section(&database.url()) + "outbox = true\n" + &target)).unwrap();
    let mut session = app(DATABASE, port(&proxy)).await;
    let mut listed = Some(listed);
    // A broker remembers the sequence numbers of five batches, so this copy is older than those.
    let prices = Vec::from_iter((0..9).map(|number| format!("price-{number}")));
    for price in &prices {
        run(&mut session, &format!("SELECT atone_publish('prices', 'lamp', '{price}')")).await;
        until_value(&mut direct, "SELECT count(*) FROM atone.outbox", "0").await;
        drop(listed.take());
    }
    let mut late = TcpStream::connect(("127.0.0.1", broker)).unwrap();
    late.write_all(relay.kept.get().unwrap()).unwrap();
    read_frame(&mut late).unwrap();
    let stored = consume();
    let stored =
        stored.iter().filter(|line| line.starts_with("lamp ")).map(|line| line.rsplit(' ').next().unwrap());
    assert_eq!(Vec::from_iter(stored), prices);
}
