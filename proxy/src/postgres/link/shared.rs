//! Named statements that differ only in their tags. They share one statement on the server, under a name of the proxy.
//!
//! A driver that caches statements by their text prepares each anew for every global transaction. Its names become
//! handles, which keep only the tag.

use super::pipeline::own_name;
use crate::txn::tag::Comments;
use std::{collections::BTreeMap, sync::Arc};

/// Further statements are prepared on the server.
const MAX_HANDLES: usize = 1 << 16;

/// A text without its tag, and the declared types of its parameters.
type Key = (Vec<u8>, Vec<u32>);

/// Whether the server has a shared statement.
pub enum Prepared {
    Already,
    /// It is to get this name.
    NotYet(Arc<str>),
}

struct Shared {
    /// Each of its handles holds a clone.
    name: Arc<str>,
    /// Those of its newest handle.
    newest: Comments,
    /// Its Parse has succeeded.
    is_confirmed: bool,
}

#[derive(Default)]
pub(super) struct Handles {
    handles: BTreeMap<Box<[u8]>, (Arc<str>, Comments)>,
    /// The statement that new handles of each text get.
    by_text: BTreeMap<Key, Shared>,
    /// Some entry of `by_text` is not confirmed.
    awaits_reply: bool,
}

impl Handles {
    pub fn is_empty(&self) -> bool {
        self.handles.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.handles.len() >= MAX_HANDLES
    }

    /// The server's name for a handle, and its comments.
    pub fn get(&self, handle: &[u8]) -> Option<&(Arc<str>, Comments)> {
        self.handles.get(handle)
    }

    /// Adds a handle. A text that comes again with the same tag gets a new statement, since its table may have changed.
    pub fn add(&mut self, handle: &[u8], key: Key, comments: Comments) -> Prepared {
        let (name, prepared) = match self.by_text.get_mut(&key) {
            Some(shared) if shared.newest.tag != comments.tag => {
                shared.newest = comments;
                (shared.name.clone(), Prepared::Already)
            }
            Some(_) | None => {
                let name: Arc<str> = own_name().into();
                self.by_text
                    .insert(key, Shared { name: name.clone(), newest: comments, is_confirmed: false });
                self.awaits_reply = true;
                (name.clone(), Prepared::NotYet(name))
            }
        };
        self.handles.insert(handle.into(), (name, comments));
        prepared
    }

    /// Removes a handle. Returns the server's name if it was the last of its statement.
    pub fn remove(&mut self, handle: &[u8]) -> Option<Arc<str>> {
        let (name, _) = self.handles.remove(handle)?;
        if Arc::strong_count(&name) == 2 {
            self.by_text.retain(|_, shared| shared.name != name);
        }
        (Arc::strong_count(&name) == 1).then_some(name)
    }

    /// The replies have arrived. After an error, the statements that were parsed since the last ones may not exist.
    pub fn answered(&mut self, error: bool) {
        if std::mem::take(&mut self.awaits_reply) {
            self.by_text.retain(|_, shared| std::mem::replace(&mut shared.is_confirmed, true) || !error);
        }
    }

    /// New handles get new statements.
    pub fn stop_sharing(&mut self) {
        self.by_text.clear();
    }
}
