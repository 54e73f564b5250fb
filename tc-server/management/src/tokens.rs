//! Tokens for the HTTP API. The file has one line per token, `NAME ROLE sha256:HASH`, and never the token
//! itself. It is read for each request, so deleting a line revokes the token at once.

use sha2::{Digest, Sha256};
use std::fmt;
use std::io::Read;
use std::path::{Path, PathBuf};
use subtle::ConstantTimeEq;

/// Random bytes in a token. It cannot be guessed, so a fast hash is enough.
const RANDOM: usize = 20;
/// Lets operators and secret scanners recognize a token.
const PREFIX: &str = "atone_";
/// Maximum bytes of a name.
const NAME: usize = 64;
/// Maximum bytes read from the file.
const FILE: u64 = 1 << 20;

/// What a token's holder may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Role {
    /// Read the health status and the metrics. It sees no xid and no key.
    Monitor,
    /// Also read transactions, locks, cluster status and the audit log, with whole xids and the keys of rows.
    View,
    /// Also begin, decide and resolve transactions, read the rows of branches, and change the cluster.
    Operate,
}

impl Role {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Monitor => "monitor",
            Self::View => "view",
            Self::Operate => "operate",
        }
    }
}

/// The name and role of a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    pub name: String,
    pub role: Role,
}

/// Why the file cannot be used. Each message starts with the path, because the caller puts `tokens_file = ` before it.
#[derive(Debug, thiserror::Error)]
pub enum TokensError {
    /// The file cannot be read.
    #[error("\"{}\": {source}; create it with `atone token create --file`", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A line is invalid.
    #[error("\"{}\": line {line} is not of the form 'NAME monitor|view|operate sha256:…', or repeats a name", path.display())]
    Line {
        /// The file.
        path: PathBuf,
        /// The line number, from 1.
        line: usize,
    },
}

/// The tokens file.
#[derive(Debug)]
pub struct Tokens(PathBuf);

type Hash = [u8; 32];

impl Tokens {
    /// Opens the file and validates its current contents.
    pub fn open(path: &Path) -> Result<Self, TokensError> {
        let tokens = Self(path.to_owned());
        tokens.read()?;
        Ok(tokens)
    }

    /// Looks a token up in the file's current contents.
    pub fn holder(&self, token: &str) -> Result<Option<Holder>, TokensError> {
        let hash = hash(token);
        // Compare with every hash, in constant time.
        let same = |known: &Hash| bool::from(known.ct_eq(&hash));
        Ok(self
            .read()?
            .into_iter()
            .fold(None, |found, (holder, known)| if same(&known) { Some(holder) } else { found }))
    }

    /// Whether a token of this name exists.
    pub fn has(&self, name: &str) -> Result<bool, TokensError> {
        Ok(self.read()?.iter().any(|(holder, _)| holder.name == name))
    }

    fn read(&self) -> Result<Vec<(Holder, Hash)>, TokensError> {
        let mut text = String::new();
        let file = std::fs::File::open(&self.0).and_then(|file| file.take(FILE).read_to_string(&mut text));
        file.map_err(|source| TokensError::Read { path: self.0.clone(), source })?;
        let mut found: Vec<(Holder, Hash)> = Vec::new();
        for (index, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            match parse(line) {
                Some(new) if found.iter().all(|(known, _)| known.name != new.0.name) => found.push(new),
                Some(_) | None => return Err(TokensError::Line { path: self.0.clone(), line: index + 1 }),
            }
        }
        Ok(found)
    }
}

fn parse(line: &str) -> Option<(Holder, Hash)> {
    let mut words = line.split_whitespace();
    let name = words.next()?;
    let role = words.next()?;
    let hash = words.next()?;
    let role = [Role::Monitor, Role::View, Role::Operate].into_iter().find(|known| known.as_str() == role)?;
    let hex = hash.strip_prefix("sha256:")?;
    // The decoder would accept a prefix `0x`.
    if words.next().is_some() || !const_hex::check_raw(hex) {
        return None;
    }
    let hash = const_hex::decode_to_array(hex).ok()?;
    Some((Holder { name: self::name(name).ok()?, role }, hash))
}

/// Validates a token name, which appears in the file and the audit log.
pub fn name(text: &str) -> Result<String, String> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'@');
    match text.len() {
        1..=NAME if text.bytes().all(plain) => Ok(text.to_owned()),
        _ => Err(format!("use 1 to {NAME} letters, digits, -, _, . and @")),
    }
}

fn hash(token: &str) -> Hash {
    Sha256::digest(token.as_bytes()).into()
}

/// A new token, which is shown only once.
pub struct Token(String);

impl Token {
    /// Generates a token.
    pub fn random() -> Self {
        Self(format!("{PREFIX}{}", const_hex::encode(rand::random::<[u8; RANDOM]>())))
    }

    /// The token's text.
    pub fn secret(&self) -> &str {
        &self.0
    }

    /// Its line in the file.
    pub fn line(&self, holder: &Holder) -> String {
        format!("{} {} sha256:{}", holder.name, holder.role.as_str(), const_hex::encode(hash(&self.0)))
    }
}

/// A first token with the role `operate`, for `atone init`.
pub struct OperatorToken {
    /// What its holder sends.
    pub secret: String,
    /// Its line in the tokens file.
    pub line: String,
}

impl OperatorToken {
    /// Generates one.
    pub fn random() -> Self {
        let token = Token::random();
        Self {
            line: token.line(&Holder { name: "operator".to_owned(), role: Role::Operate }),
            secret: token.0,
        }
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> (tempfile::NamedTempFile, Tokens) {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        let tokens = Tokens(file.path().to_owned());
        (file, tokens)
    }

    #[test]
    fn a_token_is_known_by_its_line_for_as_long_as_that_is_there() {
        let dba = Holder { name: "dba".into(), role: Role::Operate };
        let token = Token::random();
        let line = token.line(&dba);
        assert!(!line.contains(token.secret()) && !format!("{token:?}").contains(token.secret()));
        let other = Token::random().line(&Holder { name: "monitor".into(), role: Role::View });
        let (file, tokens) = file(&format!("# people\n\n{line}\n{other}\n"));
        assert_eq!(tokens.holder(token.secret()).unwrap(), Some(dba));
        assert_eq!(tokens.holder(Token::random().secret()).unwrap(), None);
        assert_eq!(tokens.holder("").unwrap(), None);
        std::fs::write(file.path(), other).unwrap();
        assert_eq!(tokens.holder(token.secret()).unwrap(), None);
    }

    #[test]
    fn an_invalid_line_is_reported_and_fails_the_lookup() {
        let good = Token::random().line(&Holder { name: "dba".into(), role: Role::View });
        for wrong in [
            "dba view",
            "dba admin sha256:00",
            &good.replace("sha256:", ""),
            &format!("{good} more"),
            &format!("{good}\n{good}"),
            &good.replace("dba", "a(b)"),
        ] {
            let error = file(wrong).1.holder("x").unwrap_err().to_string();
            assert!(error.contains("line "), "{wrong}: {error}");
        }
    }
}
