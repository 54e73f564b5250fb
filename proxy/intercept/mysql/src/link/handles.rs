//! Lets prepared statements that differ only in their tags share one statement on the server.
//!
//! A driver that caches statements by their text prepares each anew for every global transaction. The proxy answers that itself
//! with a *handle*, a statement id of its own, and keeps only the tag and the parameter types under it.
//!
//! MySQL converts a parameter to the type that it had in an earlier execution: after a number, `'02134'` becomes 2134. So the
//! statement is prepared again when a handle brings other types than it has seen.
//!
//! For example, `UPDATE t SET n = ? /*atone_xid='A'*/` and the same text with the xid B give two handles and one server
//! statement. The server's statement has only one cursor and one set of parameter types. They belong to its *user*, the handle
//! that has used it last. `super::prepared` hands the statement from one user to the next.
//!
//! `Comments` is what remains of a text's comments: its tag and its trace context.

use atone_proxy_branch::tag::Comments;
use atone_proxy_database::Entry;
use atone_proxy_io::wire::mysql::params::ParamType;
use bytes::Bytes;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

/// The ids of handles. The server counts its own ids from 1, and drivers read ids as signed numbers.
const IDS: Range<u32> = 0x7000_0000..0x7fff_0000;
/// Where the reply to a COM_STMT_PREPARE has the number of columns.
const COLUMN_COUNT: Range<usize> = 9..11;
/// The most handles of a session. Further statements are prepared on the server, whose own limit is usually lower.
const MAX_HANDLES: usize = 1 << 16;

/// The type that drivers send for a NULL.
const NULL_TYPE: u8 = 6;

/// How long the proxy repeats the reply to a COM_STMT_PREPARE if its columns do not all come from known tables. The catalog cache
/// trusts a table's definition for the same time.
const UNKNOWN_SOURCE_TTL: Duration = Duration::from_secs(1);

/// What the columns in the reply to a COM_STMT_PREPARE follow from. The proxy repeats that reply only while this is unchanged.
pub(crate) enum ColumnSource {
    /// The definitions of these tables. An `Entry` is one definition in the catalog cache.
    Tables(Vec<Arc<Entry>>),
    /// Views, functions or temporary tables, as they were at this time and in this generation of the catalog.
    Unknown { at: Instant, generation: u64 },
}

impl ColumnSource {
    /// Whether the server would give the same columns `now`.
    fn still_holds(&self, now: &Self) -> bool {
        // The catalog makes a new entry whenever it reads a definition again, so the contents are compared too. `created` is the
        // output of SHOW CREATE TABLE.
        let is_same = |(then, now): (&Arc<Entry>, &Arc<Entry>)| {
            Arc::ptr_eq(then, now)
                || then.table == now.table && then.as_mysql().created == now.as_mysql().created
        };
        match (self, now) {
            (Self::Tables(then), Self::Tables(now)) => {
                then.len() == now.len() && then.iter().zip(now).all(is_same)
            }
            (Self::Unknown { at: then, generation }, Self::Unknown { at: now, generation: current }) => {
                generation == current && now.duration_since(*then) < UNKNOWN_SOURCE_TTL
            }
            (Self::Tables(_), Self::Unknown { .. }) | (Self::Unknown { .. }, Self::Tables(_)) => false,
        }
    }
}

/// What a command's handle stands for.
pub(crate) struct Resolved {
    /// The id to send to the server.
    pub id: u32,
    /// The server's statement that must first be reset, because it still has the long data of another handle.
    pub needs_reset: Option<u32>,
}

/// One statement as the client has prepared it.
pub(super) struct Handle {
    /// The server's id.
    pub statement: u32,
    pub comments: Comments,
    /// The parameter types of the handle's last execution, while another handle has the statement.
    pub types: Box<[ParamType]>,
}

/// A statement on the server that handles share.
struct Shared {
    text: Bytes,
    /// The server's reply to its COM_STMT_PREPARE.
    reply: Vec<u8>,
    source: ColumnSource,
    /// The number of its open handles.
    handles: usize,
    /// The handle that has used it last, or 0 before its first use.
    user: u32,
    /// The comments of the statement's newest handle.
    newest: Comments,
    /// The types with which the server's statement has run, each with the index of its parameter. A `ParamType` is a type code
    /// and its flags. NULL is no type.
    seen_types: BTreeSet<(usize, ParamType)>,
}

/// A session's handles, and the server's statements that they share.
#[derive(Default)]
pub(super) struct Handles {
    /// The offset in `IDS` of the last handle that was issued.
    issued: u32,
    handles: BTreeMap<u32, Handle>,
    /// By the server's id.
    shared: BTreeMap<u32, Shared>,
    /// The statement that new handles of each text get.
    by_text: HashMap<Bytes, u32>,
}

impl Handles {
    pub(crate) fn is_empty(&self) -> bool {
        self.handles.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.handles.len() >= MAX_HANDLES
    }

