//! Stand-ins for Kafka and RocketMQ that answer as a test says. `brokers` checks the protocols against the real ones.

use serde_json::{Value, json};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

/// Answers frames that start with their length, as in both protocols. `answer` also gets the port, which is returned.
fn serve(answer: impl Fn(u16, &[u8]) -> Vec<u8> + Clone + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let connection = move |mut stream: TcpStream| -> io::Result<()> {
        loop {
            let mut length = [0; 4];
            stream.read_exact(&mut length)?;
            let mut frame = vec![0; u32::from_be_bytes(length) as usize];
            stream.read_exact(&mut frame)?;
            let response = answer(port, &frame);
            stream.write_all(&[&(response.len() as u32).to_be_bytes(), &response[..]].concat())?;
        }
    };
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let connection = connection.clone();
            std::thread::spawn(move || connection(stream));
        }
    });
    port
}

/// The payloads that a broker has stored.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<Option<Vec<u8>>>>>);

impl Log {
    /// Removes and returns them.
    pub(crate) fn take(&self) -> Vec<Option<Vec<u8>>> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

fn varint(rest: &mut &[u8]) -> i32 {
    let bytes = rest.split_off(..=rest.iter().position(|byte| *byte < 0x80).unwrap()).unwrap();
    let zigzag = bytes.iter().rev().fold(0, |high, byte| high << 7 | i32::from(byte & 0x7f));
    (zigzag >> 1) ^ -(zigzag & 1)
}

fn varbytes(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let length = usize::try_from(varint(rest)).ok()?;
    Some(rest.split_off(..length).unwrap().to_vec())
}

/// A Kafka broker with the compacted topic `t` of one partition. It answers each record with this throttle time.
pub(crate) fn kafka(throttle_ms: i32, log: &Log) -> u16 {
    const INVALID_RECORD: i16 = 87;
    /// The request's header, its fields and the batch's header.
    const BEFORE_RECORD: usize = 15 + 27 + 61;
    let (log, int, topic) = (log.clone(), i32::to_be_bytes, b"\0\x01t");
    serve(move |port, request| {
        let body = match request[..4] {
            // ApiVersions: Produce 3 to 4.
            [0, 18, 0, 0] => b"\0\0\0\0\0\x01\0\0\0\x03\0\x04".to_vec(),
            // Metadata: node 0 leads partition 0.
            [0, 3, 0, 4] => {
                let brokers = [&int(1)[..], &int(0), b"\0\x09127.0.0.1", &int(port.into()), &[0; 2]].concat();
                [&int(0)[..], &brokers, &[0; 6], &int(1), &[0; 2], topic, &[0], &int(1), &[0; 18]].concat()
            }
            [0, 0, 0, 4] => {
                let mut record = &request[BEFORE_RECORD..];
                let _length_attributes_and_deltas = [(); 4].map(|()| varint(&mut record));
                let (key, value) = (varbytes(&mut record), varbytes(&mut record));
                let error = if key.is_some() { 0 } else { INVALID_RECORD };
                log.0.lock().unwrap().extend(key.map(|_| value));
                [&int(1)[..], topic, &int(1), &int(0), &error.to_be_bytes(), &[0; 16], &int(throttle_ms)]
                    .concat()
            }
            _ => panic!("unexpected request {:?}", &request[..4]),
        };
        [&request[4..8], &body].concat()
    })
}

fn remoting_response(code: i32, body: &str) -> Vec<u8> {
    let header = json!({ "code": code }).to_string();
    [&(header.len() as u32).to_be_bytes(), header.as_bytes(), body.as_bytes()].concat()
}

/// A RocketMQ broker that stores each message, and answers with this code.
pub(crate) fn rocketmq_broker(code: i32, log: &Log) -> u16 {
    let log = log.clone();
    serve(move |_, request| {
        let (length, rest) = request.split_first_chunk().unwrap();
        log.0.lock().unwrap().push(Some(rest[u32::from_be_bytes(*length) as usize..].to_vec()));
        remoting_response(code, "")
    })
}

/// A name server that lists the brokers at these ports. An old one does not quote the id of a master.
pub(crate) fn name_server(ports: &[u16], is_old: bool) -> u16 {
    let each = |entry: fn(&u16) -> Value| Vec::from_iter(ports.iter().map(entry));
    let route = json!({
        "brokerDatas": each(|port| json!({ "brokerName": port.to_string(), "brokerAddrs": { "0": format!("127.0.0.1:{port}") } })),
        "queueDatas": each(|port| json!({ "brokerName": port.to_string(), "writeQueueNums": 4, "perm": 6 })),
    });
    let route = route.to_string().replace(r#""0":"#, if is_old { "0:" } else { r#""0":"# });
    serve(move |_, _| remoting_response(0, &route))
}
