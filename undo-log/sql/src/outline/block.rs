//! The parts of an outline, which is the parsed structure of a statement: its query blocks, with their tables, conditions and
//! clauses.
//!
//! The types store no text. A [`Span`] is a range of token indexes, and a `usize` is one such index, unless its comment says
//! otherwise. Both refer to the tokens of [`super::Outline::cursor`].

use crate::token::Span;

/// One SELECT, TABLE, VALUES, INSERT, UPDATE, DELETE or MERGE, without the WITH clause before it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Block {
    /// What it does.
    pub verb: Verb,
    /// From its verb to its end.
    pub span: Span,
    /// It stands beside UNION, EXCEPT or INTERSECT without parentheses of its own. Its ORDER BY and LIMIT then concern the result of
    /// that set operation.
    pub is_operand: bool,
    /// The keywords after the verb, such as DISTINCT or IGNORE.
    pub modifiers: Span,
    /// The items of its select list or of its RETURNING clause.
    pub results: Vec<Span>,
    /// The tables that it reads, updates or deletes from. The target of an INSERT is in `insert`.
    pub sources: Vec<Source>,
    /// The sources with their joins, as written. On PostgreSQL, a write's further tables after FROM or USING are not included.
    pub tables: Span,
    /// A join is in parentheses, or two join conditions follow each other. The right side of a join may then have several sources.
    pub has_nested_joins: bool,
    /// Its clauses, in order.
    pub clauses: Vec<Clause>,
    /// The parts of its WHERE clause that AND joins.
    pub conjuncts: Vec<Conjunct>,
    /// The SET list of an UPDATE, or of an upsert's update.
    pub assignments: Vec<Assignment>,
    /// Its locking clauses, also those that follow the parentheses around it.
    pub locking: Vec<LockClause>,
    /// MySQL's `DELETE a, b FROM …` and `DELETE FROM a, b USING …`: the last part of each target's name.
    pub deleted: Vec<usize>,
    /// The further parts of an INSERT or REPLACE.
    pub insert: Option<Box<Insert>>,
}

impl Block {
    pub(super) fn new(verb: Verb, span: Span) -> Self {
        let nothing = span.start + 1..span.start + 1;
        Self { verb, span, modifiers: nothing.clone(), tables: nothing, ..Self::default() }
    }

    /// The name of the table that an INSERT writes, or else of the first source, with the token that qualifies its columns.
    pub fn target(&self) -> Option<(&Span, usize)> {
        match &self.insert {
            Some(insert) => Some((&insert.table, insert.alias.unwrap_or(insert.table.end - 1))),
            None => self.sources.first().and_then(|source| source.table().zip(source.reference())),
        }
    }

    /// The first clause of this kind.
    pub fn clause(&self, kind: ClauseKind) -> Option<&Clause> {
        self.clauses.iter().find(|clause| clause.kind == kind)
    }

    /// The first clause that is of one of these kinds.
    pub fn first_clause(&self, kinds: &[ClauseKind]) -> Option<&Clause> {
        self.clauses.iter().find(|clause| kinds.contains(&clause.kind))
    }

    /// Where the first clause of one of these kinds begins, or else where the block ends.
    pub fn start_of(&self, kinds: &[ClauseKind]) -> usize {
        self.first_clause(kinds).map_or(self.span.end, |clause| clause.span.start)
    }

    /// Whether it has LIMIT or FETCH.
    pub fn has_limit(&self) -> bool {
        self.first_clause(&[ClauseKind::Limit, ClauseKind::Fetch]).is_some()
    }

    /// Whether one of its locking clauses has SKIP LOCKED.
    pub fn skips_locked(&self) -> bool {
        self.locking.iter().any(|clause| clause.wait == LockWait::SkipLocked)
    }
}

