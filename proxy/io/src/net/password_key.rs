//! The RSA encryption with which MySQL sends a password over a connection without TLS. The padding is OAEP with SHA-1, as in
//! MySQL.
//!
//! The proxy needs it when only one of a session's two connections has TLS. If the client's has none, the client encrypts its
//! password with the proxy's own key (`PasswordKey`), and the proxy decrypts it. If the database's has none, the proxy encrypts
//! the password with the database's key (`encrypt`).

use aws_lc_rs::{
    encoding::{AsDer, PublicKeyX509Der},
    error::Unspecified,
    rsa::{
        KeySize, OAEP_SHA1_MGF1SHA1, OaepPrivateDecryptingKey, OaepPublicEncryptingKey, PrivateDecryptingKey,
        PublicEncryptingKey,
    },
};
use std::{io, sync::OnceLock};

/// The proxy's key, generated on first use in each process.
#[derive(Default)]
pub struct PasswordKey(OnceLock<Option<Pair>>);

struct Pair {
    own: OaepPrivateDecryptingKey,
    pem: String,
}

impl PasswordKey {
    fn pair(&self) -> io::Result<&Pair> {
        // Takes about 0.1 s, once.
        let pair = self.0.get_or_init(|| tokio::task::block_in_place(|| generate().ok()));
        pair.as_ref().ok_or_else(|| io::Error::other("cannot generate an RSA key"))
    }

    /// The public key, in the format that the server sends.
    pub fn pem(&self) -> io::Result<&str> {
        Ok(&self.pair()?.pem)
    }

    /// Decrypts a password. None if it was not encrypted with this key.
    pub fn decrypt(&self, bytes: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let own = &self.pair()?.own;
        let mut room = vec![0; own.min_output_size()];
        let plain = own.decrypt(&OAEP_SHA1_MGF1SHA1, bytes, &mut room, None);
        Ok(plain.ok().map(|plain| plain.to_vec()))
    }
}

fn generate() -> Result<Pair, Unspecified> {
    let own = PrivateDecryptingKey::generate(KeySize::Rsa2048)?;
    let der: PublicKeyX509Der<'_> = own.public_key().as_der()?;
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    let pem = pem::encode_config(&pem::Pem::new("PUBLIC KEY", der.as_ref()), config);
    Ok(Pair { own: OaepPrivateDecryptingKey::new(own)?, pem })
}

/// Encrypts with a server's public key. None if the key is invalid.
pub fn encrypt(key: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
    let key = PublicEncryptingKey::from_der(pem::parse(key).ok()?.contents()).ok()?;
    let key = OaepPublicEncryptingKey::new(key).ok()?;
    let mut room = vec![0; key.ciphertext_size()];
    let hidden = key.encrypt(&OAEP_SHA1_MGF1SHA1, plain, &mut room, None).ok()?;
    Some(hidden.to_vec())
}
