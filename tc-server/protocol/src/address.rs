//! Listening addresses and client networks, as people write them.

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, de::Error};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};

const FORM: &str = "expected host:port, such as \"127.0.0.1:13306\", \"localhost:13306\" or \"[::1]:13306\"";

/// Parses a listening address. A port alone is on loopback. `:port` and `*:port` are on every IPv4 interface.
pub fn parse(text: &str) -> Result<SocketAddr, String> {
    let text = text.trim();
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let (host, port) = text.rsplit_once(':').unwrap_or(("localhost", text));
    let port: u16 = port.parse().map_err(|_| FORM)?;
    match host {
        "" | "*" => Ok((Ipv4Addr::UNSPECIFIED, port).into()),
        _ if host.eq_ignore_ascii_case("localhost") => Ok((Ipv4Addr::LOCALHOST, port).into()),
        _ if host.contains([':', '/', '@']) => Err(FORM.into()),
        _ => {
            let found =
                (host, port).to_socket_addrs().map_err(|e| format!("cannot resolve the host: {e}"))?;
            found.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| "the host has no address".into())
        }
    }
}

/// Deserializes a listening address from a string or a port number.
pub fn listen<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    match toml::Value::deserialize(deserializer)? {
        toml::Value::String(text) => parse(&text),
        toml::Value::Integer(port) => parse(&port.to_string()),
        _ => Err(FORM.into()),
    }
    .map_err(D::Error::custom)
}

/// A list of client networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Networks(Vec<IpNet>);

impl Networks {
    /// Whether one of them has this address.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address.to_canonical()))
    }

    /// Whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add(&mut self, text: &str) -> Result<(), String> {
        if text.eq_ignore_ascii_case("localhost") {
            return self.add("127.0.0.1").and_then(|()| self.add("::1"));
        }
        let single = || text.trim_matches(['[', ']']).parse().map(|ip: IpAddr| ip.to_canonical().into());
        let wrong = |_| format!("'{text}' is not an address or a CIDR network, such as \"10.0.0.0/8\"");
        self.0.push(text.parse().or_else(|_| single()).map_err(wrong)?);
        Ok(())
    }
}

impl<'de> Deserialize<'de> for Networks {
    /// From a list, or from one string with commas.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let items = match toml::Value::deserialize(deserializer)? {
            toml::Value::Array(items) => items,
            one => vec![one],
        };
        let mut networks = Self::default();
        for item in items {
            let text =
                item.as_str().ok_or_else(|| D::Error::custom("expected a list such as [\"10.0.0.0/8\"]"))?;
            text.split(',').try_for_each(|text| networks.add(text.trim())).map_err(D::Error::custom)?;
        }
        Ok(networks)
    }
}
