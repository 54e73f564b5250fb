//! Signed undo records. The proxy inserts a record on the application's own connection, so every application account has the
//! right to insert into the undo table. The service account applies the records with its greater rights, so it must not trust a
//! row of that table by itself.
//!
//! Format: the version byte 4, an HMAC-SHA-256, and then the unsigned record, which begins with a version byte of its own. That
//! is never 4, so the first byte tells the two forms apart. The HMAC covers the xid, the branch id, the resource name and that
//! record. Its key is kept by the coordinator, with the branch.

use atone_protocol::{BranchId, UndoKey, Xid};
use atone_undo_log::record::{Environment, UndoRecord};
use aws_lc_rs::{constant_time, hmac};

const VERSION: u8 = 4;
const TAG_LENGTH: usize = 32;

/// The key of a branch's record.
#[derive(Debug, Clone, Copy)]
pub enum SigningKey {
    Known(UndoKey),
    /// The coordinator has stored the branch without a key, so its record is not signed.
    Unsigned,
    /// It was lost with the coordinator's data. An operator vouches for the record.
    Lost,
}

/// The uncompressed size that a stored record's header states, whether it is signed or not. The signature is not checked.
pub fn claimed_size(stored: &[u8]) -> Option<usize> {
    let signed = stored.strip_prefix(&[VERSION]).and_then(|rest| rest.get(TAG_LENGTH..));
    UndoRecord::claimed_size(signed.unwrap_or(stored))
}

/// Everything that an undo record is bound to.
#[derive(Debug, Clone, Copy)]
pub struct Signer<'a> {
    pub xid: Xid,
    pub branch: BranchId,
    pub resource: &'a str,
    pub key: SigningKey,
}

impl Signer<'_> {
    /// The stored form of an encoded record.
    pub fn sign(&self, record: Vec<u8>) -> Vec<u8> {
        match self.key {
            SigningKey::Known(key) => [&[VERSION], self.tag(key, &record).as_ref(), &record].concat(),
            SigningKey::Unsigned | SigningKey::Lost => record,
        }
    }

    /// The encoded record within a stored form, or why it must not be used.
    pub(crate) fn verify<'s>(&self, stored: &'s [u8]) -> Result<&'s [u8], &'static str> {
        let signed = stored.strip_prefix(&[VERSION]).and_then(|rest| rest.split_at_checked(TAG_LENGTH));
        let matches =
            |key, tag, record| constant_time::verify_slices_are_equal(self.tag(key, record).as_ref(), tag);
        match (self.key, signed) {
            // A record without a signature is accepted only if the branch has no key to check it with.
            (SigningKey::Unsigned | SigningKey::Lost, None) => Ok(stored),
            (SigningKey::Lost, Some((_, record))) => Ok(record),
            (SigningKey::Known(key), Some((tag, record))) if matches(key, tag, record).is_ok() => Ok(record),
            _ => Err("the undo record is not authentic: it was damaged or replaced after the proxy wrote it"),
        }
    }

    /// Joins, verifies and decodes a record, or describes the damage. A large record is stored in several rows. `parts` has each
    /// row's bytes, with the number of rows that the record should have.
    pub fn decode(&self, parts: Vec<(u16, Vec<u8>)>) -> Result<UndoRecord, String> {
        self.decode_with_environment(parts).map(|(record, _)| record)
    }

    /// Like [`Self::decode`], and also returns the writer's session settings, which an undo needs.
    pub fn decode_with_environment(
        &self,
        parts: Vec<(u16, Vec<u8>)>,
    ) -> Result<(UndoRecord, Environment), String> {
        let expected = parts.first().map_or(0, |p| usize::from(p.0));
        if parts.len() != expected {
            return Err(format!("the undo record has {} of {expected} parts", parts.len()));
        }
        let bytes: Vec<u8> = Vec::from_iter(parts.into_iter().map(|(_, bytes)| bytes)).concat();
        UndoRecord::decode_with_environment(self.verify(&bytes)?).map_err(|e| e.to_string())
    }

    fn tag(&self, key: UndoKey, record: &[u8]) -> hmac::Tag {
        let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &key.0));
        context.update(&self.xid.as_u128().to_be_bytes());
        context.update(&self.branch.as_u64().to_be_bytes());
        context.update(&(self.resource.len() as u64).to_be_bytes());
        context.update(self.resource.as_bytes());
        context.update(record);
        context.sign()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signer() -> Signer<'static> {
        let key = SigningKey::Known(UndoKey(*b"0123456789abcdef"));
        Signer { xid: Xid::from_u128(1), branch: BranchId::new(2), resource: "orders", key }
    }

    #[test]
    fn version_4_is_read_for_ever() {
        // An empty record of version 1.
        let record = [[1, 0, 12, 0, 0, 0, 0x6f, 0xc6, 0xd5, 0x7b].as_slice(), &[0; 12]].concat();
        let stored = signer().sign(record.clone());
        let hex: String = stored.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "048b54dd4f73f309a3b1e84dc30b4f7d51531d4d590773d0ff34183246b8391018\
             01000c0000006fc6d57b000000000000000000000000"
        );
        assert_eq!(signer().verify(&stored), Ok(&record[..]));
        assert_eq!(signer().decode(vec![(1, stored)]), Ok(UndoRecord::default()));
    }

    #[test]
    fn a_record_is_valid_only_unchanged_and_for_its_own_branch() {
        let (record, stored) = (vec![1, 2, 3], signer().sign(vec![1, 2, 3]));
        for other in [
            Signer { xid: Xid::from_u128(9), ..signer() },
            Signer { branch: BranchId::new(9), ..signer() },
            Signer { resource: "stock", ..signer() },
            Signer { key: SigningKey::Known(UndoKey([0; 16])), ..signer() },
            Signer { key: SigningKey::Unsigned, ..signer() },
        ] {
            assert!(other.verify(&stored).is_err(), "{other:?}");
        }
        for at in 0..stored.len() {
            let mut changed = stored.clone();
            changed[at] ^= 1;
            assert!(signer().verify(&changed).is_err() && signer().verify(&stored[..at]).is_err(), "{at}");
        }
        // Only a branch that was registered without a key accepts an unsigned record.
        assert!(signer().verify(&record).is_err());
        assert_eq!(Signer { key: SigningKey::Unsigned, ..signer() }.verify(&record), Ok(&record[..]));
    }
}
