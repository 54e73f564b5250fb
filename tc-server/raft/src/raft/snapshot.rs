//! The snapshot file, which holds the replicated state as of one log entry. It is replaced atomically.
//!
//! The file has a version (1 byte), `ATONESN` (7), a CRC-32 (4), the image's length (8) and then the *image*. That is the encoded
//! state with its metadata, and has nothing to do with a row's images. The checksum covers the version and the image.

use super::SnapshotMeta;
use crate::raft::recover::REPLACE_NODE;
use crate::state::{FORMAT, State, checksum_covers_version};
use postcard::ser_flavors::Size;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The version that is written. During an upgrade, a snapshot may be sent to a node of the previous release, so that release must
/// be able to read this version.
const VERSION: u8 = FORMAT;
const MAGIC: &[u8; 7] = b"ATONESN";
/// The number of bytes before the image.
const HEAD: usize = 20;

/// The state as of a log entry.
#[derive(Debug, Clone, Default)]
pub struct Image {
    /// The last included entry and the membership.
    pub meta: SnapshotMeta,
    /// The state.
    pub state: State,
}

/// Why a snapshot cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// An I/O error.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The snapshot is corrupt.
    #[error("the snapshot is damaged: {0}. {remedy}", remedy = REPLACE_NODE)]
    Damaged(&'static str),
    /// Written by a newer Atone.
    #[error("the snapshot has format version {0}; this release reads up to version {VERSION}")]
    Version(u8),
}

impl Image {
    /// Encodes the snapshot's file.
    pub fn encode(&self) -> Result<Vec<u8>, postcard::Error> {
        let image = (&self.meta, self.state.stored());
        // Compute the size first: a growing buffer would need twice the memory.
        let size: usize = postcard::serialize_with_flavor(&image, Size::default())?;
        let mut bytes = Vec::with_capacity(HEAD + size);
        bytes.resize(HEAD, 0);
        bytes[0] = VERSION;
        bytes[1..8].copy_from_slice(MAGIC);
        let mut bytes = postcard::to_extend(&image, bytes)?;
        let length = ((bytes.len() - HEAD) as u64).to_le_bytes();
        let crc = checksum(VERSION, &bytes[HEAD..]).to_le_bytes();
        bytes[8..12].copy_from_slice(&crc);
        bytes[12..HEAD].copy_from_slice(&length);
        Ok(bytes)
    }

    /// Decodes any known format. Never panics.
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let undecodable = |_| SnapshotError::Damaged("it cannot be decoded");
        let (meta, rest) = postcard::take_from_bytes(body(bytes)?).map_err(undecodable)?;
        let state = State::decode(bytes[0], rest).map_err(undecodable)?;
        Ok(Self { meta, state })
    }
}

/// Validates the header and checksum, and returns the body.
fn body(bytes: &[u8]) -> Result<&[u8], SnapshotError> {
    let Some((head, body)) = bytes.split_at_checked(HEAD) else {
        return Err(SnapshotError::Damaged("its header is truncated"));
    };
    if &head[1..8] != MAGIC {
        return Err(SnapshotError::Damaged("it is not a snapshot file"));
    }
    if !(1..=VERSION).contains(&head[0]) {
        return Err(SnapshotError::Version(head[0]));
    }
    if (body.len() as u64).to_le_bytes() != head[12..] {
        return Err(SnapshotError::Damaged("it is truncated"));
    }
    if checksum(head[0], body).to_le_bytes() != head[8..12] {
        return Err(SnapshotError::Damaged("checksum mismatch"));
    }
    Ok(body)
}

/// The checksum of a snapshot. From version 3 on it covers the version, so that a corrupted version byte does not select another
/// format.
fn checksum(version: u8, body: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    if checksum_covers_version(version) {
        crc.update(&[version]);
    }
    crc.update(body);
    crc.finalize()
}

fn path(directory: &Path) -> PathBuf {
    directory.join("snapshot")
}

/// Replaces the snapshot atomically: a crash leaves the old one or the new one.
pub(super) fn store(directory: &Path, bytes: &[u8]) -> io::Result<()> {
    let fresh = unfinished(directory);
    let write = || {
        let mut file = File::create(&fresh)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&fresh, path(directory))
    };
    // If the disk is full, the partial file must not keep the remaining space.
    write().inspect_err(|_| drop(fs::remove_file(&fresh)))?;
    File::open(directory)?.sync_all()
}

/// The path under which a snapshot is written, before it is renamed.
fn unfinished(directory: &Path) -> PathBuf {
    directory.join("snapshot.tmp")
}

/// Loads the snapshot, if any, and removes a partial one left by a crash.
pub(super) fn load(directory: &Path) -> Result<Option<Image>, SnapshotError> {
    let path = path(directory);
    let _ = fs::remove_file(unfinished(directory));
    match fs::read(&path) {
        Ok(bytes) => Image::decode(&bytes).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(SnapshotError::Io { path, source }),
    }
}

/// A snapshot's metadata and its encoded bytes.
type Stored = (SnapshotMeta, Vec<u8>);

/// Reads the snapshot, if any, without decoding its state.
pub(super) fn stored(directory: &Path) -> Result<Option<Stored>, SnapshotError> {
    let path = path(directory);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(SnapshotError::Io { path, source }),
    };
    // The metadata comes first in every version.
    let (meta, _) = postcard::take_from_bytes(body(&bytes)?)
        .map_err(|_| SnapshotError::Damaged("it cannot be decoded"))?;
    Ok(Some((meta, bytes)))
}

/// The size of the snapshot file, or 0.
pub(super) fn size(directory: &Path) -> u64 {
    fs::metadata(path(directory)).map_or(0, |file| file.len())
}
