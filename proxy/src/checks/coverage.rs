//! Finds the tables that global transactions cannot fully protect, from the catalog alone. It changes nothing.
//!
//! This is the report of `atone check`. A *gap* is a kind of write to one table that a global transaction would refuse, with its
//! reason and a fix. To *capture* a write is to record its rows' images for the undo. An XA branch needs no capture.
//! `Mode::may_prepare` says whether the configuration allows those.
//!
//! An *AT branch* is the usual kind, which commits at once and is undone from its images. `name` is the database's name in the
//! configuration, `account` is the service account, and `application` names the account whose rights are checked. `rules` has the
//! configuration's lists of tables and columns, such as `exclude_tables`. An `Entry` is a table's definition in the catalog.
//!
//! A table is *excluded* if it is never locked or undone. That holds for those in `exclude_tables`, and for *sequence tables*,
//! from which Hibernate takes blocks of ids. All other tables are *protected*. A `Firing` lists the trigger events that a write
//! and its undo cause.

use crate::checks::{account_coverage::Writer, accounts::unknown_required_accounts};
use atone_proxy_config::Mode;
use atone_proxy_config::{Account, Counter, Dialect, VersionColumn, WriteRules};
use atone_proxy_database::{
    BackendError, CounterColumns, Entry, Firing, MySql, Postgres, Reference, TriggerContext, UsedFunctions,
    WRITES, reason_and_fix, version_column,
};
use atone_sql::mysql::analyze::Verb;
use atone_sql::table::Table;
use atone_undo_log::images::postgres::likely_rows::names_guessable_key;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// What to do if the table's definition must stay.
const LAST_RESORT: &str =
    "List it in exclude_tables if its changes need no undo, or write it outside global transactions";

/// How the writes to a table are undone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Verdict {
    /// The table has only features that an undo is known to restore.
    Plain,
    /// The table has a feature that an undo may not restore. So the proxy checks for each write that its undo will be exact.
    Proven,
    /// Some or all writes are refused.
    Refused,
    /// Some or all writes become XA branches.
    Xa,
    /// Its writes are never undone.
    Excluded,
}

/// The verdict on one table.
#[derive(Debug, Serialize)]
pub(crate) struct TableVerdict {
    /// `schema.table`
    pub table: String,
    pub verdict: Verdict,
    pub reasons: Vec<String>,
}

impl TableVerdict {
    /// `gaps` are the table's writes that an AT branch cannot take. Those that are missing from `coverage.gaps` are not refused,
    /// because they become XA branches.
    fn of(entry: &Entry, gaps: &[Gap], coverage: &Coverage, mode: Mode) -> Self {
        let proofs = entry.reasons_for_proof();
        let (verdict, reasons) = if !gaps.is_empty() {
            let is_refused = coverage.gaps.iter().any(|gap| gap.table == entry.name);
            let verdict = if is_refused { Verdict::Refused } else { Verdict::Xa };
            (verdict, gaps.iter().map(|gap| gap.reason.clone()).collect())
        } else if coverage.excluded.contains(&entry.name) || coverage.sequence_tables.contains(&entry.name) {
            (Verdict::Excluded, Vec::new())
        } else if mode == Mode::Xa {
            (Verdict::Xa, Vec::new())
        } else if proofs.is_empty() {
            (Verdict::Plain, Vec::new())
        } else {
            (Verdict::Proven, proofs.iter().map(|reason| format!("it has {reason}")).collect())
        };
        Self { table: entry.name.clone(), verdict, reasons }
    }
}

/// Writes to one table that a global transaction refuses.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Gap {
    /// `schema.table`
    pub table: String,
    /// Which of INSERT, UPDATE and DELETE are refused.
    pub statements: Vec<&'static str>,
    pub reason: String,
    pub fix: String,
}

