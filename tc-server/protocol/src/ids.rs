//! Identifiers of global transactions, branches and databases.

use serde::{Deserialize, Serialize};
use std::{fmt, num::NonZeroU64, ops::RangeInclusive, str::FromStr};
use ulid::Ulid;

/// The id of a global transaction: 48 bits of Unix milliseconds, then 80 random bits. Xids sort by begin time and cannot be
/// guessed. The text form is a ULID: 26 characters of Crockford's base 32.
///
/// The first ten random bits say whether the transaction has chosen to be strict, so a proxy knows that without the coordinator.
/// A *strict* transaction cannot commit after Atone has failed one of its writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Xid(u128);

/// One attempt at a local transaction; a retry gets a new one. Written as 16 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BranchId(u64);

/// The identity of a database. The first proxy to connect generates it and stores it in `atone.lineage`, so
/// replicas and restored backups share it and no other database does. Written as 16 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Lineage(NonZeroU64);

/// The start of an xid. It names a transaction to an operator, but is not enough to decide it over SQL: 60 of the
/// xid's random bits are missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct XidPrefix {
    /// The lowest xid with this prefix.
    first: u128,
    /// The number of characters.
    length: usize,
}

/// The secret with which a branch's undo record is signed. The proxy generates one per branch, and the coordinator
/// keeps it until the branch is finished. It never reaches the database.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoKey(pub [u8; 16]);

/// The text is not an id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{text}' is not {what}")]
pub struct ParseIdError {
    what: &'static str,
    text: String,
}

const LENGTH: usize = ulid::ULID_LEN;
/// The length of the prefix that errors show: the time and 20 random bits.
const PREFIX_LENGTH: usize = 14;
/// The mask of the first ten random bits, which are the two characters after the time. They are part of the prefix that others
/// may see, so the secret rest of the xid is no shorter.
const STRICT_OPTION: u128 = 0x3ff << 70;
/// The value of those ten bits for a strict transaction. In the xid's text it reads `ZZ`.
const STRICT: u128 = STRICT_OPTION;
/// The value of those ten bits for a transaction that has opted out of strictness. In the xid's text it reads `ZY`.
const NOT_STRICT: u128 = 0x3fe << 70;

impl Xid {
    /// Builds an xid from the begin time in Unix milliseconds and the low 80 bits of `random`.
    pub fn new(now_ms: u64, random: u128) -> Self {
        Self(Ulid::from_parts(now_ms, random).0)
    }

    /// The same xid for a transaction with this option `strict`. With `None`, each proxy applies its own default.
    pub fn with_strict_option(self, strict: Option<bool>) -> Self {
        let cleared = self.0 & !STRICT_OPTION;
        match strict {
            Some(true) => Self(cleared | STRICT),
            Some(false) => Self(cleared | NOT_STRICT),
            // The random bits may spell one of the two options by chance.
            None if self.strict_option().is_some() => Self(cleared),
            None => self,
        }
    }

    /// Whether a [failed write](crate::failed_writes) prevents the transaction's commit. `None`: each proxy applies its own
    /// default.
    pub fn strict_option(self) -> Option<bool> {
        match self.0 & STRICT_OPTION {
            STRICT => Some(true),
            NOT_STRICT => Some(false),
            _ => None,
        }
    }

    /// Whether the transaction is strict on every proxy, whatever its defaults.
    pub fn is_strict(self) -> bool {
        self.strict_option() == Some(true)
    }

    /// The begin time in Unix milliseconds.
    pub fn begun_ms(self) -> u64 {
        Ulid(self.0).timestamp_ms()
    }

    /// The part of the id that other sessions may see.
    pub fn prefix(self) -> XidPrefix {
        let prefix = XidPrefix { first: self.0, length: PREFIX_LENGTH };
        XidPrefix { first: self.0 & !prefix.missing(), ..prefix }
    }

    /// The id as a number.
    pub fn as_u128(self) -> u128 {
        self.0
    }

    /// The xid with this number.
    pub fn from_u128(number: u128) -> Self {
        Self(number)
    }
}

impl fmt::Display for Xid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ulid(self.0).fmt(f)
    }
}

impl fmt::Debug for Xid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Xid {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let wrong =
            || ParseIdError { what: "an xid (26 letters and digits)", text: text.chars().take(64).collect() };
        // The first digit holds 3 bits only: 26 * 5 = 130. The library would drop the others.
        if text.len() != LENGTH || text.as_bytes()[0] > b'7' {
            return Err(wrong());
        }
        Ulid::from_string(text).map(|ulid| Self(ulid.0)).map_err(|_| wrong())
    }
}

