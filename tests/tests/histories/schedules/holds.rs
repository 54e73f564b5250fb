//! Orders a race in a written schedule, by holding a proxy's tasks at a failpoint. No further step starts during a hold.
//!
//! A file gives a hold as `hold: proxy 0 at proxy.before_connect from step 5 until step 6`. The hold begins just before the first of those
//! steps, and before its election. It ends when the second has ended or waits for a lock in the database. With `until proxy 1`
//! it ends when that proxy holds a task.

use atone_tests::servers::Proxy;

/// One hold. A proxy can have one in a schedule.
#[derive(Clone, Copy)]
pub(crate) struct Hold {
    pub proxy: usize,
    pub failpoint: &'static str,
    /// The id of the step with which it begins.
    from_step: usize,
    until: Until,
}

#[derive(Clone, Copy)]
enum Until {
    StepStops(usize),
    ProxyHolds(usize),
}

impl Hold {
    pub(crate) fn read(line: &'static str) -> Self {
        let words = Vec::from_iter(line.split(' '));
        let ["proxy", proxy, "at", failpoint, "from", "step", from_step, "until", subject, id] = words[..]
        else {
            panic!("this is no hold: {line}");
        };
        let number = |word: &str| word.parse().expect("a number");
        let until = match subject {
            "step" => Until::StepStops(number(id)),
            "proxy" => Until::ProxyHolds(number(id)),
            _ => panic!("a hold lasts until a step or a proxy: {line}"),
        };
        Self { proxy: number(proxy), failpoint, from_step: number(from_step), until }
    }
}

/// The holds of one run.
pub(crate) struct Holds<'a> {
    proxies: &'a mut [Proxy],
    planned: Vec<Hold>,
    active: Vec<Hold>,
    /// For each proxy, how many tasks it had held before this run.
    held_before: Vec<usize>,
}

fn held_tasks(proxy: &mut Proxy) -> usize {
    proxy.log().matches(": held").count()
}

impl<'a> Holds<'a> {
    pub(crate) fn new(proxies: &'a mut [Proxy], planned: Vec<Hold>) -> Self {
        // Most runs have no hold, and need not read the logs.
        let held_before =
            if planned.is_empty() { Vec::new() } else { proxies.iter_mut().map(held_tasks).collect() };
        Self { proxies, planned, active: Vec::new(), held_before }
    }

    /// Begins the holds of the step with this id.
    pub(crate) fn begin(&mut self, step: usize) {
        for hold in self.planned.iter().filter(|hold| hold.from_step == step) {
            self.proxies[hold.proxy].hold();
            self.active.push(*hold);
        }
    }

    pub(crate) fn are_active(&self) -> bool {
        !self.active.is_empty()
    }

    /// Ends the holds whose condition is met. `stopped_steps` have ended, or wait in the database.
    pub(crate) fn release_due(&mut self, stopped_steps: &[usize]) {
        for hold in std::mem::take(&mut self.active) {
            let is_due = match hold.until {
                Until::StepStops(step) => stopped_steps.contains(&step),
                Until::ProxyHolds(proxy) => self.has_held_task(proxy),
            };
            // A failpoint that is never reached orders nothing. The run then fails at its deadline.
            if is_due && self.has_held_task(hold.proxy) {
                self.proxies[hold.proxy].release();
            } else {
                self.active.push(hold);
            }
        }
    }

    fn has_held_task(&mut self, proxy: usize) -> bool {
        held_tasks(&mut self.proxies[proxy]) > self.held_before[proxy]
    }
}