/// The result for one database.
#[derive(Debug, Serialize)]
pub(crate) struct Coverage {
    /// How many tables were examined.
    pub tables: usize,
    pub gaps: Vec<Gap>,
    /// How the writes to each table are undone.
    pub verdicts: Vec<TableVerdict>,
    /// MySQL: the triggers that refuse only some rows or forms of a write.
    pub conditional_triggers: Vec<ConditionalTrigger>,
    /// The tables whose own expressions depend on the session, and so refuse some writes.
    pub conditional_tables: Vec<ConditionalTable>,
    /// The tables that `exclude_tables` covers.
    pub excluded: Vec<String>,
    /// The entries of `exclude_tables` that name no table.
    pub unknown_excluded: Vec<String>,
    /// The entries of `require_xid` that name no table. That setting lists the tables and accounts whose writes fail without an
    /// xid.
    pub unknown_required: Vec<String>,
    /// The accounts in `require_xid` that the server does not have.
    pub unknown_required_accounts: Vec<String>,
    /// Tables of well-known libraries that belong in `exclude_tables`.
    pub suggested_excluded: Vec<Suggestion>,
    /// PostgreSQL: the tables with a trigger whose writes the commit can find only by a scan.
    pub scanned: Vec<String>,
    /// PostgreSQL: each table that is scanned, with the table whose trigger causes that.
    pub scans: Vec<Scan>,
    /// The declared *counters* that cannot be used. Several undecided transactions may add to such a column at once.
    pub invalid_counters: Vec<InvalidCounter>,
    /// Hibernate's sequence tables, which are excluded without being listed.
    pub sequence_tables: Vec<String>,
    /// PostgreSQL: protected tables that look like a sequence table, but are not excluded as one.
    pub possible_sequence_tables: Vec<String>,
    /// The declared *version columns* that cannot be used. Such a column is the one that an ORM's optimistic lock compares.
    pub invalid_version_columns: Vec<InvalidCounter>,
    /// The columns that optimistic locks probably compare, and that are not declared.
    pub suggested_version_columns: Vec<SuggestedColumn>,
    /// Set if an application's account was named. `gaps` then has only the writes that the server allows that account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountCoverage>,
}

/// What an application's account can write in a global transaction.
#[derive(Debug, Serialize)]
pub(crate) struct AccountCoverage {
    pub name: String,
    pub exists: bool,
    /// The protected statements, by table.
    pub writable: BTreeMap<String, Vec<&'static str>>,
}

impl Coverage {
    /// Reduces the gaps to the writes that the application's account, `writer`, may run. It adds the gaps that its missing rights
    /// cause. Returns the statements that the account can run in a global transaction, by table. `needs_capture` is false where
    /// XA is allowed, so missing rights to read cause no gap.
    fn apply_rights(
        &mut self,
        writer: &Writer<'_>,
        needs_capture: bool,
    ) -> BTreeMap<String, Vec<&'static str>> {
        self.gaps.retain_mut(|gap| {
            gap.statements.retain(|statement| writer.may_run(statement, &gap.table));
            !gap.statements.is_empty()
        });
        let mut writable = BTreeMap::<String, Vec<_>>::new();
        for entry in writer.tables.values() {
            for statement in WRITES.into_iter().filter(|statement| writer.may_run(statement, &entry.name)) {
                if needs_capture {
                    for why in writer.refusals(statement, entry) {
                        Gap::new(&entry.name, &[statement], &why).add_to(&mut self.gaps);
                    }
                }
                let has_gap = self
                    .gaps
                    .iter()
                    .any(|gap| gap.table == entry.name && gap.statements.contains(&statement));
                if !has_gap
                    && !self.excluded.contains(&entry.name)
                    && !self.sequence_tables.contains(&entry.name)
                {
                    writable.entry(entry.name.clone()).or_default().push(statement);
                }
            }
        }
        writable
    }
}

/// The names that Hibernate, Rails, Django's packages, TypeORM and Entity Framework usually give to a version column.
const VERSION_NAMES: [&str; 7] =
    ["version", "lock_version", "row_version", "rowversion", "optlock", "opt_lock", "revision"];

