//! The part of a plan that depends on the database's views, functions, operators and policies.
//!
//! The service account reloads those when they change, as a new [`SideEffects`] snapshot. A plan's effects name the snapshot that
//! they came from, so a prepared statement notices a view that was replaced after its Parse.
//!
//! A *search* is one place where a statement, or stored code that it may run, finds a table's rows by a condition.
//!
//! `Searches::Everywhere` means that they cannot be listed, as with dynamic SQL. `stored_code.reach` follows a statement through
//! that code to the rows that it writes or locks, and `stored_code.reads` to those that it reads. Both ask a closure whether they
//! may enter a definition, given its schema and name. The closures here always agree, and only take notes. The last argument is
//! the session's `search_path`, or `None` for any.

use super::Plan;
use atone_proxy_database::Postgres;
use atone_proxy_isolation::table_uses::any_table;
use atone_sql::postgres::{Class, Counted, Hidden, Reached, SideEffects};
use atone_sql::{
    postgres::{code_of_statement, user_calls},
    stored_code::{Code, OwnSearches, Reads, Searches},
};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, PoisonError, Weak, atomic::Ordering};
use std::{cell::RefCell, collections::BTreeSet};

/// The side effects of one statement under one snapshot of the catalog.
pub(crate) struct Effects {
    /// The snapshot. A weak reference keeps its address from being reused, but lets its content go.
    catalog: Weak<SideEffects>,
    /// What the views, functions, operators and policies that it names may do.
    pub(crate) reached: Reached,
    /// The result of [`Plan::searches`] that includes the statement's own searches.
    all_searches: OnceLock<Arc<FoundSearches>>,
    /// The result of [`Plan::searches`] that has only those of the code which the statement runs.
    searches_of_code: OnceLock<Arc<FoundSearches>>,
    /// The result of [`Plan::reads`].
    reads: OnceLock<Arc<FoundReads>>,
    /// The snapshot was checked against the database after the statement was first sent. So it contains all code that existed
    /// then.
    is_confirmed: AtomicBool,
}

/// The searches of a statement in a session with any `search_path`.
pub(crate) struct FoundSearches {
    pub searches: Searches,
    /// The stored code that was followed is in several schemas, so a session's `search_path` may rule some of it out.
    pub spans_schemas: bool,
    /// Any stored code was followed that a session's `search_path` could rule out.
    pub depends_on_path: bool,
}

/// What a statement reads without a lock, in a session with any `search_path`.
pub(crate) struct FoundReads {
    pub found: FoundSearches,
    /// The names of its tables, in lower case and without their schemas. If it may read any table, this is the special list
    /// `any_table()`.
    pub names: Vec<String>,
    /// A routine reads some rows, perhaps in a later snapshot than the statement's.
    pub has_later_snapshots: bool,
}

/// The distinct names of the tables in these searches, apart from the system catalogs.
fn user_table_names(searches: &Searches) -> Vec<String> {
    let Searches::Listed(searches) = searches else { return any_table().to_vec() };
    let mut names = BTreeSet::new();
    for search in searches {
        let is_system_catalog = matches!(search.schema.as_deref(), Some("pg_catalog" | "information_schema"));
        if !is_system_catalog {
            names.insert(search.name.clone());
        }
    }
    names.into_iter().collect()
}

impl Effects {
    /// Whether the statement may write or lock rows although its text does not say so. Inside a global transaction, locks on
    /// written rows do not count, because those rows get global locks anyway.
    pub(crate) fn hidden(&self, is_global: bool) -> Hidden {
        if is_global { self.reached.global } else { self.reached.local }
    }
}

