//! A reader's connection without a driver. Its scripts are those of `atone_tests::{mysql, postgres}::script`.

use super::fixture::Fixture;
use crate::undecided_rows::Checked;
use atone_tests::form::Form;
use atone_tests::mysql::raw::Capabilities;
use atone_tests::servers::database::APP;
use atone_tests::servers::postgres::SHOP;
use atone_tests::{mysql, postgres};

/// A raw connection to the second proxy.
pub(crate) enum Connection {
    MySql(mysql::script::Session),
    Postgres(postgres::Raw),
}

impl Connection {
    pub(crate) async fn open(fixture: &Fixture, capabilities: Capabilities) -> Self {
        let port = fixture.port(1);
        if fixture.kind.is_postgres() {
            Self::Postgres(
                postgres::Raw::connect(port, APP, SHOP, &[("search_path", "shop")])
                    .await
                    .unwrap()
                    .gathering(),
            )
        } else {
            let raw = mysql::Raw::connect(port, APP, "shop", capabilities).await.unwrap();
            Self::MySql(mysql::script::Session::new(raw))
        }
    }

    /// Runs a script with this tag, up to its first error. Returns all that the server has sent.
    pub(crate) async fn play(&mut self, script: &str, xid: Option<&str>) -> Checked<String> {
        let mut received = Vec::new();
        for line in script.lines().map(str::trim) {
            let line = match (line.split_once(' '), xid) {
                (Some((command @ ("Q" | "P"), sql)), Some(xid)) => {
                    format!("{command} {}", Form::Tags.statement(sql, xid))
                }
                _ => line.to_owned(),
            };
            received.extend(self.send(&line).await.map_err(|why| format!("{why} ({line})"))?);
        }
        Ok(String::from_utf8_lossy(&received).into_owned())
    }

    async fn send(&mut self, line: &str) -> Checked<Vec<u8>> {
        let mut received = Vec::new();
        match self {
            Self::MySql(session) => {
                for packet in session.say(line).await.expect(line) {
                    if let [0xff, low, high, message @ ..] = &packet.body[..] {
                        return Err(format!(
                            "error {}: {}",
                            u16::from_le_bytes([*low, *high]),
                            message.escape_ascii()
                        ));
                    }
                    received.extend(packet.body);
                }
            }
            Self::Postgres(raw) => {
                for message in postgres::script::say(raw, line).await.expect(line) {
                    if message.kind == b'E' {
                        return Err(format!("error {}: {}", message.field('C'), message.field('M')));
                    }
                    received.extend(message.body);
                }
            }
        }
        Ok(received)
    }
}
