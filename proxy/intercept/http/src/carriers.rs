//! The request headers that carry an xid, for the HTTP gateway, which runs requests in global transactions.
//!
//! The gateway takes every xid out of an incoming request (`take_xids`), and puts that of the request's transaction in before it
//! forwards the request (`put_xid`). Applications pass different headers on, so there are several:
//!
//! * `Atone-Xid` is Atone's own. `TX_XID` is that of Seata, another system for global transactions.
//! * `tracestate` and `baggage` are W3C headers for distributed tracing. An application's OpenTelemetry *SDK* passes them on to
//!   further services, and may copy them into SQL comments, where the proxy finds the xid.
//!
//! A `tracestate` belongs to a `traceparent`, which reads `version-trace-span-flags`. Its flag *sampled* says that the trace is
//! recorded.

use atone_protocol::{Xid, activity::TraceParent};
use hyper::{
    HeaderMap,
    header::{HeaderName, HeaderValue},
};
use percent_encoding::percent_decode;

pub(crate) const XID: HeaderName = HeaderName::from_static("atone-xid");
/// In a response, tells the caller that the request ran in its transaction.
pub(crate) const JOINED: HeaderName = HeaderName::from_static("atone-joined");
/// CGI and WSGI servers give this header the same variable as `Atone-Xid`.
const XID_WITH_UNDERSCORE: HeaderName = HeaderName::from_static("atone_xid");
const SEATA_XID: HeaderName = HeaderName::from_static("tx_xid");
const SEATA_XID_WITH_HYPHEN: HeaderName = HeaderName::from_static("tx-xid");
pub(crate) const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");
const BAGGAGE: HeaderName = HeaderName::from_static("baggage");
/// The limits of W3C Trace Context. An SDK may drop all of a `tracestate` that exceeds one.
const MAX_MEMBERS: usize = 32;
const MAX_TRACESTATE: usize = 512;

/// Removes every xid from the headers, and returns them as they were sent.
pub(crate) fn take_xids(headers: &mut HeaderMap) -> Vec<String> {
    let mut found = Vec::new();

    // These headers hold nothing but an xid.
    for name in [XID, XID_WITH_UNDERSCORE, SEATA_XID, SEATA_XID_WITH_HYPHEN] {
        found.extend(headers.get_all(&name).iter().map(|value| decoded(value.as_bytes())));
        headers.remove(name);
    }

    // These headers are comma-separated lists of `key=value` members. Only Atone's members are removed.
    for (name, key) in [(TRACESTATE, "atone"), (BAGGAGE, "atone.xid")] {
        // The application may copy the header into an SQL comment, which the proxy decodes before it splits it. There,
        // `e=f%2Catone%3DXID` would be two members. So each member is decoded and split here too.
        let xids = |member: &[u8]| -> Vec<String> {
            let text = decoded(member);
            let pairs = text.split(',').filter_map(|pair| pair.split(';').next()?.split_once('='));
            let ours =
                pairs.filter(|(name, _)| name.trim_matches([' ', '\t', '+']).eq_ignore_ascii_case(key));
            ours.map(|(_, xid)| xid.trim().to_owned()).collect()
        };
        let (ours, others): (Vec<_>, Vec<_>) = members(headers, &name).partition(|one| !xids(one).is_empty());
        if !ours.is_empty() {
            found.extend(ours.into_iter().flat_map(xids));
            let others = others.join(&b',');
            set(headers, name, &others);
        }
    }
    found
}

/// The xid that all of the `sent` texts name, or `None` if there are none. Fails if a text is no xid, or if two differ.
pub(crate) fn single_xid(sent: &[String]) -> Result<Option<Xid>, String> {
    let xids: Vec<Xid> =
        sent.iter().map(|text| text.parse()).collect::<Result<_, _>>().map_err(|error| format!("{error}"))?;
    if xids.windows(2).any(|pair| pair[0] != pair[1]) {
        return Err("the request's headers carry different xids".into());
    }
    Ok(xids.first().copied())
}

/// Adds an xid to headers that have none. It also ensures a valid `traceparent` with the sampled flag, because OpenTelemetry
/// passes `tracestate` on only under a valid one, and some SDKs write SQL comments only for sampled spans.
pub(crate) fn put_xid(headers: &mut HeaderMap, xid: Xid) {
    let mut state = format!("atone={xid}");
    let parent = sampled_parent(headers).unwrap_or_else(|| {
        // There is no valid `traceparent`, so its `tracestate` is dropped too. Begin a sampled trace whose id comes from the xid,
        // with a random span id, which must not be zero.
        headers.remove(TRACESTATE);
        format!("00-{:032x}-{:016x}-01", xid.prefix().trace_id(), rand::random::<u64>().max(1))
    });

    // Keep the request's own members behind the xid, as far as they are valid and fit.
    let mut keys = vec!["atone"];
    for (key, value) in members(headers, &TRACESTATE).filter_map(valid_member) {
        // The two further bytes are the comma and the equals sign.
        let fits = keys.len() < MAX_MEMBERS && state.len() + key.len() + value.len() + 2 <= MAX_TRACESTATE;
        if fits && !keys.contains(&key) {
            keys.push(key);
            state += &format!(",{key}={value}");
        }
    }
    set(headers, TRACESTATE, state.as_bytes());
    set(headers, TRACEPARENT, parent.as_bytes());
    set(headers, XID, xid.to_string().as_bytes());
    set(headers, SEATA_XID, xid.to_string().as_bytes());
}