/// The first keyword of a block.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant is named after its keyword")]
pub enum Verb {
    /// SELECT, or PERFORM in a routine.
    #[default]
    Select,
    /// `TABLE t` or `COPY t TO`, which read all rows and columns.
    Table,
    Values,
    Insert,
    Replace,
    Update,
    Delete,
    Merge,
}

impl Verb {
    /// Whether the block changes rows.
    pub fn writes(self) -> bool {
        !matches!(self, Self::Select | Self::Table | Self::Values)
    }
}

/// A clause of a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Clause {
    /// Its keyword.
    pub kind: ClauseKind,
    /// All of it.
    pub span: Span,
    /// What follows its keywords.
    pub body: Span,
}

/// The keyword that begins a clause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant is named after its keyword")]
pub enum ClauseKind {
    Into,
    Set,
    From,
    Using,
    Where,
    GroupBy,
    Having,
    Window,
    OrderBy,
    Limit,
    Offset,
    Fetch,
    Procedure,
    /// FOR UPDATE and the like.
    Locking,
    Returning,
}

/// One item in a list of tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// What gives its rows.
    pub kind: SourceKind,
    /// Its alias.
    pub alias: Option<usize>,
    /// A list after the alias gives its columns other names.
    pub renames_columns: bool,
    /// It has LATERAL.
    pub is_lateral: bool,
    /// It has PARTITION or TABLESAMPLE, so that only some rows of the table count.
    pub is_partial: bool,
    /// MySQL's index hints, or the empty span where they would be.
    pub hints: Span,
    /// How it is joined to the sources before it.
    pub join: Join,
    /// The condition of that join.
    pub condition: JoinCondition,
    /// The index in [`Block::sources`] after the right side of that join. In `a LEFT JOIN (b JOIN c ON …) ON …`, it is 3 for `b`.
    pub joined_end: usize,
}

impl Source {
    /// The table of an INSERT.
    pub(crate) fn of_insert(insert: &Insert) -> Self {
        Self {
            kind: SourceKind::Table(insert.table.clone()),
            alias: None,
            renames_columns: false,
            is_lateral: false,
            is_partial: false,
            hints: 0..0,
            join: Join::Inner,
            condition: JoinCondition::None,
            joined_end: 0,
        }
    }

    /// Its dotted name, if it is a table, a view or a common table expression.
    pub fn table(&self) -> Option<&Span> {
        if let SourceKind::Table(name) = &self.kind { Some(name) } else { None }
    }

    /// The token that qualifies its columns: its alias, or the last part of a table's name.
    pub fn reference(&self) -> Option<usize> {
        self.alias.or_else(|| Some(self.table()?.end - 1))
    }

    /// Like [`Self::reference`], with the table's schema if that is written.
    pub fn full_reference(&self) -> Option<Span> {
        self.alias.map(|alias| alias..alias + 1).or_else(|| self.table().cloned())
    }
}

/// What gives a source's rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceKind {
    /// A table, view or common table expression with this dotted name.
    Table(Span),
    /// This query, without its parentheses.
    Derived(Span),
    /// A function, such as JSON_TABLE or `unnest`.
    Function,
}

/// The join operator before a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Join {
    /// An inner or cross join, a comma, or nothing before the first source.
    Inner,
    /// LEFT JOIN.
    Left,
    /// RIGHT JOIN.
    Right,
    /// FULL JOIN.
    Full,
}

/// The condition of a join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinCondition {
    /// It has none.
    None,
    /// ON, with the condition and its conjuncts.
    On(Span, Vec<Conjunct>),
    /// USING, with its list of columns.
    Using(Span),
    /// NATURAL.
    Natural,
}

impl JoinCondition {
    /// Whether it makes one column of two that have the same name.
    pub fn merges_columns(&self) -> bool {
        matches!(self, Self::Using(_) | Self::Natural)
    }
}

/// One operand of the AND operators of a condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conjunct {
    /// Its tokens, without parentheses around them.
    pub span: Span,
    /// Set if all of it compares a column with something.
    pub comparison: Option<Comparison>,
}

