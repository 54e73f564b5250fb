//! The snapshot file, replaced atomically: `version 1 | "ATONESN" 7 | crc32 4 | length 8 | image` (sizes in
//! bytes). The checksum covers version and image; before version 3, only the image.

use super::SnapshotMeta;
use crate::raft::recover::REPLACE_NODE;
use crate::state::{CallbackData, FORMAT, State, StateV1, StateV2, StateV3, StoredKinds, Topology};
use postcard::ser_flavors::Size;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The snapshot format. Version 2 added shared locks and resolutions and dropped the stored lock table.
/// Version 3 added the lineage of branches, version 4 tenants, and version 5 the keys of undo records,
/// the kinds of branches and the enlisted tables. Version 6 added the pivot of a saga, the topology, headers and
/// the ids of forgotten sagas, version 7 failed writes and losses, and version 8 the leases on views, the counts of released branches,
/// dependencies, the archive, the progress of databases and the creators of transactions. Version 9 added firm dependencies.
const VERSION: u8 = FORMAT;
/// The format that is written until the cluster is upgraded, because a snapshot may be sent to an older node.
const PREVIOUS: u8 = 4;
const MAGIC: &[u8; 7] = b"ATONESN";
const HEAD: usize = 20;

/// The state as of a log entry.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Image {
    /// The last included entry and the membership.
    pub meta: SnapshotMeta,
    /// The state.
    pub state: State,
}

/// An image in an older format.
#[derive(Deserialize)]
struct Old<S> {
    meta: SnapshotMeta,
    state: S,
}

impl<S: Into<State>> From<Old<S>> for Image {
    fn from(Old { meta, state }: Old<S>) -> Self {
        Self { meta, state: state.into() }
    }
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
    /// Encodes in the newest format that all nodes can read.
    pub fn encode(&self) -> Result<Vec<u8>, postcard::Error> {
        let additions =
            self.state.additions().map(|additions| postcard::to_stdvec(&additions)).transpose()?;
        let (version, mut additions) =
            additions.map_or((PREVIOUS, Vec::new()), |bytes| (self.state.format(), bytes));
        // Empty sections at the end are left out.
        let (origins, kinds) = (self.state.origins(), self.state.kinds());
        let firm = Some(self.state.firm_dependencies()).filter(|all| !all.is_empty());
        let v8 = self.state.additions_v8().or_else(|| firm.map(|_| Default::default()));
        let dependencies = Some(self.state.all_dependencies()).filter(|all| v8.is_some() || !all.is_empty());
        let releases = self.state.releases().filter(|all| dependencies.is_some() || !all.is_empty());
        let view_leases = Some(self.state.view_leases()).filter(|all| releases.is_some() || !all.is_empty());
        let losses = Some(self.state.losses())
            .filter(|all| view_leases.is_some() || **all != crate::state::Losses::default());
        let failed_writes =
            Some(self.state.all_failed_writes()).filter(|all| losses.is_some() || !all.is_empty());
        let callback_data = Some(self.state.callback_data())
            .filter(|data| failed_writes.is_some() || **data != CallbackData::default());
        if callback_data.is_some() || *self.state.topology() != Topology::default() {
            let sections = (origins, kinds, self.state.enlistments(), self.state.topology());
            additions = postcard::to_extend(&sections, additions)?;
            if let Some(data) = callback_data {
                additions = postcard::to_extend(data, additions)?;
            }
            if let Some(all) = failed_writes {
                additions = postcard::to_extend(all, additions)?;
            }
            if let Some(all) = losses {
                additions = postcard::to_extend(all, additions)?;
            }
            if let Some(all) = view_leases {
                additions = postcard::to_extend(all, additions)?;
            }
            if let Some(all) = releases {
                additions = postcard::to_extend(all, additions)?;
            }
            if let Some(all) = dependencies {
                additions = postcard::to_extend(all, additions)?;
            }
        } else if !self.state.enlistments().is_empty() {
            additions = postcard::to_extend(&(origins, kinds, self.state.enlistments()), additions)?;
        } else if kinds != StoredKinds::default() {
            additions = postcard::to_extend(&(origins, kinds), additions)?;
        } else if version > PREVIOUS && !origins.is_empty() {
            additions = postcard::to_extend(&origins, additions)?;
        }
        // Compute the size first: a growing buffer would need twice the memory.
        let size = postcard::serialize_with_flavor::<Self, Size, usize>(self, Size::default())?;
        let last_size: usize = postcard::serialize_with_flavor(&(&v8, firm), Size::default())?;
        let mut bytes = Vec::with_capacity(HEAD + size + additions.len() + last_size);
        bytes.resize(HEAD, 0);
        bytes[0] = version;
        bytes[1..8].copy_from_slice(MAGIC);
        let mut bytes = postcard::to_extend(self, bytes)?;
        bytes.extend(additions);
        if let Some(v8) = &v8 {
            bytes = postcard::to_extend(v8, bytes)?;
        }
        if let Some(all) = firm {
            bytes = postcard::to_extend(all, bytes)?;
        }
        let length = ((bytes.len() - HEAD) as u64).to_le_bytes();
        let crc = checksum(version, &bytes[HEAD..]).to_le_bytes();
        bytes[8..12].copy_from_slice(&crc);
        bytes[12..HEAD].copy_from_slice(&length);
        Ok(bytes)
    }

    /// Decodes any known format. Never panics.
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let body = body(bytes)?;
        let image = match bytes[0] {
            1 => postcard::from_bytes(body).map(|old: Old<StateV1>| old.into()),
            2 => postcard::from_bytes(body).map(|old: Old<StateV2>| old.into()),
            3 => postcard::from_bytes(body).map(|old: Old<StateV3>| old.into()),
            4 => postcard::from_bytes(body),
            _ => postcard::take_from_bytes(body).and_then(
                |((mut image, additions), mut rest): ((Self, _), _)| {
                    image.state.add(additions, section(&mut rest)?);
                    image.state.add_kinds(section(&mut rest)?);
                    image.state.add_enlistments(section(&mut rest)?);
                    image.state.add_topology(section(&mut rest)?);
                    image.state.add_callback_data(section(&mut rest)?);
                    image.state.add_failed_writes(section(&mut rest)?);
                    image.state.add_losses(section(&mut rest)?);
                    image.state.add_view_leases(section(&mut rest)?);
                    image.state.add_releases(section(&mut rest)?);
                    image.state.add_dependencies(section(&mut rest)?);
                    image.state.add_v8(section(&mut rest)?);
                    image.state.add_firm_dependencies(section(&mut rest)?);
                    Ok(image)
                },
            ),
        };
        image.map_err(|_| SnapshotError::Damaged("it cannot be decoded"))
    }
}

/// Decodes the next optional section.
fn section<T: Default + serde::de::DeserializeOwned>(rest: &mut &[u8]) -> Result<T, postcard::Error> {
    if rest.is_empty() {
        return Ok(T::default());
    }
    let (section, after) = postcard::take_from_bytes(rest)?;
    *rest = after;
    Ok(section)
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

/// Covers the version, so that a corrupted version byte does not select another format.
fn checksum(version: u8, body: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    if version >= 3 {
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