/// A table that the commit must read whole, because a trigger changes its rows by something other than a key.
#[derive(Debug, Serialize)]
pub(crate) struct Scan {
    /// `schema.table`
    pub table: String,
    pub bytes: u64,
    /// The table that has the trigger.
    pub written_by: String,
}

/// A trigger that accepts ordinary writes to its table, but not all.
#[derive(Debug, Serialize)]
pub(crate) struct ConditionalTrigger {
    /// `schema.table`
    pub table: String,
    pub trigger: String,
    /// The writes that are refused.
    pub refuses: &'static str,
}

/// A table that accepts ordinary writes, but whose generated columns, indexes, CHECKs or domains may refuse others.
#[derive(Debug, Serialize)]
pub(crate) struct ConditionalTable {
    /// `schema.table`
    pub table: String,
    pub reason: String,
    pub fix: &'static str,
}

impl ConditionalTable {
    fn of(entry: &Entry) -> Self {
        let table = entry.name.clone();

        // Only MySQL lists a table's expressions one by one. If none is known to read the time zone, the reason is a general one.
        let names = Vec::from_iter(
            entry.zoned_expressions().iter().filter(|one| one.reads_zone()).map(|one| one.name.as_str()),
        );
        if names.is_empty() {
            let reason = "its expressions may depend on the time, on settings or on search_path. A write is refused if they reject \
                or change its old row. A CHECK that expires between a write and its undo blocks the rollback";
            let fix = "Use only CHECKs that stay true, write the table in one time zone, and give its functions their own search_path";
            return Self { table, reason: reason.to_owned(), fix };
        }
        let reason = format!(
            "{} may depend on the time zone. A write is refused if its old row comes from another zone, or if it has a time in the \
             hour that occurs twice and no fixed offset fits. On MariaDB, an indexed virtual column must be written in the zone of \
             the server's operating system",
            names.join(", ")
        );
        Self { table, reason, fix: "Write the table in one time zone, or compute from DATETIME columns" }
    }
}

/// A column that should be declared.
#[derive(Debug, Serialize)]
pub(crate) struct SuggestedColumn {
    /// `schema.table`
    pub table: String,
    pub column: String,
}

/// A declared counter or version column that cannot be one.
#[derive(Debug, Serialize)]
pub(crate) struct InvalidCounter {
    pub table: String,
    pub column: String,
    pub reason: String,
}

/// A table that should stay outside global transactions.
#[derive(Debug, Serialize)]
pub(crate) struct Suggestion {
    /// `schema.table`
    pub table: String,
    pub reason: &'static str,
}

impl Suggestion {
    fn of(entry: &Entry) -> Option<Self> {
        const ID_BLOCKS: &str = "it hands out blocks of ids, and after an undo it would hand them out again";
        let reason = match entry.name.rsplit('.').next()?.to_ascii_lowercase().as_str() {
            "act_ge_property"
            | "hibernate_sequence"
            | "hibernate_sequences"
            | "leaf_alloc"
            | "tiny_id_info" => ID_BLOCKS,
            "qrtz_locks" | "qrtz_scheduler_state" | "shedlock" | "int_lock" => {
                "it holds a scheduler's locks, and a global lock would keep the scheduler waiting"
            }
            _ if entry.looks_like_id_segments() => ID_BLOCKS,
            _ => return None,
        };
        Some(Self { table: entry.name.clone(), reason })
    }
}

impl Gap {
    /// Adds this gap, or merges it into one with the same table and reason.
    fn add_to(self, gaps: &mut Vec<Self>) {
        match gaps.iter_mut().find(|earlier| earlier.table == self.table && earlier.reason == self.reason) {
            Some(same) => same.statements.extend(self.statements),
            None => gaps.push(self),
        }
    }