impl Plan {
    /// The statement's side effects under this snapshot.
    pub(crate) fn effects(&self, catalog: &Arc<SideEffects>) -> Arc<Effects> {
        let latest = || self.effects.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = latest().as_ref().filter(|known| known.catalog.as_ptr() == Arc::as_ptr(catalog))
        {
            return known.clone();
        }

        let mut reached = catalog.reached_by(self.sql.as_bytes());
        if self.starts_with(&["DO"]) {
            // Its body is a string, in which the lexer sees no names, so it is searched separately.
            let body_effects = |is_global| catalog.within_block(&self.sql, is_global);
            reached.local = body_effects(false);
            reached.global = body_effects(true);

            // Whether it may change what names mean, as by setting the `search_path`.
            reached.chooses_names = catalog.block_chooses_names(&self.sql);
        }
        let effects = Arc::new(Effects {
            catalog: Arc::downgrade(catalog),
            reached,
            all_searches: OnceLock::new(),
            searches_of_code: OnceLock::new(),
            reads: OnceLock::new(),
            is_confirmed: AtomicBool::new(false),
        });
        *latest() = Some(effects.clone());
        effects
    }

    /// Whether the statement is a SELECT whose user functions only compute values, so that it counts as a plain read.
    pub(crate) async fn only_computes(&self, backend: &Postgres) -> bool {
        // A read that calls a function which may write has the class `Counted::Plain`.
        if self.class != Class::Counted(Counted::Plain) || !self.starts_with(&["SELECT", "WITH"]) {
            return false;
        }
        let is_known = || self.effects(&backend.side_effects()).reached.only_computes;

        // The snapshot may be older than the function, so it is reloaded, but only once for each plan.
        if !is_known() && !self.has_reloaded_functions.swap(true, Ordering::Relaxed) {
            // If this fails, its functions count as reading and writing anything.
            let _ = Box::pin(backend.refresh_side_effects()).await;
        }
        is_known()
    }

    /// How the statement, and the code that it runs, choose the rows that they write or lock. `own` says whether the searches in
    /// the statement's own text are included. Like [`Self::reads`], it uses the current snapshot.
    pub(crate) fn searches(&self, backend: &Postgres, own: OwnSearches) -> Arc<FoundSearches> {
        let catalog = backend.side_effects();
        let find = || {
            let schemas = RefCell::new(BTreeSet::new());
            let note = |schema: &str, _: &str| {
                schemas.borrow_mut().insert(schema.to_owned());
                true
            };
            let searches = catalog.stored_code.reach(&self.own_code(), own, &note, None);

            // The first definition with dynamic SQL ends the walk with `Everywhere`. It may be in a schema that the session does
            // not use, and the walk may not have reached the other schemas. So one schema then counts as several.
            let schema_count = schemas.into_inner().len();
            let has_ended_early = searches == Searches::Everywhere;
            let spans_schemas = schema_count > 1 || (has_ended_early && schema_count == 1);
            Arc::new(FoundSearches { searches, spans_schemas, depends_on_path: schema_count > 0 })
        };
        let effects = self.effects(&catalog);
        let cached =
            if own == OwnSearches::Wanted { &effects.all_searches } else { &effects.searches_of_code };
        cached.get_or_init(find).clone()
    }

    /// Notes that the current snapshot has just been checked against the database. `Targets::confirm_code` does that check.
    pub(crate) fn note_code_confirmed(&self, backend: &Postgres) {
        self.effects(&backend.side_effects()).is_confirmed.store(true, Ordering::Relaxed);
    }

    /// Whether [`Self::note_code_confirmed`] was called under the current snapshot.
    pub(crate) fn is_code_confirmed(&self, backend: &Postgres) -> bool {
        self.effects(&backend.side_effects()).is_confirmed.load(Ordering::Relaxed)
    }

