//! The client's messages of SASL PLAIN (RFC 4616) and SCRAM (RFC 5802). Like Kafka, it does not normalize a password.

use aws_lc_rs::{digest, hmac, pbkdf2};
use base64::prelude::{BASE64_STANDARD, Engine};
use std::num::NonZeroU32;

/// Bounds the work for one connection. Kafka allows 16,384.
const MAX_ITERATIONS: u32 = 100_000;

#[derive(Clone, Copy)]
pub enum Mechanism {
    Plain,
    ScramSha256,
    ScramSha512,
}

impl Mechanism {
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::ScramSha256 => "SCRAM-SHA-256",
            Self::ScramSha512 => "SCRAM-SHA-512",
        }
    }
}

pub struct Login {
    pub mechanism: Mechanism,
    user: String,
    password: String,
}

impl Login {
    pub fn new(mechanism: Option<&str>, account: Option<(String, String)>) -> Result<Option<Self>, String> {
        let Some((user, password)) = account else {
            let why = "sasl: needs a user in the URL, and secret_file or secret_env";
            return if mechanism.is_none() { Ok(None) } else { Err(why.into()) };
        };
        let mechanism = [Mechanism::Plain, Mechanism::ScramSha256, Mechanism::ScramSha512]
            .into_iter()
            .find(|known| mechanism.is_some_and(|name| name.eq_ignore_ascii_case(known.name())))
            .ok_or("sasl: must be PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512")?;
        Ok(Some(Self { mechanism, user, password }))
    }

    /// The only message of PLAIN.
    pub fn plain(&self) -> String {
        format!("\0{}\0{}", self.user, self.password)
    }
}

/// One SCRAM exchange, without channel binding.
pub struct Scram<'a> {
    login: &'a Login,
    hmac: hmac::Algorithm,
    pbkdf2: pbkdf2::Algorithm,
    nonce: String,
}

impl<'a> Scram<'a> {
    /// `None` for another mechanism.
    pub fn new(login: &'a Login) -> Option<Self> {
        let (hmac, pbkdf2) = match login.mechanism {
            Mechanism::Plain => return None,
            Mechanism::ScramSha256 => (hmac::HMAC_SHA256, pbkdf2::PBKDF2_HMAC_SHA256),
            Mechanism::ScramSha512 => (hmac::HMAC_SHA512, pbkdf2::PBKDF2_HMAC_SHA512),
        };
        Some(Self { login, hmac, pbkdf2, nonce: format!("{:032x}", rand::random::<u128>()) })
    }

    pub fn first(&self) -> String {
        format!("n,,{}", self.first_bare())
    }

    fn first_bare(&self) -> String {
        format!("n={},r={}", self.login.user.replace('=', "=3D").replace(',', "=2C"), self.nonce)
    }

    /// The answer to the server's challenge, and the signature with which the server must reply. `None` if it is malformed.
    pub fn last(&self, challenge: &str) -> Option<(String, String)> {
        let mut attributes = challenge.split(',');
        let mut next = |name: &str| attributes.next()?.strip_prefix(name);
        let nonce = next("r=").filter(|nonce| nonce.starts_with(&self.nonce))?;
        let salt = BASE64_STANDARD.decode(next("s=")?).ok()?;
        let iterations = next("i=")?.parse().ok().filter(|n: &NonZeroU32| n.get() <= MAX_ITERATIONS)?;
        let hash = self.hmac.digest_algorithm();
        let mut salted = vec![0; hash.output_len()];
        pbkdf2::derive(self.pbkdf2, iterations, &salt, self.login.password.as_bytes(), &mut salted);

        let sign = |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(self.hmac, key), text.as_bytes());
        let unproven = format!("c=biws,r={nonce}");
        let transcript = format!("{},{challenge},{unproven}", self.first_bare());
        let client_key = sign(&salted, "Client Key");
        let signature = sign(digest::digest(hash, client_key.as_ref()).as_ref(), &transcript);
        let proof = Vec::from_iter(client_key.as_ref().iter().zip(signature.as_ref()).map(|(a, b)| a ^ b));
        let expected = sign(sign(&salted, "Server Key").as_ref(), &transcript);
        Some((
            format!("{unproven},p={}", BASE64_STANDARD.encode(proof)),
            format!("v={}", BASE64_STANDARD.encode(expected)),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_of_rfc_7677() {
        let login =
            Login::new(Some("scram-sha-256"), Some(("user".into(), "pencil".into()))).unwrap().unwrap();
        let scram = Scram { nonce: "rOprNGfwEbeRWgbNEkqO".into(), ..Scram::new(&login).unwrap() };
        assert_eq!(scram.first(), "n,,n=user,r=rOprNGfwEbeRWgbNEkqO");
        let nonce = "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let challenge = format!("{nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096");
        let (proof, expected) = scram.last(&challenge).unwrap();
        assert_eq!(proof, format!("c=biws,{nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="));
        assert_eq!(expected, "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
        for (right, wrong) in [("r=rO", "r=other"), ("4096", "0"), ("4096", "4000000000")] {
            assert_eq!(scram.last(&challenge.replace(right, wrong)), None, "{wrong}");
        }
    }
}
