//! [`Code`]: the tables and routines that the client's statement uses, or the *body* of a routine or trigger. The proxy needs
//! them to find the undecided changes that may affect the statement.
//!
//! A *search* is one use of a table, with the condition by which rows are chosen there. Calls and writes are recorded because
//! they lead to further code: routines and triggers (`super::reach`). A *claim* is a read with SKIP LOCKED by which a worker
//! takes a job. Its rows are locked already, so a later write of them need not wait (`super::claims`).
//!
//! The *outline* is the structure of a statement: its query blocks, with their tables, conditions and clauses (`crate::outline`).
//! If the parser cannot build it, every name in that statement counts as a table.
//!
//! The same statement is read in two ways. `searches` has the tables by which it chooses rows to write or lock, and `reads` has
//! those whose rows it may return or copy. `INSERT INTO a SELECT … FROM b WHERE id = 7` gives a write to `a`, and both a search
//! and a read on `b` with `id = 7`.
//!
//! A *block* is one SELECT or write, and a *source* is one of its tables. A `Scope` is a statement's outline with the names that
//! may be variables in it. A `Cursor` is a range of tokens, and `at` is an index into it. A list of words, as in `is(at, "A B")`,
//! means any one of them.
//!
//! A search starts as `Search::anywhere`: any row of the named table may count. Its `restriction` then narrows that to the rows
//! which meet the statement's condition. If a table's name cannot be read, there is no search, and the code reaches all tables.

use super::{
    RowUse, Search,
    claims::{Claims, is_claimed, is_within_claim},
    search::Conflict,
    variables::Variables,
};
use crate::outline::Join;
use crate::{
    condition::{InsertedValues, Operand, Scope, SourceUse, folded_name},
    outline::{Block, Insert, Outline, Source, Verb, is_locking_clause},
    token::{Cursor, Kind, TokenList},
};
use std::collections::BTreeSet;

/// PostgreSQL's built-in functions that run a query or read a table which an argument gives.
const RUN_QUERIES: &str = "QUERY_TO_XML QUERY_TO_XML_AND_XMLSCHEMA TABLE_TO_XML TABLE_TO_XML_AND_XMLSCHEMA CURSOR_TO_XML SCHEMA_TO_XML \
    SCHEMA_TO_XML_AND_XMLSCHEMA DATABASE_TO_XML DATABASE_TO_XML_AND_XMLSCHEMA TS_STAT TS_REWRITE CROSSTAB CONNECTBY";

/// What one body does, before the values of its parameters are known.
#[derive(Debug, Clone, Default)]
pub struct Code {
    /// The uses of tables by which it chooses the rows to write or lock.
    pub(super) searches: Vec<Search>,
    /// The uses of tables whose rows it may return or copy without locking them.
    pub(super) reads: Vec<Search>,
    /// The names that may call a routine.
    pub(super) calls: Vec<Call>,
    /// Its writes, each of which may fire triggers.
    pub(super) writes: Vec<Write>,
    /// The variables that it may assign. A constant that is passed to one of them cannot be relied on.
    pub(super) assigned: BTreeSet<String>,
    /// It has dynamic SQL, or cannot be read. It may then read or write any row of any table.
    pub(super) reaches_all: bool,
    /// It may read any row of any table, for example through dynamic SQL in a function that cannot write.
    pub(super) reads_all: bool,
}

/// In which schemas a name is looked up.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Qualifier {
    /// In the one with this lower-case name.
    Schema(String),
    /// The name has none, so `search_path` decides.
    Absent,
    /// In any.
    Unknown,
}

impl Qualifier {
    pub(super) fn of(search: &Search) -> Self {
        search.schema.clone().map_or(Self::Absent, Self::Schema)
    }
}