impl XidPrefix {
    /// The mask of the low bits that the prefix leaves open. Each character stands for 5 bits.
    fn missing(self) -> u128 {
        (1 << (5 * (LENGTH - self.length))) - 1
    }

    /// The id of the W3C trace that a gateway starts for its transaction. Services pass that id on in the header `traceparent`,
    /// and in the comments of their statements. A *gateway* is a proxy's HTTP listener, which runs requests in global
    /// transactions.
    ///
    /// The id is the prefix, followed by a hash of the prefix. So a proxy can tell from a `traceparent` alone that a statement
    /// belongs to a gateway's request, and yet the id reveals no secret.
    pub fn trace_id(self) -> u128 {
        // The golden ratio spreads each bit of the prefix over the high bits of the product.
        const MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        let width = self.missing().count_ones();
        let hash = (self.first >> width).wrapping_add(1).wrapping_mul(MULTIPLIER) >> (u128::BITS - width);
        self.first | hash
    }

    /// The prefix whose [trace](Self::trace_id) has this id, if there is one.
    pub fn of_trace(id: u128) -> Option<Self> {
        Some(Xid(id).prefix()).filter(|prefix| prefix.trace_id() == id)
    }

    /// The xids that start with it.
    pub fn range(self) -> RangeInclusive<Xid> {
        Xid(self.first)..=Xid(self.first | self.missing())
    }
}

impl fmt::Display for XidPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Xid(self.first).to_string()[..self.length])
    }
}

impl FromStr for XidPrefix {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        // Pad the text with zeros, which gives the lowest xid that starts with it.
        let first = format!("{text:0<LENGTH$}").parse::<Xid>().ok().filter(|_| text.len() >= PREFIX_LENGTH);
        first.map(|first| Self { first: first.0, length: text.len() }).ok_or_else(|| ParseIdError {
            what: "an xid (26 letters and digits, or at least the first 14)",
            text: text.chars().take(64).collect(),
        })
    }
}

impl fmt::Debug for UndoKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UndoKey(secret)")
    }
}

impl Lineage {
    /// The lineage with this number; `None` for 0.
    pub fn new(number: u64) -> Option<Self> {
        NonZeroU64::new(number).map(Self)
    }

    /// The identity as a number.
    pub fn as_u64(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for Lineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for Lineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Lineage {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let number =
            Some(text).filter(|text| text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit()));
        let number = number.and_then(|text| u64::from_str_radix(text, 16).ok()).and_then(Self::new);
        let wrong = || ParseIdError {
            what: "a database lineage (16 hexadecimal digits)",
            text: text.chars().take(64).collect(),
        };
        number.ok_or_else(wrong)
    }
}

impl BranchId {
    /// The id with this number, which the proxy chose at random.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The id as a number.
    pub fn as_u64(self) -> u64 {
        self.0
    }
}

impl fmt::Display for BranchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for BranchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for BranchId {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let wrong = || ParseIdError {
            what: "a branch id (16 hexadecimal digits)",
            text: text.chars().take(64).collect(),
        };
        if text.len() != 16 {
            return Err(wrong());
        }
        u64::from_str_radix(text, 16).map(Self).map_err(|_| wrong())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn xid_text_round_trips(number: u128) {
            let xid = Xid::from_u128(number);
            prop_assert_eq!(xid.to_string().parse::<Xid>().unwrap(), xid);
            prop_assert_eq!(xid.to_string().to_lowercase().parse::<Xid>().unwrap(), xid);
        }

        #[test]
        fn xids_sort_by_time_as_numbers_and_as_text(a in 0..1u64 << 47, b in 0..1u64 << 47, ra: u128, rb: u128) {
            prop_assume!(a < b);
            let (a, b) = (Xid::new(a, ra), Xid::new(b, rb));
            prop_assert!(a < b && a.to_string() < b.to_string());
        }

        #[test]
        fn a_prefix_finds_its_xid_but_is_no_xid(number: u128) {
            let (xid, shown) = (Xid::from_u128(number), Xid::from_u128(number).prefix().to_string());
            prop_assert!(xid.to_string().starts_with(&shown) && shown.parse::<Xid>().is_err());
            prop_assert!(shown.parse::<XidPrefix>().unwrap().range().contains(&xid));
            prop_assert!(shown[1..].parse::<XidPrefix>().is_err());
        }

        #[test]
        fn parsing_is_total(text in ".{0,40}") {
            let _ = text.parse::<Xid>();
            let _ = text.parse::<XidPrefix>();
            let _ = text.parse::<BranchId>();
        }
    }

    #[test]
    fn an_xid_over_128_bits_is_refused() {
        assert!("80000000000000000000000000".parse::<Xid>().is_err());
        assert!("7ZZZZZZZZZZZZZZZZZZZZZZZZZ".parse::<Xid>().is_ok());
    }
}