/// The request's `traceparent` in version 00 and with the sampled flag, if it has a valid one.
fn sampled_parent(headers: &HeaderMap) -> Option<String> {
    let [value] = headers.get_all(TRACEPARENT).iter().collect::<Vec<_>>()[..] else { return None };
    let parent = TraceParent::parse(value.to_str().ok()?)?;
    Some(TraceParent { flags: parent.flags | TraceParent::SAMPLED, ..parent }.to_string())
}

/// The key and value of a `tracestate` member that every SDK accepts. One invalid member would make an SDK drop
/// the xid too, and a `*` could end the SQL comment that it is copied into.
fn valid_member(member: &[u8]) -> Option<(&str, &str)> {
    let (key, value) = std::str::from_utf8(member).ok()?.split_once('=')?;
    let word = |text: &str, longest| {
        let plain = text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'/'));
        plain && text.len() <= longest && text.starts_with(|c: char| c.is_ascii_alphanumeric())
    };
    let name =
        |text: &str, longest| word(text, longest) && text.starts_with(|c: char| c.is_ascii_lowercase());

    // W3C Trace Context allows a simple key or `tenant@vendor`, and sets these lengths.
    let key_is_valid =
        key.split_once('@').map_or(name(key, 256), |(tenant, vendor)| word(tenant, 241) && name(vendor, 13));
    let printable = value.bytes().all(|byte| (b' '..=b'~').contains(&byte) && !b"=*".contains(&byte));
    (key_is_valid && printable && (1..=256).contains(&value.len())).then_some((key, value))
}

/// The non-empty members of a header that is a comma-separated list, from all of its fields.
fn members<'h>(headers: &'h HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'h [u8]> + use<'h> {
    let members =
        headers.get_all(name).into_iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    members.map(<[u8]>::trim_ascii).filter(|member| !member.is_empty())
}

fn decoded(bytes: &[u8]) -> String {
    percent_decode(bytes).decode_utf8_lossy().into_owned()
}

/// Replaces a header. An empty or invalid value removes it.
fn set(headers: &mut HeaderMap, name: HeaderName, value: &[u8]) {
    match HeaderValue::from_bytes(value) {
        Ok(value) if !value.is_empty() => headers.insert(name, value),
        _ => headers.remove(name),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
    const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7";

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap())).collect()
    }

    #[test]
    fn every_carrier_is_removed_and_other_members_stay() {
        let mut sent = headers(&[
            ("atone-xid", "1"),
            ("atone_xid", "2"),
            ("tx_xid", "6"),
            ("tx-xid", "7"),
            ("tracestate", "a=b, atone=3"),
            ("tracestate", "c=d,e=f%2Catone%3D4"),
            ("baggage", "atone%2Exid = 5;p=q"),
        ]);
        assert_eq!(take_xids(&mut sent), ["1", "2", "6", "7", "3", "4", "5"]);
        assert_eq!(sent, headers(&[("tracestate", "a=b,c=d")]));
    }

    #[test]
    fn trusted_carriers_must_agree() {
        let xids = |texts: &[&str]| single_xid(&texts.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(xids(&[]), Ok(None));
        assert_eq!(xids(&[ONE, ONE]), Ok(ONE.parse().ok()));
        assert!(xids(&[ONE, &ONE.replace('V', "W")]).unwrap_err().contains("different"));
        assert!(xids(&["x"]).unwrap_err().contains("not an xid"));
    }

    #[test]
    fn a_trace_is_continued_as_sampled_and_keeps_its_valid_state() {
        let mut sent =
            headers(&[("traceparent", &format!("{TRACE}-00")), ("tracestate", "a=1,Bad=2,a=3,t@v=4,c=*/")]);
        put_xid(&mut sent, ONE.parse().unwrap());
        assert_eq!(sent["traceparent"], format!("{TRACE}-01"));
        assert_eq!(sent["tracestate"], format!("atone={ONE},a=1,t@v=4"));
        assert_eq!(sent["atone-xid"], ONE);
        assert_eq!(sent["tx_xid"], ONE);
    }

    #[test]
    fn a_full_tracestate_makes_room() {
        let full = (0..32).map(|n| format!("k{n}=v")).collect::<Vec<_>>().join(",");
        let mut sent = headers(&[("traceparent", &format!("{TRACE}-01")), ("tracestate", &full)]);
        put_xid(&mut sent, ONE.parse().unwrap());
        assert_eq!(members(&sent, &TRACESTATE).count(), MAX_MEMBERS);
    }

    #[test]
    fn an_invalid_traceparent_is_replaced() {
        for parent in ["", "00-0-0-01", &format!("{TRACE}-01-x"), &format!("{}-01", TRACE.to_uppercase())] {
            let mut sent = headers(&[("traceparent", parent), ("tracestate", "a=1")]);
            put_xid(&mut sent, ONE.parse().unwrap());
            assert!(sampled_parent(&sent).is_some_and(|made| sent["traceparent"] == made), "{parent}");
            assert_eq!(sent["tracestate"], format!("atone={ONE}"));
        }
    }
}