/// A name that may call a routine.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Call {
    /// In lower case, and without its schema.
    pub name: String,
    pub qualifier: Qualifier,
    /// Each is `None` unless it may be a constant or a variable.
    pub arguments: Vec<Option<Operand>>,
    /// For a CALL: the names among its arguments. The procedure may assign them.
    pub passed: Vec<String>,
}

/// The kind of write that fires a trigger.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "each variant is named after its keyword")]
pub enum Event {
    Insert,
    Update,
    Delete,
    /// Only PostgreSQL has triggers for it.
    Truncate,
}

impl Event {
    /// Each of them.
    pub const ALL: [Self; 4] = [Self::Insert, Self::Update, Self::Delete, Self::Truncate];
}

/// A write, as the triggers of its table see it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Write {
    /// In lower case, and without its schema.
    pub table: String,
    pub qualifier: Qualifier,
    pub event: Event,
    /// What is known about the rows that the triggers see. For an INSERT, that is its listed rows. For an UPDATE or DELETE, it is
    /// one row with the columns that the condition fixes and the statement does not assign. `None` if nothing is known.
    pub values: Option<InsertedValues>,
}

impl Code {
    /// A body that may do anything.
    pub fn unreadable() -> Self {
        Self { reaches_all: true, ..Self::compiled() }
    }

    /// A function of an extension in C. Like a built-in one it uses no table, but as a trigger it may change its row. So the
    /// variable `new` counts as assigned.
    pub fn compiled() -> Self {
        Self { assigned: ["new".to_owned()].into(), ..Self::default() }
    }

    /// A body of which the catalog gives only the dependencies. Each of the `tables` is a pair: its name as SQL writes it, and
    /// its name without the schema. The body may search, read and write any row of those, and may call the `routines`.
    pub fn using(tables: &[(String, String)], routines: &[String]) -> Self {
        let mut code = Self::compiled();
        for (written, name) in tables {
            code.searches.push(Search::named(written, name));
            code.reads.push(Search::named(written, name));
            code.fire_all(name, &Qualifier::Unknown);
        }
        let call = |name: &String| Call {
            name: name.to_lowercase(),
            qualifier: Qualifier::Unknown,
            arguments: Vec::new(),
            passed: Vec::new(),
        };
        code.calls.extend(routines.iter().map(call));
        code
    }

    /// Code that only fires the triggers of this table. It stands for a write that reaches the table by a cascade, or as a
    /// partition.
    pub fn firing(schema: &str, table: &str) -> Self {
        let mut code = Self::default();
        code.fire_all(table, &Qualifier::Schema(schema.to_lowercase()));
        code
    }

    /// For a function that the server does not let write, such as a STABLE one of PostgreSQL. Its dynamic SQL only reads.
    pub fn read_only(self) -> Self {
        Self { reaches_all: false, reads_all: self.reaches_all || self.reads_all, ..self }
    }

    /// The client's statement.
    pub fn of_statement(outline: &Outline<'_>) -> Self {
        let mut code = Self::default();
        let mut claims = Claims::default();
        claims.add(outline);
        code.add(Scope { outline, variables: None }, &claims, Duplicates::Fail);
        code
    }

    /// A row security policy. The caller wraps the policy's expressions in `DELETE FROM table WHERE …`, so that they can be
    /// parsed. The write and the search of that DELETE itself are dropped, and those of its subqueries remain.
    pub fn of_policy(delete: &Outline<'_>, table: &str) -> Self {
        let mut code = Self { writes: Vec::new(), ..Self::of_statement(delete) };
        code.searches
            .retain(|search| search.row_use != RowUse::Locked || search.name != table.to_lowercase());
        code
    }

