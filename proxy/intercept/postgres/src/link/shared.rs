//! Named statements that differ only in their tags. They share one statement on the server, under a name of the proxy.
//!
//! A driver that caches statements by their text prepares each anew for every global transaction. The name that the client gives
//! to such a statement becomes a *handle*: it stands for a shared statement on the server, together with a tag.
//!
//! The same text does not always give the same statement. The server infers the types of its parameters and columns from the tables
//! that its names mean at that moment, and they never change afterwards. So the server parses and describes every new handle's text.
//! Only if the description equals that of an older statement do the two become one, and the other is closed.
//!
//! For example, the client prepares `S_1` and `S_2` as `UPDATE t SET n = $1` with different tags. Each gets a server statement of
//! its own (`add`), whose description arrives (`described`). At the end of its batch, `S_2` moves to the statement of `S_1`
//! (`merge`).

use super::pipeline::own_name;
use crate::statement::Statement;
use atone_proxy_branch::tag::Comments;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

/// The most handles of a session. Further statements are prepared on the server as the client has sent them.
const MAX_HANDLES: usize = 1 << 16;

/// Identifies a [`Shared`].
type Id = u64;

/// A statement on the server.
struct Shared {
    name: Arc<str>,
    /// DDL has run since it was prepared, so one of its names may mean a new object. The next statement with the same identity
    /// replaces it for all its handles.
    is_outdated: bool,
    /// The number of handles that use it.
    handles: usize,
    /// Set while new handles may move to it.
    identity: Option<Identity>,
}

/// What two statements must have in common to become one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    /// The text without its tag.
    text: String,
    /// The types of its parameters and its columns, as the server describes them.
    description: Vec<u8>,
}

/// A handle that still has a statement of its own.
struct Newcomer {
    handle: Box<[u8]>,
    id: Id,
    identity: Identity,
    /// The handle's text may have a string literal. The server turns `'now'` into a time when it parses a text, so an older
    /// statement would have an older time.
    needs_own_statement: bool,
}

#[derive(Default)]
pub(super) struct Handles {
    /// For each of the client's names, its statement and what its comments said, such as the tag.
    handles: BTreeMap<Box<[u8]>, (Id, Comments)>,
    statements: BTreeMap<Id, Shared>,
    /// The statements to which new handles may move.
    by_identity: BTreeMap<Identity, Id>,
    /// The handles whose description has been requested, in order.
    undescribed: VecDeque<Newcomer>,
    /// The handles whose description has arrived, and which `merge` has not moved yet.
    described: Vec<Newcomer>,
    next_id: Id,
}

impl Handles {
    pub(crate) fn is_full(&self) -> bool {
        self.handles.len() >= MAX_HANDLES
    }

    /// The server's name for a handle, and its comments.
    pub(crate) fn get(&self, handle: &[u8]) -> Option<(&str, Comments)> {
        let (id, comments) = self.handles.get(handle)?;
        Some((&self.statements.get(id)?.name, *comments))
    }

    /// Adds a handle for a statement without its tag. The caller must queue a Parse and a Describe under the returned name.
    pub(crate) fn add(&mut self, handle: &[u8], statement: &Statement, comments: Comments) -> Arc<str> {
        let id = self.next_id;
        self.next_id += 1;
        let name = Arc::<str>::from(own_name());
        self.statements
            .insert(id, Shared { name: name.clone(), is_outdated: false, handles: 1, identity: None });
        self.handles.insert(handle.into(), (id, comments));
        self.undescribed.push_back(Newcomer {
            handle: handle.into(),
            id,
            identity: Identity {
                text: statement.text.trim_ascii_start().to_owned(),
                description: Vec::new(),
            },
            needs_own_statement: statement.may_have_string(),
        });
        name
    }

    /// Removes a handle. Returns the server's name if it was the last of its statement.
    pub(crate) fn remove(&mut self, handle: &[u8]) -> Option<Arc<str>> {
        let (id, _) = self.handles.remove(handle)?;
        let shared = self.statements.get_mut(&id)?;
        shared.handles -= 1;
        if shared.handles > 0 {
            return None;
        }
        let Shared { name, identity, .. } = self.statements.remove(&id)?;
        if let Some(identity) = identity {
            self.by_identity.remove(&identity);
        }
        Some(name)
    }

    /// These descriptions have arrived. After an `error` the server has skipped the other requests.
    pub(crate) fn described(&mut self, descriptions: Vec<Vec<u8>>, error: bool) {
        for description in descriptions {
            let Some(mut newcomer) = self.undescribed.pop_front() else { break };
            newcomer.identity.description = description;
            self.described.push(newcomer);
        }
        if error {
            self.undescribed.clear();
        }
    }

    /// At the end of a batch, which is the client's messages up to a Sync, moves each new handle to the statement with the same
    /// identity. Returns the names of the statements to close. `has_portal` says whether the client has bound a statement.
    pub(crate) fn merge(&mut self, has_portal: impl Fn(&[u8]) -> bool) -> Vec<Arc<str>> {
        self.undescribed.clear();
        let mut closed = Vec::new();
        for newcomer in std::mem::take(&mut self.described) {
            // The client may have closed the handle already.
            let Some(mut newer) = self.statements.remove(&newcomer.id) else { continue };
            let older_id = self.by_identity.get(&newcomer.identity).copied();
            let Some((older_id, older)) = older_id.and_then(|id| Some((id, self.statements.get_mut(&id)?)))
            else {
                // It is the first of its kind.
                newer.identity = Some(newcomer.identity.clone());
                self.by_identity.insert(newcomer.identity, newcomer.id);
                self.statements.insert(newcomer.id, newer);
                continue;
            };

            // One of the two server statements is closed: the newer one, unless the older is outdated or may hold an older
            // `'now'`.
            let keeps_older = !newcomer.needs_own_statement && !older.is_outdated;
            let loser = if keeps_older { &newer.name } else { &older.name };

            // A statement with a portal must stay, because the proxy may bind it again. The handle moves in a later batch.
            if has_portal(loser.as_bytes()) {
                self.statements.insert(newcomer.id, newer);
                self.described.push(newcomer);
                continue;
            }
            if !keeps_older {
                // The older entry takes over the newer server statement. Its handles cannot tell, since the server may analyse a
                // prepared statement again at any time.
                std::mem::swap(&mut older.name, &mut newer.name);
                older.is_outdated = newer.is_outdated;
            }
            older.handles += 1;
            self.handles.entry(newcomer.handle).and_modify(|(id, _)| *id = older_id);
            closed.push(newer.name);
        }
        closed
    }

    /// Marks all statements as outdated after DDL. A new table, function or type may hide one that a statement names.
    pub(crate) fn names_changed(&mut self) {
        self.statements.values_mut().for_each(|shared| shared.is_outdated = true);
    }

    /// The server may have dropped the statements, so no handle moves to one that it has now.
    pub(crate) fn stop_sharing(&mut self) {
        self.described.clear();
        for id in std::mem::take(&mut self.by_identity).into_values() {
            self.statements.entry(id).and_modify(|shared| shared.identity = None);
        }
    }
}
