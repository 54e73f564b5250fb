//! The labels of the cases, and the table of their results.

use crate::servers::Kind;
use std::fmt;

/// The name of a case.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Label {
    /// `postgres` or `mysql`.
    pub server: &'static str,
    /// The work, such as `update, rolled back`.
    pub feature: String,
    /// How the client asks for it, such as `prepared`.
    pub interface: &'static str,
    /// Its size, such as `10000 rows`.
    pub input: String,
}

impl Label {
    /// The input is `count` times a `unit`, which is given in the singular.
    pub(super) fn new(kind: Kind, feature: &str, interface: &'static str, count: usize, unit: &str) -> Self {
        let server = if kind.is_postgres() { "postgres" } else { "mysql" };
        let plural = if count == 1 { "" } else { "s" };
        Self { server, feature: feature.to_owned(), interface, input: format!("{count} {unit}{plural}") }
    }

    /// Whether the label contains all these texts, in any letter case.
    pub(super) fn matches(&self, filters: &[String]) -> bool {
        let text = self.to_string().to_lowercase();
        filters.iter().all(|filter| text.contains(&filter.to_lowercase()))
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} | {} | {} | {}", self.server, self.feature, self.interface, self.input)
    }
}

/// The result of a case.
pub struct Row {
    /// The case.
    pub label: Label,
    /// Its time as a multiple of the baseline's.
    pub ratio: f64,
    /// Its time through Atone.
    pub milliseconds: f64,
    /// Its time through the relay, or a list's time at a tenth of its size.
    pub baseline_milliseconds: f64,
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { label, ratio, milliseconds, baseline_milliseconds } = self;
        write!(f, "| {ratio:.1} | {label} | {milliseconds:.2} | {baseline_milliseconds:.2} |")
    }
}

/// The results of a run. It prints as a table, with the worst ratio first.
#[derive(Default)]
pub struct Report {
    /// How many cases the filters have selected.
    pub selected: usize,
    /// The cases that have run and were correct.
    pub rows: Vec<Row>,
    /// Why the other cases have no row.
    pub failures: Vec<String>,
}

impl Report {
    /// Adds a row, and shows it as progress.
    pub(super) fn add(&mut self, row: Row) {
        eprintln!("{row}");
        self.rows.push(row);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| ratio | server | feature | interface | input | ms | baseline, ms |")?;
        writeln!(f, "|---|---|---|---|---|---|---|")?;
        let mut rows = Vec::from_iter(&self.rows);
        rows.sort_by(|one, other| other.ratio.total_cmp(&one.ratio));
        rows.iter().try_for_each(|row| writeln!(f, "{row}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn label(feature: &str) -> Label {
        Label::new(Kind::MySql, feature, "text", 100, "row")
    }

    #[test]
    fn a_label_must_contain_every_filter() {
        let label = label("update, rolled back");
        assert!(label.matches(&[]));
        assert!(label.matches(&["MySQL".into(), "rolled back | text".into(), "100 rows".into()]));
        assert!(!label.matches(&["mysql".into(), "committed".into()]));
    }

    #[test]
    fn the_worst_ratio_is_printed_first() {
        let row = |feature, ratio| Row {
            label: label(feature),
            ratio,
            milliseconds: ratio,
            baseline_milliseconds: 1.0,
        };
        let report = Report { rows: vec![row("fast", 2.0), row("slow", 11.0)], ..Report::default() };
        assert_eq!(
            Vec::from_iter(report.to_string().lines().skip(2)),
            [
                "| 11.0 | mysql | slow | text | 100 rows | 11.00 | 1.00 |",
                "| 2.0 | mysql | fast | text | 100 rows | 2.00 | 1.00 |"
            ]
        );
    }
}
