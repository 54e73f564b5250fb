//! The part of a plan that depends on the database's views, functions, operators and policies.
//!
//! The service account reloads those when they change, as a new [`SideEffects`] snapshot. A plan's effects name the snapshot that
//! they came from, so a prepared statement notices a view that was replaced after its Parse.

use super::Plan;
use atone_proxy_backend::Postgres;
use atone_undo_log::{
    condition::Search,
    postgres::{Class, Counted, Hidden, Reached, SideEffects},
};
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock, PoisonError, Weak, atomic::Ordering},
};

/// The side effects of one statement under one snapshot of the catalog.
pub(crate) struct Effects {
    /// The snapshot. A weak reference keeps its address from being reused, but lets its content go.
    catalog: Weak<SideEffects>,
    pub(crate) reached: Reached,
    /// [`Plan::searches`], by whether the statement's own searches are left out.
    searches: [OnceLock<BTreeSet<Search>>; 2],
}

impl Effects {
    /// What the statement does without saying so, inside a global transaction or outside.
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
            // Its body is a string, in which the lexer sees no names.
            reached.local = catalog.within_block(&self.sql, false);
            reached.global = catalog.within_block(&self.sql, true);
            reached.chooses_names = catalog.block_chooses_names(&self.sql);
        }
        let effects =
            Arc::new(Effects { catalog: Arc::downgrade(catalog), reached, searches: Default::default() });
        *latest() = Some(effects.clone());
        effects
    }

    /// Whether the statement is a SELECT whose user functions only compute values, so that it counts as a plain read.
    pub(crate) async fn only_computes(&self, backend: &Postgres) -> bool {
        if self.class != Class::Counted(Counted::Plain) || !self.starts_with(&["SELECT", "WITH"]) {
            return false;
        }
        let is_known = || self.effects(&backend.side_effects()).reached.only_computes;
        if !is_known() && !self.has_reloaded_functions.swap(true, Ordering::Relaxed) {
            // If this fails, its functions count as reading and writing anything.
            let _ = Box::pin(backend.refresh_side_effects()).await;
        }
        is_known()
    }

    /// How the routines that it calls choose the rows that they write or lock. Unless `only_routines` is set, its own searches are
    /// included.
    pub(crate) fn searches(&self, catalog: &Arc<SideEffects>, only_routines: bool) -> BTreeSet<Search> {
        let effects = self.effects(catalog);
        effects.searches[usize::from(only_routines)]
            .get_or_init(|| catalog.searches(&self.sql, self.standard_strings(), only_routines))
            .clone()
    }
}