    /// `refusal` is the text of the error, which may end with its fix.
    fn new(table: &str, statements: &[&'static str], refusal: &str) -> Self {
        let (reason, fix) = reason_and_fix(refusal).unwrap_or((refusal, LAST_RESORT));
        Self {
            table: table.to_owned(),
            statements: statements.to_vec(),
            reason: reason.to_owned(),
            fix: fix.to_owned(),
        }
    }
}

/// Examines every table of the database `name` that the service account can see, for the account of an `application` if one is
/// named.
pub(crate) async fn report(
    name: &str,
    account: &Account,
    rules: &WriteRules,
    application: Option<&str>,
) -> Result<Coverage, BackendError> {
    let (entries, functions) = match account.dialect {
        Dialect::MySql => Box::pin(MySql::all_tables(name, account)).await?,
        Dialect::Postgres => (Box::pin(Postgres::all_tables(name, account)).await?, UsedFunctions::new()),
    };
    let unknown_required_accounts = unknown_required_accounts(name, account, rules).await?;
    let by_name: BTreeMap<&str, &Entry> = entries.iter().map(|entry| (entry.name.as_str(), entry)).collect();
    let catalog = Catalog { by_name, functions, dialect: account.dialect, rules };

    let mut coverage = catalog.coverage(&entries, account.mode);
    coverage.unknown_required_accounts = unknown_required_accounts;

    // Then take the rights of the application's account into account.
    let Some(application) = application else { return Ok(coverage) };
    let rights = match account.dialect {
        Dialect::MySql => Box::pin(MySql::rights_of(name, account, application)).await?,
        Dialect::Postgres => Box::pin(Postgres::rights_of(name, account, application)).await?,
    };
    let mut writable = BTreeMap::new();
    match &rights {
        Some(rights) => {
            let writer = Writer { rights, tables: &catalog.by_name, rules };
            writable = coverage.apply_rights(&writer, !account.mode.may_prepare());
        }
        // The server has no such account, so it has no writes that could be refused.
        None => coverage.gaps.clear(),
    }
    coverage.account =
        Some(AccountCoverage { name: application.to_owned(), exists: rights.is_some(), writable });
    Ok(coverage)
}

/// What `atone check --sql` prints for one database.
#[derive(Default)]
pub(crate) struct TriggerScript {
    /// The statements that convert refused triggers.
    pub statements: Vec<u8>,
    /// For each refused trigger that no statement converts: its table, its obstacle and the way out.
    pub advice: Vec<String>,
}

/// MySQL: finds the triggers that make global transactions refuse writes. Some can be *converted*, for example so that they skip
/// the undo, and the script has the statements for that. For the others it has advice.
pub(crate) async fn trigger_script(
    name: &str,
    account: &Account,
    rules: &WriteRules,
) -> Result<TriggerScript, BackendError> {
    let mut script = TriggerScript::default();
    if account.dialect != Dialect::MySql {
        return Ok(script);
    }
    let (entries, functions) = Box::pin(MySql::all_tables(name, account)).await?;
    let by_name: BTreeMap<&str, &Entry> = entries.iter().map(|entry| (entry.name.as_str(), entry)).collect();
    let context = TriggerContext { rules, tables: &by_name, functions: &functions };
    let protected = by_name.values().filter(|entry| !rules.excludes(&entry.name));
    let mut tables = Vec::new();
    for entry in protected {
        let Ok(table) = &entry.table else { continue };
        let triggers = entry.convertible_triggers(&context);
        let is_converted = |name: &str| triggers.iter().any(|(trigger, _)| trigger.name == name);
        let refused = entry.refused_triggers(&Firing::of_any_write(), &context).into_iter();
        let refused = refused.filter(|(name, _)| !is_converted(name));
        script.advice.extend(refused.map(|(_, why)| format!("{}: {why}", entry.name)));
        if !triggers.is_empty() {
            tables.push((table, triggers));
        }
    }
    if !tables.is_empty() {
        script.statements = Box::pin(MySql::conversion_script(name, account, &tables)).await?;
    }
    Ok(script)
}

/// All tables of one database, with the rules by which its writes are judged.
struct Catalog<'a> {
    /// MySQL: for each trigger, a stored function that it uses.
    functions: UsedFunctions,
    by_name: BTreeMap<&'a str, &'a Entry>,
    dialect: Dialect,
    rules: &'a WriteRules,
}

