//! Session state tracking: the changes that OK packets report to clients that request them.
//!
//! Format (MySQL manual, "OK_Packet"): if the status has [`STATE_CHANGED`], the info is followed by a length and that many bytes
//! of changes. Each has a type, a length and data. The *info* is the packet's text for humans, such as "Rows matched: 1".

use super::{
    packet::{PayloadReader, put_lenenc},
    reply::OkPacket,
};

/// Status: session state changes follow the info.
pub const STATE_CHANGED: u16 = 1 << 14;
/// The type of the change that has the GTID of a commit.
pub const COMMIT_NAME: u8 = 3;
/// The type of the change that has the transaction state, in eight characters.
pub const TRANSACTION: u8 = 5;

/// A change: its type and its data.
pub type Change = (u8, Vec<u8>);

/// The changes in an OK packet. Here and below, `payload` is the packet's bytes, and `ok` is their parsed form.
pub fn of(payload: &[u8], ok: &OkPacket) -> Vec<Change> {
    if ok.status & STATE_CHANGED == 0 {
        return Vec::new();
    }
    let mut changes = Vec::new();
    let mut rest = PayloadReader(payload.get(after_info(payload, ok)..).unwrap_or_default());
    let mut rest = PayloadReader(rest.lenenc_bytes().unwrap_or_default());
    while let Some(kind) = rest.byte() {
        let Some(data) = rest.lenenc_bytes() else { break };
        changes.push((kind, data.to_vec()));
    }
    changes
}

/// The transaction state in an OK packet, if any.
pub fn transaction(payload: &[u8], ok: &OkPacket) -> Option<[u8; 8]> {
    let (_, data) = of(payload, ok).into_iter().find(|(kind, _)| *kind == TRANSACTION)?;

    // The state is a string with a length prefix.
    data.strip_prefix(&[8])?.try_into().ok()
}

/// The OK packet with its changes replaced.
pub fn replaced(payload: &[u8], ok: &OkPacket, changes: &[Change]) -> Vec<u8> {
    // The status flags and the warning count take two bytes each, and the info follows them.
    let fixed = ok.status_at + 4;
    let mut rewritten = payload[..after_info(payload, ok)].to_vec();

    // An empty info is left out, unless changes follow it. In that case its length byte is added again below.
    if ok.info.is_empty() {
        rewritten.truncate(fixed);
    }
    let mut status = ok.status & !STATE_CHANGED;
    if !changes.is_empty() {
        let mut all = Vec::new();
        for (kind, data) in changes {
            all.push(*kind);
            put_lenenc(&mut all, data.len() as u64);
            all.extend(data);
        }
        if rewritten.len() == fixed {
            rewritten.push(0);
        }
        put_lenenc(&mut rewritten, all.len() as u64);
        rewritten.extend(all);
        status |= STATE_CHANGED;
    }
    rewritten[ok.status_at..ok.status_at + 2].copy_from_slice(&status.to_le_bytes());
    rewritten
}

/// Where the info ends.
fn after_info(payload: &[u8], ok: &OkPacket) -> usize {
    let fixed = ok.status_at + 4;
    let mut rest = PayloadReader(payload.get(fixed..).unwrap_or_default());
    let length = rest.0.len();
    match rest.lenenc_bytes() {
        Some(_) => fixed + length - rest.0.len(),
        None => payload.len(),
    }
}

#[cfg(test)]
mod tests {
    use super::{COMMIT_NAME, STATE_CHANGED, TRANSACTION, of, replaced};
    use crate::wire::mysql::reply::OkPacket;

    #[test]
    fn changes_are_read_and_replaced() {
        let plain = b"\x00\x01\x00\x02\x00\x00\x00".as_slice();
        let ok = OkPacket::read(plain).unwrap();
        assert!(of(plain, &ok).is_empty());
        let state = (TRANSACTION, b"\x08I___W___".to_vec());
        let rewritten = replaced(plain, &ok, std::slice::from_ref(&state));
        assert_eq!(rewritten, b"\x00\x01\x00\x02\x40\x00\x00\x00\x0b\x05\x09\x08I___W___");
        let ok = OkPacket::read(&rewritten).unwrap();
        assert_eq!((ok.status, of(&rewritten, &ok)), (2 | STATE_CHANGED, vec![state.clone()]));
        let both = replaced(&rewritten, &ok, &[(COMMIT_NAME, b"x".to_vec()), state]);
        assert_eq!(of(&both, &OkPacket::read(&both).unwrap()).len(), 2);
        assert_eq!(replaced(&both, &OkPacket::read(&both).unwrap(), &[]), plain);
        let info = b"\x00\x01\x00\x02\x00\x00\x00\x02hi".as_slice();
        assert_eq!(replaced(info, &OkPacket::read(info).unwrap(), &[]), info);
    }
}
