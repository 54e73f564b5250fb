//! Cache of table-name resolution, shared by sessions with the same role and `search_path`.
//!
//! A *resolution* says which table a name such as `orders` means. A session's *name context* is a fingerprint of the settings on
//! which that depends, and is part of each cache key.
//!
//! The server does not report those settings, so a session's [`NameContext`] follows the statements that assign them.
//! `name_changes` reads each assignment as a `Change`: a setting, its new value, and a lifetime (the transaction, or the
//! connection). Whenever a value is in doubt, the context gets a key that no session has had before. Nothing is cached under that
//! key, so the server is asked.
//!
//! For example, two sessions of one user that both send `SET search_path = a` get the same key. If one of them then sends
//! `BEGIN; SET search_path = b; SELECT 1/0`, the error may have reverted the assignment, so that session gets a key of its own.
//!
//! A *plain* table is one whose rows the client may read through RETURNING, and that has no rules or policies.

use super::name_changes::{Change, Lifetime, Setting, Value, hashed};
use atone_proxy_io::wire::postgres::startup::Startup;
use quick_cache::sync::Cache;
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Instant,
};

const CAPACITY: usize = 20_000;

/// Resolutions by name context and table name.
pub struct NameCache {
    pub(crate) resolutions: Cache<(u64, String), Resolution>,
    /// For a name context and a table name: the OID of the table whose keys a statement reserves before it runs, if
    /// there is one, and when that was looked up. The server never confirms a guess. A reservation only avoids
    /// errors, so a wrong guess is harmless.
    pub(crate) guesses: Cache<(u64, String), (Option<u32>, Instant)>,
    /// The tables of which the session's role may read only some columns, by name context and OID.
    pub(crate) column_grants: Cache<(u64, u32), ()>,
    /// The contexts, each by its [`NameContext::given_key`], for which the catalog's snapshot has been checked against the database.
    pub(crate) confirmed_contexts: Cache<u64, ()>,
}

impl Default for NameCache {
    fn default() -> Self {
        Self {
            resolutions: Cache::new(CAPACITY),
            guesses: Cache::new(CAPACITY),
            column_grants: Cache::new(CAPACITY),
            confirmed_contexts: Cache::new(CAPACITY),
        }
    }
}

/// What a table name has meant to a session, when the server was last asked.
#[derive(Clone, Copy)]
pub(crate) struct Resolution {
    /// The table's OID. `None` if the name has meant no plain table.
    pub(crate) oid: Option<u32>,
    /// Whether the session had set `atone.lock_wait`, its own limit for waits on global locks. The query that resolves a name
    /// also reads that setting.
    pub(crate) sets_lock_wait: bool,
    pub(crate) resolved_at: Instant,
}

/// A fingerprint of everything that affects name resolution in a session.
pub(crate) struct NameContext {
    /// A hash of the startup parameters.
    origin: u64,
    /// The state of each of [`Setting::ALL`]: the search path, the role, the session authorization, the session's own DDL such as
    /// temporary tables, and `atone.lock_wait`.
    settings: [State; Setting::ALL.len()],
    /// A hash of `origin` and of the current values of the settings, except `atone.lock_wait`.
    key: u64,
    /// A setting was assigned since the session was last idle.
    has_changes: bool,
}

/// The values of one setting. Each is a hash or a [`unique`] number, or 0 for the initial value.
#[derive(Clone, Copy, Default)]
struct State {
    /// The value in effect.
    current: u64,
    /// The value once the open transaction has committed. It differs after `SET LOCAL`.
    after_commit: u64,
    /// The longest lifetime among the changes that a rollback may still revert.
    revertible: Option<Lifetime>,
    /// The latest value that a statement has spelled out. It is never a [`unique`] number.
    last_given: u64,
}

/// A stand-in for an unknown value, which equals no other.
fn unique() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl State {
    /// Gives the setting a new value, and records how much of that a rollback could revert.
    fn assign(&mut self, value: Value, lifetime: Lifetime) {
        let number = || match value {
            Value::Initial => 0,
            Value::Given(hash) => hash,
            Value::Unknown => unique(),
        };
        let before = *self;
        self.current = number();
        if value != Value::Unknown {
            self.last_given = self.current;
        }
        if lifetime == Lifetime::Connection {
            // For an unknown value, this gives another number than `current` has. The assignment may have been local after all,
            // so the value may change at the commit.
            self.after_commit = number();
        }

        // A change that outlasts the transaction replaces a shorter lifetime in `revertible`, but never the other way round.
        if self.after_commit != before.after_commit {
            self.revertible = Some(Lifetime::Connection);
        } else if self.current != before.current {
            self.revertible.get_or_insert(Lifetime::Transaction);
        }
    }
}

impl NameContext {
    /// The context of a new session.
    pub(crate) fn from(startup: &Startup) -> Self {
        let origin = hashed(["user", "options", "search_path", "role"].map(|name| startup.get(name)));
        let mut context = Self { origin, settings: Default::default(), key: 0, has_changes: false };
        context.compute_key();
        context
    }

    /// Two contexts with the same key resolve names alike.
    pub(crate) fn key(&self) -> u64 {
        self.key
    }