    /// The body of a routine or trigger. `lex` reads the text of a string that it executes.
    pub fn of_body<'p>(
        body: Cursor<'_>,
        parameters: impl Iterator<Item = &'p str>,
        lex: &dyn Fn(Cursor<'_>) -> Option<TokenList<'static>>,
    ) -> Self {
        // The first pass finds the variables and claims, which the second needs for every statement.
        let pieces = Vec::from_iter(body.statements().into_iter().map(Outline::in_routine));
        let mut variables = Variables::default();
        variables.declared.extend(parameters.map(|name| body.dialect().folded(name)));
        let mut claims = Claims::default();
        for piece in &pieces {
            variables.add(piece);
            claims.add(piece);
        }

        // With an exception handler, the code may go on after a duplicate key, and the client never sees that error.
        let duplicates =
            if body.has_phrase("EXCEPTION WHEN") { Duplicates::MayBeHandled } else { Duplicates::Fail };
        let mut code = Self { assigned: variables.assigned, ..Self::default() };
        for outline in &pieces {
            code.add(Scope { outline, variables: Some(&variables.declared) }, &claims, duplicates);
            code.add_dynamic(outline.cursor(), lex);
        }
        code
    }

    /// Adds the dynamic SQL in one statement. An EXECUTE of a single string literal is analysed like a body. Any other may do
    /// anything.
    fn add_dynamic(&mut self, piece: Cursor<'_>, lex: &dyn Fn(Cursor<'_>) -> Option<TokenList<'static>>) {
        for at in piece.indexes().filter(|at| piece.is(*at, "EXECUTE")) {
            // The string must be the whole text, and not the start of an expression such as `'…' || name`.
            let is_whole = at + 2 == piece.len() || piece.is(at + 2, "INTO USING LOOP");
            let text = piece.one(at + 1);
            let is_literal = is_whole && text.kind(0) == Some(Kind::String);
            let lexed = if is_literal { lex(text) } else { None };
            let Some(list) = lexed else {
                self.reaches_all = true;
                continue;
            };

            // The text sees none of the routine's variables, and its `$1` is another value. So `given(constant)` keeps only the
            // constants in its conditions, and its calls and writes pass on no values.
            let inner = Self::of_body(list.cursor(), [].into_iter(), &|_| None);
            let constant =
                |operand: &Operand| matches!(operand, Operand::Constant { .. }).then(|| operand.clone());

            // The body of a DO within it is another string, which is not read.
            self.reaches_all |= inner.reaches_all || list.cursor().has("DO");
            self.reads_all |= inner.reads_all;
            self.searches.extend(inner.searches.iter().map(|search| search.given(constant)));
            self.reads.extend(inner.reads.iter().map(|search| search.given(constant)));
            self.calls.extend(inner.calls.into_iter().map(|call| Call { arguments: Vec::new(), ..call }));
            self.writes.extend(inner.writes.into_iter().map(|write| Write { values: None, ..write }));
        }
    }

    /// Adds the calls, reads, searches and writes of one statement, or of the tokens between two semicolons of a body.
    fn add(&mut self, scope: Scope<'_>, claims: &Claims, duplicates: Duplicates) {
        let all = scope.outline.cursor();
        self.add_calls(scope);
        self.add_reads(scope, claims);
        self.add_truncations(all);

        // Only a statement that writes, locks or loads rows has searches or writes. `INSERT(…)` and `REPLACE(…)` are string
        // functions.
        let begins_write = |at: &usize| {
            all.is(*at, "UPDATE DELETE MERGE")
                || all.is(*at, "INSERT REPLACE") && !all.is_call(*at)
                || is_locking_clause(all, *at)
        };
        let keywords = Vec::from_iter(all.indexes().filter(begins_write));
        let loads = all.is_phrase(0, "LOAD DATA|XML") || all.has("COPY") && all.has("FROM");
        if keywords.is_empty() && !loads {
            return;
        }

        // Without a complete outline, any name may be a table that is written, and of which any row counts.
        let Some(blocks) = blocks_covering(scope.outline, &keywords) else {
            for name in dotted_names(all) {
                let Some(search) = Search::anywhere(name) else {
                    self.reaches_all = true;
                    continue;
                };
                self.fire_all(&search.name, &Qualifier::of(&search));

                // A statement that only loads rows fires triggers, but chooses no rows.
                if !keywords.is_empty() {
                    self.searches.push(search);
                }
            }
            return;
        };

        // A claim skips locked rows, so neither it nor its subqueries are searches.
        for block in blocks.iter().filter(|block| !is_within_claim(block, blocks)) {
            if let Some(insert) = &block.insert {
                self.add_insert(scope, block, insert, duplicates);
            }
            for source in &block.sources {
                self.add_source(SourceUse { scope, block, source }, claims);
            }
        }
    }

    /// Adds a write for each name after TRUNCATE, so that the triggers for that event are followed. `TRUNCATE(…)` is a function.
    fn add_truncations(&mut self, all: Cursor<'_>) {
        let Some(keyword) = all.indexes().find(|at| all.is(*at, "TRUNCATE") && !all.is_call(*at)) else {
            return;
        };
        for name in dotted_names(all.skip(keyword + 1)) {
            let Some(table) = Search::anywhere(name) else {
                self.reaches_all = true;
                continue;
            };
            let qualifier = Qualifier::of(&table);
            self.writes.push(Write { table: table.name, qualifier, event: Event::Truncate, values: None });
        }
    }

    /// Adds the tables whose rows one statement may return or copy without locking them.
    fn add_reads(&mut self, scope: Scope<'_>, claims: &Claims) {
        let outline = scope.outline;
        let all = outline.cursor();

        // REFRESH MATERIALIZED VIEW and the functions of `RUN_QUERIES` run a query that the text does not show.
        self.reads_all |=
            all.is(0, "REFRESH") || all.indexes().any(|at| all.is_call(at) && all.is(at, RUN_QUERIES));
        // Collect the keywords by which a statement reads a table. MySQL's HANDLER and `COPY table TO` do so without FROM. `COPY
        // (statement) TO` reads only what that statement reads.
        let is_unparsed =
            |at: usize| all.is(at, "HANDLER") || all.is(at, "COPY") && !all.is_punct(at + 1, b'(');
        let is_keyword = |at: usize| all.is(at, "FROM JOIN TABLE UPDATE MERGE") || is_unparsed(at);

        // MySQL's `LOAD DATA … INTO TABLE` does not read that table.
        let names_loaded_table = |at: usize| all.is(0, "LOAD") && all.follows(at, "INTO");
        let keywords = Vec::from_iter(all.indexes().filter(|at| is_keyword(*at) && !names_loaded_table(*at)));

        // `COPY table FROM` has the keyword too, but it loads a file and reads no table. `find` looks only outside parentheses,
        // so it ignores the FROM of `COPY (SELECT … FROM t) TO`.
        let only_loads = all.is(0, "COPY") && all.find("FROM").is_some();
        if keywords.is_empty() || only_loads {
            return;
        }

        // Without a complete outline, any name may be a table that is read.
        let Some(blocks) = blocks_covering(outline, &keywords) else {
            for name in dotted_names(all) {
                match Search::anywhere(name) {
                    Some(search) => self.reads.push(search),
                    None => self.reads_all = true,
                }
            }
            return;
        };
        for block in blocks {
            for source in &block.sources {
                // Leave out the tables whose rows are locked, since those have their own wait.
                if is_claimed(outline, blocks, block, source) || is_locked(outline, block, source) {
                    continue;
                }

                // Skip derived tables and common table expressions. Their own blocks have the real tables.
                let Some(name) = source.table().filter(|name| outline.common_table(name).is_none()) else {
                    continue;
                };
                let Some(mut search) = Search::anywhere(outline.part(name)) else {
                    self.reads_all = true;
                    continue;
                };
                search.restriction = SourceUse { scope, block, source }.restriction_of_read();

                // `claimed_columns` are those that the condition equates with the result of a claim.
                search.claimed_columns = claims.columns(outline, block, &search.name);
                search.variables = shadowed_variables(scope, &search);
                self.reads.push(search);
            }
        }
    }

    /// Adds the search on one table of a block. If the block writes that table, it also adds the write.
    fn add_source(&mut self, used: SourceUse<'_>, claims: &Claims) {
        let SourceUse { scope, block, source } = used;
        let is_target = is_target(scope.outline, block, source);
        let Some(name) =
            source.table().filter(|name| is_target || scope.outline.common_table(name).is_none())
        else {
            return;
        };
        let Some(mut search) = Search::anywhere(scope.outline.part(name)) else {
            self.reaches_all = true;
            return;
        };
        search.restriction = used.restriction();
        search.claimed_columns = claims.columns(scope.outline, block, &search.name);
        search.variables = shadowed_variables(scope, &search);
        if locks_each_match(scope.outline, block, source) {
            search.row_use = RowUse::Locked;
        }

        // Record the write, so that the table's triggers are followed. A MERGE may insert, update and delete.
        match block.verb {
            Verb::Update | Verb::Delete if is_target => {
                let event = if block.verb == Verb::Update { Event::Update } else { Event::Delete };
                self.writes.push(Write {
                    table: search.name.clone(),
                    qualifier: Qualifier::of(&search),
                    event,
                    values: unchanged_values(used, &search),
                });
            }
            Verb::Merge if is_target => self.fire_all(&search.name, &Qualifier::of(&search)),
            _ => {}
        }
        self.searches.push(search);
    }

    /// Adds the writes of an INSERT. It is also a search if an existing row may change what it does.
    fn add_insert(&mut self, scope: Scope<'_>, block: &Block, insert: &Insert, duplicates: Duplicates) {
        let Some(mut search) = Search::anywhere(scope.outline.part(&insert.table)) else {
            self.reaches_all = true;
            return;
        };

        // Record a write for each kind of trigger that may fire. REPLACE may also delete a row, and an upsert may update one.
        // `values` has the listed rows, if the statement has such a list.
        let values = InsertedValues::of(scope, insert);
        let write = |event, values| Write {
            table: search.name.clone(),
            qualifier: Qualifier::of(&search),
            event,
            values,
        };
        self.writes.push(write(Event::Insert, values.clone()));
        if block.verb == Verb::Replace {
            self.writes.push(write(Event::Delete, None));
        }
        let is_upsert = !block.assignments.is_empty();
        if is_upsert {
            self.writes.push(write(Event::Update, None));
        }

        // An INSERT that skips a duplicate depends on the existing row. InnoDB locks that row, so the proxy finds it when it
        // checks the rows that the transaction has locked.
        if scope.outline.cursor().dialect().locks_duplicates() {
            // MySQL's upsert still needs a search if the table has several unique keys. When it meets a row by one key, it does
            // not lock a row that conflicted by another key until an undecided change. The search covers the rows that conflict
            // with the listed `values`, and the empty `target` stands for any unique key.
            if is_upsert {
                search.conflict =
                    values.map(|values| Conflict { values, target: BTreeSet::new(), has_condition: false });
                self.searches.push(Search { row_use: RowUse::Locked, needs_several_keys: true, ..search });
            }
            return;
        }

        // PostgreSQL does not lock a skipped duplicate, and so needs a search. It skips one with `DO NOTHING`, with `DO UPDATE …
        // WHERE`, and in an exception handler.
        let skipping_clause =
            insert.on_conflict.as_ref().filter(|clause| !clause.updates || clause.is_conditional);
        let target = match (skipping_clause, duplicates) {
            (None, Duplicates::Fail) => return,
            // Only the key that ON CONFLICT names counts. If it has no list of plain columns, the empty set stands for any key.
            (Some(clause), Duplicates::Fail) => {
                plain_columns(scope.outline.part(&clause.target)).unwrap_or_default()
            }
            // Every unique key counts.
            (_, Duplicates::MayBeHandled) => BTreeSet::new(),
        };
        let has_condition = skipping_clause.is_some_and(|clause| clause.updates);
        search.conflict = values.map(|values| Conflict { values, target, has_condition });
        self.searches.push(search);
    }

    /// Adds each name that may call a routine, with its arguments.
    fn add_calls(&mut self, scope: Scope<'_>) {
        let all = scope.outline.cursor();
        let has_tables =
            scope.outline.blocks().is_ok_and(|blocks| blocks.iter().any(|block| !block.sources.is_empty()));
        for at in all.indexes().filter(|at| all.is_name(*at) && !all.is_punct(at + 1, b'.')) {
            // `at` is the last part of a dotted name, and `first` is its first part.
            let first = (0..=at).rev().step_by(2).find(|part| !all.follows_punct(*part, b'.')).unwrap_or(0);
            let is_qualified = first < at;
            let is_procedure = all.follows(first, "CALL");
            let is_explicit_call = all.is_call(at) || is_procedure;

            // On PostgreSQL, `bill.total` may call `total(bill)`.
            let may_be_row_function = all.dialect().has_row_values() && is_qualified;
            if !is_explicit_call && !may_be_row_function {
                continue;
            }
            let Some(name) = all.lower_name(at) else { continue };
            let items = all.inside(at + 1).map(Cursor::items).unwrap_or_default();

            // On PostgreSQL a column wins over a variable of the same name. So a plain name passes no value if the statement has
            // tables.
            let argument = |item: &Cursor<'_>| {
                let may_be_column =
                    has_tables && item.is_name(0) && item.len() == 1 && item.dialect().may_prefer_columns();
                scope.operand(*item).filter(|_| !may_be_column)
            };
            let names = items
                .iter()
                .flat_map(|item| item.indexes().filter_map(|at| folded_name(item.dotted_name(at))));
            let passed = if is_procedure { names.collect() } else { Vec::new() };

            // In a call, the part before the name is a schema. In `bill.total` it is a table, so the name has no schema.
            let qualifier = if is_qualified && is_explicit_call {
                all.lower_name(at - 2).map_or(Qualifier::Unknown, Qualifier::Schema)
            } else {
                Qualifier::Absent
            };
            self.calls.push(Call {
                name,
                qualifier,
                arguments: items.iter().map(argument).collect(),
                passed,
            });
        }
    }

    /// Adds a write of each kind to this table, so that all its triggers are followed.
    fn fire_all(&mut self, table: &str, qualifier: &Qualifier) {
        self.writes.extend(Event::ALL.map(|event| Write {
            table: table.to_lowercase(),
            qualifier: qualifier.clone(),
            event,
            values: None,
        }));
    }
}

