//! Runs the same work on several paths, in rounds. Each round covers all paths.

use crate::Size;
use crate::cpu::Cpu;
use crate::report::Report;
use atone_tests::Result;
use std::time::Instant;

/// A CPU clock that is read around one path, with its name in the report.
pub(crate) struct Clock {
    pub path: usize,
    pub name: String,
    pub cpu: Cpu,
}

impl Clock {
    /// The clocks of the proxy and the coordinator for this path.
    pub(crate) fn both(work: &str, path: usize, [proxy, coordinator]: [Cpu; 2]) -> [Self; 2] {
        let clocks = [("proxy", proxy), ("coordinator", coordinator)];
        clocks.map(|(program, cpu)| Self { path, name: format!("{work}: {program}"), cpu })
    }
}

/// Returns each round's times in seconds, by path. `work` gets the path and a unique number.
pub(crate) async fn rounds<const PATHS: usize>(
    size: Size,
    operations: u32,
    clocks: [Clock; 2],
    report: &mut Report,
    mut work: impl AsyncFnMut(usize, u32) -> Result<()>,
) -> Result<Vec<[f64; PATHS]>> {
    let mut all = Vec::new();
    let mut id = 0;
    for round in 0..=size.rounds {
        let mut times = [0.0; PATHS];
        for step in 0..PATHS {
            // Each round starts with another path, so that no path always follows the same one.
            let path = (round + step) % PATHS;
            let clocks: Vec<&Clock> = clocks.iter().filter(|clock| clock.path == path).collect();
            let before = clocks.iter().map(|clock| clock.cpu.seconds()).collect::<Result<Vec<_>>>()?;
            let start = Instant::now();
            for _ in 0..operations {
                id += 7;
                work(path, id).await?;
            }
            times[path] = start.elapsed().as_secs_f64();
            for (clock, before) in clocks.iter().zip(before) {
                report.cpu(&clock.name, clock.cpu.seconds()? - before, operations);
            }
        }
        // The first round fills caches.
        if round > 0 || size.rounds == 1 {
            all.push(times);
        }
    }
    Ok(all)
}