    pub(crate) fn get(&self, handle: u32) -> Option<&Handle> {
        self.handles.get(&handle)
    }

    pub(crate) fn get_mut(&mut self, handle: u32) -> Option<&mut Handle> {
        self.handles.get_mut(&handle)
    }

    /// The server's statement that a new handle for this text can share. `now` is what the text's columns follow from at present.
    ///
    /// `None` means that the server must prepare the text.
    pub(crate) fn find(&self, text: &[u8], comments: Comments, now: &ColumnSource) -> Option<u32> {
        let statement = *self.by_text.get(text)?;
        let shared = self.shared.get(&statement)?;

        // A client that prepares the very same text again may want two cursors.
        if shared.newest.tag == comments.tag {
            return None;
        }

        // The stored reply describes the result's columns, which may differ once its tables have changed.
        let has_columns = shared.reply.get(COLUMN_COUNT) != Some(&[0, 0]);
        if has_columns && !shared.source.still_holds(now) {
            return None;
        }
        Some(statement)
    }

    /// Records a statement that the server has prepared, so that later handles of this `text` can share it. The caller then gives
    /// it its first handle with `add`.
    pub(crate) fn share(
        &mut self,
        statement: u32,
        text: Bytes,
        reply: Vec<u8>,
        newest: Comments,
        source: ColumnSource,
    ) {
        self.by_text.insert(text.clone(), statement);
        self.shared.insert(
            statement,
            Shared { text, reply, source, handles: 0, user: 0, newest, seen_types: BTreeSet::new() },
        );
    }

    /// Adds a handle. Returns its id, and the server's reply to the statement's COM_STMT_PREPARE. `None` if the statement is not
    /// shared.
    pub(crate) fn add(&mut self, statement: u32, comments: Comments) -> Option<(u32, &[u8])> {
        let shared = self.shared.get_mut(&statement)?;
        shared.handles += 1;
        shared.newest = comments;

        // The ids wrap around, so some may still be in use.
        let handle = loop {
            self.issued = (self.issued + 1) % IDS.len() as u32;
            if !self.handles.contains_key(&(IDS.start + self.issued)) {
                break IDS.start + self.issued;
            }
        };
        self.handles.insert(handle, Handle { statement, comments, types: Box::default() });
        Some((handle, &shared.reply))
    }

    /// The handle that has used a statement last.
    pub(crate) fn user(&self, statement: u32) -> Option<u32> {
        Some(self.shared.get(&statement)?.user)
    }

    pub(crate) fn set_user(&mut self, statement: u32, handle: u32) {
        self.shared.entry(statement).and_modify(|shared| shared.user = handle);
    }

    /// The statement runs with these types.
    pub(crate) fn note_types(&mut self, statement: u32, types: &[ParamType]) {
        if let Some(shared) = self.shared.get_mut(&statement) {
            shared
                .seen_types
                .extend(types.iter().copied().enumerate().filter(|(_, [kind, _])| *kind != NULL_TYPE));
        }
    }

    /// Whether the statement has run with any type at all.
    pub(crate) fn has_seen_types(&self, statement: u32) -> bool {
        self.shared.get(&statement).is_some_and(|shared| !shared.seen_types.is_empty())
    }

    /// Whether the statement has run with another type for one of these parameters. A parameter that `types` lacks counts as
    /// different.
    pub(crate) fn has_seen_other_types(&self, statement: u32, types: &[ParamType]) -> bool {
        let differs = |(at, seen): &(usize, ParamType)| {
            types.get(*at).is_none_or(|own| own[0] != NULL_TYPE && own != seen)
        };
        self.shared.get(&statement).is_some_and(|shared| shared.seen_types.iter().any(differs))
    }

    /// Moves all handles of a statement to a new one, after the server has prepared the same text again. The new one has seen no
    /// types.
    pub(crate) fn replace(&mut self, old: u32, new: u32) {
        let Some(shared) = self.shared.remove(&old) else { return };
        let of_handles = self.handles.values_mut().map(|handle| &mut handle.statement);
        of_handles
            .chain(self.by_text.get_mut(&shared.text))
            .filter(|id| **id == old)
            .for_each(|id| *id = new);
        self.shared.insert(new, Shared { seen_types: BTreeSet::new(), ..shared });
    }

    /// Removes a handle. Returns whether it was the last of its statement.
    pub(crate) fn remove(&mut self, handle: u32) -> bool {
        let Some(Handle { statement, .. }) = self.handles.remove(&handle) else { return false };
        let Some(shared) = self.shared.get_mut(&statement) else { return false };
        shared.handles -= 1;
        if shared.handles > 0 {
            return false;
        }
        if self.by_text.get(&shared.text) == Some(&statement) {
            self.by_text.remove(&shared.text);
        }
        self.shared.remove(&statement);
        true
    }
}