    /// The rows that the statement, and the code that it runs, may return or copy. It uses the current snapshot, which is sure to
    /// have the statement's code only after `Targets::confirm_code`.
    pub(crate) fn reads(&self, backend: &Postgres) -> Arc<FoundReads> {
        let catalog = backend.side_effects();
        let effects = self.effects(&catalog);
        let find = || {
            let schemas = RefCell::new(BTreeSet::new());
            let note = |schema: &str, _: &str| {
                schemas.borrow_mut().insert(schema.to_owned());
                true
            };
            let mut reads = catalog.stored_code.reads(&self.own_code(), &note, None);

            // The text of an `EXECUTE` or `FETCH` does not show what it reads. Nor does one that uses an operator, cast, domain or
            // aggregate whose function may read a table (`reads_unnamed`).
            let reads_unnamed =
                effects.reached.reads_unnamed || self.traits.runs_prepared || self.starts_with(&["FETCH"]);
            if reads_unnamed {
                reads = Reads { searches: Searches::Everywhere, has_later_snapshots: true };
            }
            let names = user_table_names(&reads.searches);

            // Unlike in `searches`, a walk that has ended early in one schema does not count as spanning several. The statement
            // then keeps `Everywhere` whatever the session's path, which is always safe.
            let schema_count = schemas.into_inner().len();
            Arc::new(FoundReads {
                names,
                has_later_snapshots: reads.has_later_snapshots,
                found: FoundSearches {
                    searches: reads.searches,
                    spans_schemas: schema_count > 1,
                    depends_on_path: schema_count > 0 && !reads_unnamed,
                },
            })
        };
        effects.reads.get_or_init(find).clone()
    }

    /// Like [`Self::reads`], for a session with these schemas in its `search_path`.
    pub(crate) fn reads_on_path(&self, catalog: &SideEffects, path: &[String]) -> Searches {
        catalog.stored_code.reads(&self.own_code(), &|_, _| true, Some(path)).searches
    }

    /// Like [`Self::searches`], for a session with these schemas in its `search_path`.
    pub(crate) fn searches_on_path(
        &self,
        catalog: &SideEffects,
        own: OwnSearches,
        path: &[String],
    ) -> Searches {
        catalog.stored_code.reach(&self.own_code(), own, &|_, _| true, Some(path))
    }

    /// Whether it calls a routine that this snapshot has only in schemas where a session with this path would not find it. The
    /// routine that the session means may then be newer than the snapshot, so the caller reloads that.
    pub(crate) fn calls_only_namesakes(&self, catalog: &SideEffects, path: &[String]) -> bool {
        let calls = self.outline.iter().flat_map(|outline| user_calls(outline.cursor()));
        let known = BTreeSet::from_iter(calls.filter(|name| catalog.stored_code.has_routine(name)));
        if known.is_empty() {
            return false;
        }
        let unreached = RefCell::new(known);
        let note = |_: &str, name: &str| {
            unreached.borrow_mut().remove(name);
            true
        };

        // With `Everywhere` the walk through the code has ended early, so `unreached` proves nothing. All tables count as read
        // then, so a newer routine could add none.
        let reads = catalog.stored_code.reads(&self.own_code(), &note, Some(path));
        reads.searches != Searches::Everywhere && !unreached.into_inner().is_empty()
    }

    /// The statement itself, in the form in which stored code is analysed.
    fn own_code(&self) -> Code {
        self.outline.as_deref().map_or_else(Code::unreadable, code_of_statement)
    }

    /// Whether an ALTER TABLE calls a routine of this snapshot after `DEFAULT` or `USING`, where it may compute a column's values.
    pub(crate) fn fills_column_by_routine(&self, catalog: &SideEffects) -> bool {
        let Some(outline) = &self.outline else { return false };
        let tokens = outline.cursor();
        if !tokens.is(1, "TABLE") {
            return false;
        }
        let Some(keyword) = tokens.find("DEFAULT USING") else { return false };
        user_calls(tokens.skip(keyword)).into_iter().any(|name| catalog.stored_code.has_routine(&name))
    }

    /// Whether it calls a function that is neither known as built in nor in this snapshot.
    pub(crate) fn calls_unknown(&self, catalog: &SideEffects) -> bool {
        let calls = self.outline.iter().flat_map(|outline| user_calls(outline.cursor()));
        calls.into_iter().any(|name| !catalog.stored_code.has_routine(&name))
    }
}