impl Catalog<'_> {
    /// Judges each table by the catalog and the configuration.
    fn coverage(&self, all: &[Entry], mode: Mode) -> Coverage {
        let rules = self.rules;
        let entries = || self.by_name.values().copied();

        // Where XA is allowed, a write that cannot be captured becomes an XA branch, unless not even XA can take its table.
        let captured = || entries().filter(|entry| !mode.may_prepare() || entry.non_transactional);
        let names_no_table = |listed: &&str| !entries().any(|entry| WriteRules::names(listed, &entry.name));
        let unknown_excluded = rules.excluded().iter().map(String::as_str).filter(names_no_table);
        let unknown_required = rules.required_tables().filter(names_no_table);
        let protected =
            entries().filter(|entry| !rules.excludes(&entry.name) && !self.is_sequence_table(entry));
        let scans = Vec::from_iter(captured().flat_map(|entry| self.scans(entry)));
        let scanned = BTreeSet::from_iter(scans.iter().map(|scan| scan.written_by.clone()));
        let mut coverage = Coverage {
            account: None,
            verdicts: Vec::new(),
            tables: all.len(),
            scanned: scanned.into_iter().collect(),
            scans,
            invalid_counters: self.invalid_counters(),
            sequence_tables: self
                .names_where(|entry| self.is_sequence_table(entry) && !self.is_listed(entry)),
            possible_sequence_tables: self.names_where(|entry| self.may_be_sequence_table(entry)),
            invalid_version_columns: self.invalid_version_columns(),
            suggested_version_columns: entries()
                .flat_map(|entry| self.suggested_version_columns(entry))
                .collect(),
            conditional_triggers: captured().flat_map(|entry| self.conditional_triggers(entry)).collect(),
            conditional_tables: entries()
                .filter(|entry| self.is_conditional(entry))
                .map(ConditionalTable::of)
                .collect(),
            gaps: captured().flat_map(|entry| self.gaps(entry)).collect(),
            excluded: self.names_where(|entry| self.is_listed(entry)),
            suggested_excluded: protected.filter_map(Suggestion::of).collect(),
            unknown_excluded: unknown_excluded.map(str::to_owned).collect(),
            unknown_required: unknown_required.map(str::to_owned).collect(),
            unknown_required_accounts: Vec::new(),
        };
        coverage.verdicts =
            all.iter().map(|entry| TableVerdict::of(entry, &self.gaps(entry), &coverage, mode)).collect();
        coverage.verdicts.sort_by(|one, other| one.table.cmp(&other.table));
        coverage
    }

    fn names_where(&self, is_wanted: impl Fn(&Entry) -> bool) -> Vec<String> {
        self.by_name.values().filter(|entry| is_wanted(entry)).map(|entry| entry.name.clone()).collect()
    }

    /// Whether `exclude_tables` covers the table. `excludes` alone also covers PostgreSQL's `hibernate_sequences`, which is
    /// reported as a sequence table.
    fn is_listed(&self, entry: &Entry) -> bool {
        self.rules.excludes(&entry.name) && !self.rules.excludes_as_sequence_table(&entry.name)
    }

    /// Whether the table is excluded as a sequence table, by its name or by its definition.
    fn is_sequence_table(&self, entry: &Entry) -> bool {
        self.rules.excludes_as_sequence_table(&entry.name)
            || (self.rules.excludes_sequence_tables && entry.is_sequence_table())
    }

    /// Whether the table belongs in `Coverage::possible_sequence_tables`.
    fn may_be_sequence_table(&self, entry: &Entry) -> bool {
        self.dialect == Dialect::Postgres
            && entry.looks_like_sequence_table()
            && !self.rules.excludes(&entry.name)
            && Suggestion::of(entry).is_none()
    }

    /// Whether the table belongs in `Coverage::conditional_tables`.
    fn is_conditional(&self, entry: &Entry) -> bool {
        if !entry.depends_on_session() || entry.table.is_err() || self.rules.excludes(&entry.name) {
            return false;
        }
        self.dialect == Dialect::Postgres || entry.zoned_expressions().iter().any(|one| one.reads_zone())
    }

    fn invalid_counters(&self) -> Vec<InvalidCounter> {
        let problems = |counter: &Counter| {
            self.invalid(&counter.table, &counter.column, |entry| {
                CounterColumns::resolve(counter, entry).err()
            })
        };
        self.rules.counters.iter().flat_map(problems).collect()
    }

    fn invalid_version_columns(&self) -> Vec<InvalidCounter> {
        let problems = |VersionColumn { table, column }: &VersionColumn| {
            self.invalid(table, column, |entry| version_column(entry, column).err())
        };
        self.rules.version_columns.iter().flat_map(problems).collect()
    }

    /// The problems of a column that is declared for the `listed` table. `problem` finds them in each table of that name.
    fn invalid(
        &self,
        listed: &str,
        column: &str,
        problem: impl Fn(&Entry) -> Option<String>,
    ) -> Vec<InvalidCounter> {
        let invalid =
            |table: &str, reason| InvalidCounter { table: table.into(), column: column.into(), reason };
        let tables =
            Vec::from_iter(self.by_name.values().filter(|entry| WriteRules::names(listed, &entry.name)));
        if tables.is_empty() {
            return vec![invalid(listed, "there is no such table".into())];
        }
        tables.into_iter().filter_map(|entry| Some(invalid(&entry.name, problem(entry)?))).collect()
    }

    /// The first column with a usual name that could be a version column, unless the table has a declared one or is excluded.
    fn suggested_version_columns(&self, entry: &Entry) -> Option<SuggestedColumn> {
        let is_meant = |listed: &str| WriteRules::names(listed, &entry.name);
        let is_declared = self.rules.version_columns.iter().any(|version| is_meant(&version.table));
        if is_declared || self.rules.excludes(&entry.name) {
            return None;
        }
        let columns = &entry.table.as_ref().ok()?.columns;
        let mut usual = columns
            .iter()
            .filter(|column| VERSION_NAMES.contains(&column.name.to_ascii_lowercase().as_str()));
        let column = usual.find_map(|column| version_column(entry, &column.name).ok())?;
        Some(SuggestedColumn { table: entry.name.clone(), column })
    }

    /// PostgreSQL: the tables that the commit must scan because of this table's triggers. A table is scanned if an UPDATE or
    /// DELETE in a trigger's function changes it, and the statement's condition names no key by which the rows can be found.
    fn scans(&self, entry: &Entry) -> Vec<Scan> {
        let changes = Vec::from_iter(entry.trigger_bodies().iter().flatten());
        let is_scanned = |table: &Table| {
            changes
                .iter()
                .any(|change| change.table == table.name && !names_guessable_key(table, &change.condition))
        };
        let scanned = self.by_name.values().filter(|other| other.table.as_ref().is_ok_and(is_scanned));
        scanned
            .filter(|other| !self.rules.excludes(&other.name))
            .map(|other| Scan {
                table: other.name.clone(),
                bytes: other.size().unwrap_or_default(),
                written_by: entry.name.clone(),
            })
            .collect()
    }

    /// The refused writes to one table: all of them, or those that its constraints, triggers or cascades rule out.
    fn gaps(&self, entry: &Entry) -> Vec<Gap> {
        if let Some(why) = self.refusal(entry) {
            return vec![Gap::new(&entry.name, &["INSERT", "UPDATE", "DELETE"], &why)];
        }
        let mut gaps: Vec<Gap> = Vec::new();
        if entry.has_unvalidated_constraint() && !self.rules.excludes(&entry.name) {
            let why = "an old row that violates its NOT VALID constraint could not be restored. Correct such rows, and \
                 run VALIDATE CONSTRAINT";
            gaps.push(Gap::new(&entry.name, &["UPDATE", "DELETE"], why));
        }

        // REPLACE and ON DUPLICATE KEY UPDATE are refused if the proxy cannot find the rows that they conflict with.
        if let (Dialect::MySql, Ok(table)) = (self.dialect, &entry.table)
            && let Some(why) = table.conflicts_unknown().filter(|_| !self.rules.excludes(&entry.name))
        {
            gaps.push(Gap::new(&entry.name, &["INSERT"], &why));
        }
        for (statement, verb) in
            [("INSERT", Verb::Insert), ("UPDATE", Verb::Update), ("DELETE", Verb::Delete)]
        {
            let mut refusals = self.triggers(entry, &Firing::of(verb, entry));
            if refusals.is_empty() && verb != Verb::Insert {
                refusals.extend(self.cascade(entry, verb == Verb::Delete));
            }
            for why in refusals {
                Gap::new(&entry.name, &[statement], &why).add_to(&mut gaps);
            }
        }
        gaps
    }

    fn trigger_context(&self) -> TriggerContext<'_> {
        TriggerContext { rules: self.rules, tables: &self.by_name, functions: &self.functions }
    }

    /// MySQL: why the triggers that fire forbid a write.
    fn triggers(&self, entry: &Entry, firing: &Firing) -> Vec<String> {
        entry.trigger_refusals(firing, &self.trigger_context())
    }

    fn conditional_triggers(&self, entry: &Entry) -> Vec<ConditionalTrigger> {
        let found = entry.conditional_triggers(&self.trigger_context()).into_iter();
        found
            .map(|(trigger, refuses)| ConditionalTrigger {
                table: entry.name.clone(),
                trigger: trigger.name.clone(),
                refuses,
            })
            .collect()
    }

    /// Why no write to this table is accepted.
    fn refusal(&self, entry: &Entry) -> Option<String> {
        let excluded = self.rules.excludes(&entry.name);
        match self.dialect {
            // A trigger of an excluded table may write others.
            Dialect::MySql if excluded && entry.triggers.is_empty() && entry.cascades.is_empty() => None,
            Dialect::MySql => entry.protectable().err(),
            Dialect::Postgres if excluded => None,
            // This also refuses a table with a trigger that the undo would fire. MySQL's triggers are judged in `gaps`.
            Dialect::Postgres => entry.restorable().err(),
        }
    }

    /// Why the cascades of a DELETE, or of an UPDATE of referenced columns, cannot be captured.
    fn cascade(&self, entry: &Entry, deletes: bool) -> Option<String> {
        // Walk down the foreign keys. `open` has the tables still to visit, each with whether its rows are deleted or only
        // updated.
        let mut open = vec![(entry, deletes)];
        let mut seen = BTreeSet::new();
        while let Some((parent, deletes)) = open.pop() {
            let acts = |key: &&Reference| if deletes { key.on_delete } else { key.on_update };
            for key in parent.cascades.iter().filter(acts) {
                let (schema, table) = &key.child;
                let name = format!("{schema}.{table}");
                let child = self.by_name.get(name.as_str()).copied();

                // Whether the child's rows are deleted. Otherwise they are updated.
                let deletes_child = deletes && !key.sets_null;

                // On MySQL the proxy must follow the cascade itself, and the child's triggers must allow it. Otherwise it is
                // enough that the child is protected.
                let why =
                    match (self.dialect, &parent.table) {
                        (Dialect::MySql, Ok(table)) => key.unfollowable(table, child).or_else(|| {
                            Some(key.unprotected(
                                self.triggers(child?, &Firing::of_cascade(deletes_child)).first()?,
                            ))
                        }),
                        _ => child.and_then(|child| self.refusal(child)).map(|why| key.unprotected(&why)),
                    };
                if why.is_some() {
                    return why;
                }
                if let Some(child) = child
                    && seen.insert((name, deletes_child))
                {
                    open.push((child, deletes_child));
                }
            }
        }
        None
    }
}