    /// Like [`Self::key`], by the latest values that statements have spelled out. A value in doubt does not change it. So it has few
    /// distinct values, even if each transaction calls a function that sets the role.
    pub(crate) fn given_key(&self) -> u64 {
        let settings = [Setting::SearchPath, Setting::Role, Setting::Authorization];
        hashed((self.origin, settings.map(|setting| self.settings[setting as usize].last_given)))
    }

    /// Like [`Self::key`], for a [`Resolution`], which also depends on `atone.lock_wait`.
    pub(crate) fn resolution_key(&self) -> u64 {
        self.key ^ self.settings[Setting::LockWait as usize].current
    }

    /// Applies the assignments of a statement that has been sent. They count before the server has replied.
    pub(crate) fn assign(&mut self, changes: &[Change]) {
        for &Change { setting, value, lifetime } in changes {
            self.settings[setting as usize].assign(value, lifetime);
            if setting == Setting::Authorization {
                // The server resets the role too.
                let role = if value == Value::Unknown { value } else { Value::Initial };
                self.settings[Setting::Role as usize].assign(role, lifetime);
            }
            self.has_changes = true;
        }
        self.compute_key();
    }

    /// Makes the settings unknown that were changed since the session was last idle, because an error or a rollback may have
    /// skipped or reverted any of those changes.
    pub(crate) fn may_have_reverted(&mut self) {
        self.update(|state| {
            if let Some(lifetime) = state.revertible {
                state.assign(Value::Unknown, lifetime);
            }
        });
    }

    /// Ends the values of `SET LOCAL`, because a COMMIT or ROLLBACK has been sent.
    pub(crate) fn end_sent(&mut self) {
        self.update(|state| state.current = state.after_commit);
    }

    /// Makes each value of `SET LOCAL` unknown. A transaction has ended, but later statements have been sent already, so the
    /// value may belong to the ended transaction or to the next one.
    pub(crate) fn earlier_transaction_ended(&mut self) {
        self.update(|state| {
            if state.current != state.after_commit {
                state.current = unique();
            }
        });
    }

    /// The server has answered all statements, and no transaction is open.
    pub(crate) fn became_idle(&mut self) {
        self.update(|state| *state = State { current: state.after_commit, revertible: None, ..*state });
        self.has_changes = false;
    }

    /// Applies a change to every setting, unless none was assigned since the session was last idle.
    fn update(&mut self, change: impl Fn(&mut State)) {
        if self.has_changes {
            self.settings.iter_mut().for_each(change);
            self.compute_key();
        }
    }

    fn compute_key(&mut self) {
        let mut values = self.settings.map(|state| state.current);

        // `atone.lock_wait` changes no name. Only `resolution_key` includes it.
        values[Setting::LockWait as usize] = 0;
        self.key = hashed((self.origin, values));
    }
}

#[cfg(test)]
mod tests {
    use super::{super::name_changes::changes_in, *};

    /// The key after these steps. A statement's parameters follow it, each after a `|`.
    fn key_after(user: &str, steps: &[&str]) -> u64 {
        let mut context = NameContext::from(&Startup { parameters: vec![("user".into(), user.into())] });
        for step in steps {
            let mut parts = step.split('|');
            match parts.next().unwrap() {
                "idle" => context.became_idle(),
                "error" => context.may_have_reverted(),
                text => {
                    let parameters = Vec::from_iter(parts.map(|value| Some(value.into())));
                    context.assign(&changes_in(text, true, &parameters));
                }
            }
        }
        context.key()
    }

    fn same(some: &[&str], others: &[&str]) -> bool {
        key_after("app", some) == key_after("app", others)
    }

    #[test]
    fn the_same_values_give_the_same_context() {
        assert_ne!(key_after("app", &[]), key_after("other", &[]));
        assert!(same(&["SET search_path = a", "SET ROLE x", "DISCARD ALL"], &[]));
        assert!(!same(&["SET ROLE x", "RESET ALL"], &[]));
        assert!(same(&["SET search_path = a", "SET search_path = b"], &["SET search_path = b /* c */;"]));
        assert!(!same(&["SET ROLE x", "SET search_path = b"], &["SET search_path = b"]));
        assert!(same(&["SET search_path = a", "idle", "error"], &["SET search_path = a"]));
        assert!(same(&["SET LOCAL search_path = b", "error", "idle"], &[]));
        assert!(same(&["SET atone.lock_wait = 1", "SELECT set_config($1, f(), true)|app.firm"], &[]));

        let bound = "SELECT set_config($1, $2, true)|role|a";
        assert!(same(&[bound], &["SELECT pg_catalog.set_config('role', 'a', true) AS r"]));
        assert!(!same(&[bound], &["SELECT set_config($1, $2, true)|role|b"]));
        assert!(same(&[bound, "idle"], &[]));
    }

    #[test]
    fn a_value_in_doubt_is_shared_with_no_other_session() {
        for steps in [
            &["SET search_path = a", "error", "idle"][..],
            &["SELECT set_config('search_path', current_setting('app.firm'), true)"],
            &["SELECT set_config('search_path', 'a', true) FROM t"],
            &["SELECT set_config(lower('ROLE'), 'a', true)"],
            &["DO $$ BEGIN SET ROLE a; END $$"],
            &["CREATE TEMP TABLE t ()", "idle", "RESET ALL"],
        ] {
            assert!(!same(steps, steps), "{steps:?}");
        }
    }
}
