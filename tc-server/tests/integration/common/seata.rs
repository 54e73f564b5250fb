//! A Seata client that shares no code with the coordinator's codec.

use super::LONG;
use atone_tc_server::Running;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub(crate) const URL: &str = "jdbc:mysql://app:hunter2@db/shop";
pub(crate) const AT: u8 = 0;
pub(crate) const TCC: u8 = 1;
pub(crate) const XA: u8 = 3;

pub(crate) fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

pub(crate) fn long_text(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_be_bytes(), text.as_bytes()].concat()
}

pub(crate) fn frame(kind: u8, id: &[u8], body: &[u8]) -> Vec<u8> {
    [&[0xda, 0xda, 1][..], &(16 + body.len() as u32).to_be_bytes(), &[0, 16, kind, 1, 0], id, body].concat()
}

pub(crate) fn hello(version: &str, application: &str) -> Vec<u8> {
    [vec![0, 103], text(version), text(application), text("group"), text(""), long_text(URL)].concat()
}

/// A commit (7), rollback (9) or status request (15).
pub(crate) fn about(kind: u8, xid: &str) -> Vec<u8> {
    [vec![0, kind], text(xid), text("")].concat()
}

/// A registration (11) or lock query (21).
pub(crate) fn branch(kind: u8, xid: &str, mode: u8, keys: &str) -> Vec<u8> {
    [vec![0, kind], text(xid), vec![mode], text(URL), long_text(keys), long_text("data")].concat()
}

pub(crate) struct Client(pub TcpStream);

impl Client {
    pub(crate) async fn open(node: &Running) -> Self {
        Self(TcpStream::connect(node.seata.unwrap()).await.unwrap())
    }

    pub(crate) async fn new(node: &Running, version: &str, application: &str) -> Self {
        let mut client = Self::open(node).await;
        assert_eq!(client.ask(&hello(version, application)).await[..3], [0, 104, 1]);
        client
    }

    /// The id and body of the next frame. `None` once the connection is closed.
    pub(crate) async fn read(&mut self) -> Option<(Vec<u8>, Vec<u8>)> {
        let mut head = [0; 16];
        tokio::time::timeout(LONG, self.0.read_exact(&mut head)).await.unwrap().ok()?;
        let mut body = vec![0; u32::from_be_bytes(head[3..7].try_into().unwrap()) as usize - 16];
        self.0.read_exact(&mut body).await.unwrap();
        Some((head[12..].to_vec(), body))
    }

    pub(crate) async fn ask(&mut self, body: &[u8]) -> Vec<u8> {
        self.0.write_all(&frame(0, b"test", body)).await.unwrap();
        let (id, body) = self.read().await.unwrap();
        assert_eq!(id, b"test");
        body
    }

    pub(crate) async fn begin(&mut self) -> String {
        let reply = self.ask(&[vec![0, 1, 0, 0, 0xea, 0x60], text("order")].concat()).await;
        assert_eq!(reply[..6], [0, 2, 1, 0, 0, 26]);
        String::from_utf8(reply[6..32].to_vec()).unwrap()
    }

    /// The type of the response, and the global status.
    pub(crate) async fn end(&mut self, kind: u8, xid: &str) -> (u8, u8) {
        let reply = self.ask(&about(kind, xid)).await;
        (reply[1], reply[reply.len() - 1])
    }

    /// The branch id, or the error code.
    pub(crate) async fn register(&mut self, xid: &str, mode: u8, keys: &str) -> Result<[u8; 8], u8> {
        let reply = self.ask(&branch(11, xid, mode, keys)).await;
        let (result, id) = reply.split_last_chunk().unwrap();
        if result[2] == 1 { Ok(*id) } else { Err(result[result.len() - 1]) }
    }

    /// Expects a commit (3) or rollback (5) of this branch, and answers with a status.
    pub(crate) async fn finish(&mut self, kind: u8, branch: [u8; 8], data: &str, status: u8) {
        let (id, body) = self.read().await.unwrap();
        assert_eq!((body[1], &body[30..38]), (kind, &branch[..]));
        assert_eq!(body[39..], [text(URL), long_text(data)].concat());
        self.0
            .write_all(&frame(1, &id, &[&[0, kind + 1, 1, 0], &body[2..38], &[status]].concat()))
            .await
            .unwrap();
    }
}
