//! Reduces a failing schedule to one that fails with fewer and simpler steps.

use super::fixture::Fixture;
use super::oracle::{self, Failure, ReplayVerdict};
use super::schedule::{Action, Schedule, Scope};
use std::collections::BTreeSet;

/// Returns the report of the smallest schedule found that fails in the same way.
pub(crate) async fn shrink(
    fixture: &mut Fixture,
    mut schedule: Schedule,
    failure: Failure,
    mut report: String,
) -> String {
    'smaller: loop {
        for candidate in simplifications(&schedule) {
            if let (_, ReplayVerdict::Failed(found, smaller)) = oracle::check(fixture, &candidate).await
                && found == failure
            {
                (schedule, report) = (candidate, smaller);
                continue 'smaller;
            }
        }
        return report;
    }
}

/// The schedule without one transaction, without one statement, with one statement as text, or with one global
/// transaction made local.
fn simplifications(schedule: &Schedule) -> Vec<Schedule> {
    let mut all = Vec::new();
    let mut add = |change: &dyn Fn(&mut Schedule)| {
        let mut changed = schedule.clone();
        change(&mut changed);
        all.push(changed);
    };
    for number in schedule.steps.iter().map(|step| step.transaction.number).collect::<BTreeSet<_>>() {
        add(&|changed| changed.steps.retain(|step| step.transaction.number != number));
    }
    for (at, step) in schedule.steps.iter().enumerate() {
        let own = schedule.steps.iter().filter(|other| other.transaction.number == step.transaction.number);
        let several = own.filter_map(|other| other.statement()).count() > 1;
        if step.statement().is_some() && several {
            add(&|changed| drop(changed.steps.remove(at)));
        }
        if let Some(mut statement) = step.statement().filter(|statement| statement.prepared).cloned() {
            statement.prepared = false;
            add(&|changed| changed.steps[at].action = Action::Run(statement.clone()));
        }
        if step.action == Action::Decide && !(several && step.transaction.autocommit) {
            add(&|changed| {
                changed.steps.remove(at);
                let own = changed
                    .steps
                    .iter_mut()
                    .filter(|other| other.transaction.number == step.transaction.number);
                own.for_each(|other| other.transaction.scope = Scope::Local);
            });
        }
    }
    all
}
