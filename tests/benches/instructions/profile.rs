//! Reads a callgrind file.
//!
//! The file has a block for each function. Names are given once, as `(id) name`, and later as `(id)`.
//!
//! ```text
//! fn=(1) caller      the block's function
//! 0 120              a position, and instructions of the function itself
//! cfn=(2) callee     a function that it calls
//! calls=3 0          how often
//! 0 900              a position, and the instructions of those calls
//! ```
//!
//! Callgrind appends the callers of an allocation function to its name: `mi_malloc_aligned'caller'caller's caller`.

use atone_tests::{Context, Failure, Result};
use std::collections::HashMap;

/// The functions of mimalloc that Rust's allocator calls to get memory. Growing a block counts as an allocation.
pub(crate) const ALLOCATION_FUNCTIONS: [&str; 3] =
    ["mi_malloc_aligned", "mi_zalloc_aligned", "mi_realloc_aligned"];

/// Counts by function name.
pub(crate) type Counts = HashMap<String, u64>;

/// What a process has done while callgrind counted.
#[derive(Default)]
pub(crate) struct Costs {
    /// All instructions outside the kernel, in all threads.
    pub instructions: u64,
    /// All calls of [`ALLOCATION_FUNCTIONS`].
    pub allocations: u64,
    /// The instructions of each function itself.
    pub exclusive: Counts,
    /// The instructions of each function and its callees.
    pub inclusive: Counts,
    /// The allocations, by the nearest caller that is part of Atone.
    pub allocations_by_caller: Counts,
}

impl Costs {
    pub(crate) fn parse(dump: &str) -> Result<Self> {
        let mut costs = Self::default();
        let mut names = Names::default();
        let mut function = "";
        let mut callee = "";
        let mut lines = dump.lines();
        while let Some(line) = lines.next() {
            if let Some(name) = line.strip_prefix("fn=") {
                function = names.resolve(name)?;
            } else if let Some(name) = line.strip_prefix("cfn=") {
                callee = names.resolve(name)?;
            } else if let Some(fields) = line.strip_prefix("calls=") {
                let calls = number(fields, 0)?;
                let instructions = number(lines.next().unwrap_or_default(), 1)?;
                costs.add_calls(function, callee, calls, instructions);
            } else if line.starts_with(|first: char| first.is_ascii_digit() || "+-*".contains(first)) {
                costs.add_own(function, number(line, 1)?);
            }
        }
        if costs.allocations == 0 {
            return Err(Failure::new("callgrind saw no call of mimalloc: the program needs its symbols"));
        }
        Ok(costs)
    }

    fn add_own(&mut self, function: &str, instructions: u64) {
        self.instructions += instructions;
        add(&mut self.exclusive, without_callers(function), instructions);
        add(&mut self.inclusive, inclusive_name(function), instructions);
    }

    fn add_calls(&mut self, function: &str, callee: &str, calls: u64, instructions: u64) {
        add(&mut self.inclusive, inclusive_name(function), instructions);
        // A call from mimalloc to itself is no further allocation.
        if is_allocation(callee) && !function.trim_start_matches('_').starts_with("mi_") {
            self.allocations += calls;
            add(&mut self.allocations_by_caller, nearest_caller_in_atone(callee), calls);
        }
    }
}

/// The entries with the largest counts, in descending order.
pub(crate) fn largest(counts: &Counts, limit: usize) -> Vec<(&str, u64)> {
    let mut entries: Vec<(&str, u64)> = counts.iter().map(|(name, count)| (name.as_str(), *count)).collect();
    entries.sort_by_key(|(name, count)| (std::cmp::Reverse(*count), *name));
    entries.truncate(limit);
    entries
}

/// The function names that the file has given so far, by id.
#[derive(Default)]
struct Names<'d>(HashMap<&'d str, &'d str>);

impl<'d> Names<'d> {
    fn resolve(&mut self, text: &'d str) -> Result<&'d str> {
        if let Some((id, name)) = text.split_once(' ') {
            self.0.insert(id, name);
            return Ok(name);
        }
        self.0.get(text).copied().or_fail(format!("callgrind's file has no name for {text}"))
    }
}

fn number(line: &str, field: usize) -> Result<u64> {
    let text = line.split(' ').nth(field).unwrap_or_default();
    text.parse().or_fail(format!("the line '{line}' in callgrind's file"))
}

fn add(counts: &mut Counts, function: &str, count: u64) {
    *counts.entry(function.to_owned()).or_default() += count;
}

fn without_callers(function: &str) -> &str {
    function.split('\'').next().unwrap_or(function)
}

fn is_allocation(function: &str) -> bool {
    ALLOCATION_FUNCTIONS.contains(&without_callers(function))
}

/// A recursive call keeps its suffix, `'2`. Its instructions are already part of the outer call.
fn inclusive_name(function: &str) -> &str {
    if is_allocation(function) { without_callers(function) } else { function }
}

fn nearest_caller_in_atone(allocation: &str) -> &str {
    let mut callers = allocation.split('\'').skip(1);
    let outermost = callers.clone().last().unwrap_or(allocation);
    callers.find(|caller| caller.contains("atone_")).unwrap_or(outermost)
}