/// What a duplicate key does to the code.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Duplicates {
    /// The statement fails. The client gets the error, and the proxy checks that error.
    Fail,
    /// An exception handler may go on without the row.
    MayBeHandled,
}

/// The outline's blocks, if each of these tokens lies in one. Otherwise the parser has missed a part of the statement.
fn blocks_covering<'o>(outline: &'o Outline<'_>, keywords: &[usize]) -> Option<&'o [Block]> {
    let blocks = outline.blocks().ok()?;
    let is_covered = |at: &usize| {
        blocks.iter().any(|block| {
            block.span.contains(at) || block.locking.iter().any(|clause| clause.span.contains(at))
        })
    };
    keywords.iter().all(is_covered).then_some(blocks)
}

/// Each name among the tokens, together with the parts that dots join to it, such as `shop.orders`.
fn dotted_names(all: Cursor<'_>) -> impl Iterator<Item = Cursor<'_>> {
    let starts = all.indexes().filter(move |at| all.is_name(*at) && !all.follows_punct(*at, b'.'));
    starts.map(move |at| all.dotted_name(at))
}

/// The names in a list such as `(a, b)`. `None` if there is no list, or if it has an expression.
fn plain_columns(list: Cursor<'_>) -> Option<BTreeSet<String>> {
    let name = |column: Cursor<'_>| column.name(0).filter(|_| column.len() == 1);
    list.tuple()?.into_iter().map(name).collect()
}

/// Whether the block locks all rows that it uses of this source: it is the only table of a locking read, or the target of a
/// write. The target of a MERGE or of a MySQL join is also read.
fn is_locked(outline: &Outline<'_>, block: &Block, source: &Source) -> bool {
    let is_only_source = block.sources.len() == 1;
    if is_only_source && !block.locking.is_empty() {
        return true;
    }
    let is_written =
        block.verb.writes() && block.verb != Verb::Merge && std::ptr::eq(source, &block.sources[0]);
    is_written && (is_only_source || !outline.may_assign_joined_tables())
}

/// Whether the block locks each row that it finds in this source, which makes its search `RowUse::Locked`. The statement then
/// notices a change that has made a row match, and can miss only a row that no longer matches. Otherwise both kinds of change
/// matter.
fn locks_each_match(outline: &Outline<'_>, block: &Block, source: &Source) -> bool {
    // In a MERGE or a join, a row that matches may keep another from being written or inserted.
    if block.verb == Verb::Merge {
        return false;
    }
    let is_target = is_target(outline, block, source);
    if block.sources.len() == 1 {
        return is_target || !block.locking.is_empty();
    }

    // So in a join, the table must certainly be the one written. That is PostgreSQL's first table, or the only table in a MySQL
    // inner join with derived tables or functions.
    let is_only_table = block
        .sources
        .iter()
        .all(|other| other.join == Join::Inner && (other.table().is_none() || std::ptr::eq(other, source)));
    is_target && (is_only_table || !outline.may_assign_joined_tables())
}

/// Whether a block may write this source. On MySQL, an UPDATE or DELETE may change any table of its join. On PostgreSQL it changes
/// only the first.
fn is_target(outline: &Outline<'_>, block: &Block, source: &Source) -> bool {
    block.verb.writes() && (outline.may_assign_joined_tables() || std::ptr::eq(source, &block.sources[0]))
}

/// The plain names that the search's condition takes for variables, although a column of the same name would win. That is so only
/// on PostgreSQL. Once the table's columns are known, `Search::on` drops the condition if one of them has such a name.
fn shadowed_variables(scope: Scope<'_>, search: &Search) -> BTreeSet<String> {
    let columns_win = scope.outline.cursor().dialect().may_prefer_columns();
    let names = search.restriction.predicate.variables().into_iter();
    names.filter(|name| columns_win && !name.contains(['.', '$'])).collect()
}

/// The values that every row of an UPDATE or DELETE has both before and after it, as one row. `None` if none is known.
///
/// `UPDATE t SET b = 2 WHERE a = 1 AND b = 1` gives `a = 1`. The table's triggers can then use that constant for `OLD.a` and
/// `NEW.a`.
fn unchanged_values(used: SourceUse<'_>, search: &Search) -> Option<InsertedValues> {
    let all = used.scope.outline.cursor();
    let assigned = used.block.assignments.iter().flat_map(|assignment| &assignment.columns);
    let assigned: Vec<String> = assigned.map(|at| all.lower_name(*at)).collect::<Option<_>>()?;
    let equalities = search
        .restriction
        .predicate
        .conjuncts()
        .filter(|(column, _)| !assigned.contains(&column.to_lowercase()));
    let mut columns = Vec::new();
    let mut row = Vec::new();
    for (column, test) in equalities {
        if let Some(value) = test.only_value() {
            columns.push(column.to_owned());
            row.push(Some(value.clone()));
        }
    }

    // If a variable in the condition may really be a column (`search.variables`), the equalities are not certain.
    if columns.is_empty() || !search.variables.is_empty() {
        return None;
    }
    Some(InsertedValues { columns, rows: vec![row] })
}