impl Conjunct {
    /// The dotted name of the column and the other side, if it is `column = value`.
    pub fn equality(&self) -> Option<(&Span, &Span)> {
        let comparison = self.comparison.as_ref().filter(|one| one.operator == Operator::Equal)?;
        Some((comparison.column()?, &comparison.value))
    }
}

/// A conjunct such as `t.id = 5`, `5 = id`, `(a, b) IN ((1, 2))` or `n > $1`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    /// The dotted name of the column, or those of a row of columns. If both sides are names, this is the left one.
    pub columns: Vec<Span>,
    /// How it compares.
    pub operator: Operator,
    /// The other side. It may be any expression whose operators bind more tightly than `=`, and may use columns too.
    pub value: Span,
}

impl Comparison {
    /// The column, unless it is a row of several.
    pub fn column(&self) -> Option<&Span> {
        self.columns.first().filter(|_| self.columns.len() == 1)
    }
}

/// The operator of a [`Comparison`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operator {
    /// `=`.
    Equal,
    /// IN, before a list or a query in parentheses.
    In,
    /// `= ANY` or `= SOME`, before an array or a query in parentheses.
    EqualsAny,
    /// `<`, `<=`, `>`, `>=`, `<>` or `<=>`, after the column.
    Other,
}

/// One item of a SET list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// All before the `=`. MySQL allows `table.column`, and PostgreSQL `column.field`, `column[1]` and `(a, b)`.
    pub target: Span,
    /// The columns that it assigns.
    pub columns: Vec<usize>,
    /// The expression.
    pub value: Span,
}

/// FOR UPDATE or a weaker lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockClause {
    /// All of it.
    pub span: Span,
    /// The kind of lock.
    pub strength: LockStrength,
    /// The dotted names after OF. Without any, it locks all sources.
    pub tables: Vec<Span>,
    /// What it does about a row that is locked.
    pub wait: LockWait,
}

/// The kind of a row lock, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockStrength {
    /// FOR KEY SHARE.
    KeyShare,
    /// FOR SHARE or LOCK IN SHARE MODE.
    Share,
    /// FOR UPDATE or FOR NO KEY UPDATE.
    Update,
}

/// What a locking clause does about a row that is locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockWait {
    /// It waits, on MariaDB perhaps for a given time.
    Wait,
    /// NOWAIT.
    NoWait,
    /// SKIP LOCKED.
    SkipLocked,
}

/// What only an INSERT or REPLACE has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Insert {
    /// The dotted name of its table.
    pub table: Span,
    /// PostgreSQL: the table's alias. MySQL: the alias of the new row.
    pub alias: Option<usize>,
    /// It has MySQL's PARTITION clause.
    pub has_partition: bool,
    /// Its column list, with the parentheses.
    pub columns: Option<Span>,
    /// PostgreSQL's `OVERRIDING … VALUE`.
    pub overriding: Option<Span>,
    /// The new rows.
    pub rows: InsertedRows,
    /// ON DUPLICATE KEY UPDATE or ON CONFLICT.
    pub on_conflict: Option<OnConflict>,
}

/// Where the rows of an INSERT come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InsertedRows {
    /// This list, which follows VALUES. A long one is abridged (see [`crate::token::LISTED`]).
    Values(Span),
    /// MySQL's `SET a = 1, b = 2`.
    Assigned(Vec<Assignment>),
    /// This query.
    Query(Span),
    /// PostgreSQL's DEFAULT VALUES.
    Defaults,
}

/// What an INSERT does about an existing row. Its SET list is [`Block::assignments`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OnConflict {
    /// PostgreSQL: the tokens between ON CONFLICT and DO.
    pub target: Span,
    /// It updates the row.
    pub updates: bool,
    /// Its update has a WHERE clause.
    pub is_conditional: bool,
}
