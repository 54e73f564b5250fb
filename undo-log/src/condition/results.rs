//! What an item of a select list does with the values of its columns.

use super::{RESERVED, TableDefinition};
use crate::{
    outline::is_subquery,
    table::ColumnKind,
    token::{Cursor, Span},
};

/// The functions whose result has the text of each argument: those that build JSON, an array or a row.
const CONSTRUCTORS: &str = "ARRAY ARRAY_AGG ARRAY_TO_JSON JSON_AGG JSON_ARRAY JSON_ARRAYAGG JSON_BUILD_ARRAY JSON_BUILD_OBJECT \
    JSON_OBJECT JSON_OBJECT_AGG JSON_OBJECTAGG JSONB_AGG JSONB_BUILD_ARRAY JSONB_BUILD_OBJECT JSONB_OBJECT_AGG ROW ROW_TO_JSON \
    TO_JSON TO_JSONB";
/// The types to which a cast keeps the text of an integer, a UUID or a string, unless it has a length.
const TEXT_TYPES: &str = "BIGINT CHAR INT INT4 INT8 INTEGER JSON JSONB SIGNED TEXT UNSIGNED UUID VARCHAR";
/// The functions whose result does not show the single values of their arguments.
const SUMMARIES: &str = "AVG BIT_AND BIT_OR BIT_XOR BOOL_AND BOOL_OR COUNT EVERY EXISTS MAX MIN STD STDDEV STDDEV_POP STDDEV_SAMP \
    SUM VAR_POP VAR_SAMP VARIANCE";
/// The clauses after an aggregate or window function, which only choose and order its rows.
const CALL_CLAUSES: &str = "FILTER OVER";

/// How well a value can be recognized where it arrives, from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Form {
    /// It has the stored bytes.
    Same,
    /// It is the value of another column that is equal under the same rules. Its case or its size may differ.
    Equal,
    /// Its text is within that of a larger value, such as a JSON object.
    Within,
    /// It has been changed in a way that is not known.
    Computed,
}

impl Form {
    /// The form after a further step.
    pub(super) fn then(self, next: Self) -> Self {
        match (self, next) {
            // A collation may take two letters for equal, and the larger value does not tell which of its letters matter.
            (Self::Equal, Self::Within) => Self::Computed,
            _ => self.max(next),
        }
    }

    /// The form of `one = other`, each of which is a table's column or else computed.
    pub(super) fn of_equality(
        one: Option<(TableDefinition<'_>, usize)>,
        other: Option<(TableDefinition<'_>, usize)>,
    ) -> Self {
        let (Some((one, at)), Some((other, other_at))) = (one, other) else { return Self::Computed };
        if one.collation(at) != other.collation(other_at)
            || one.table.storage(at) != other.table.storage(other_at)
        {
            return Self::Computed;
        }
        let kinds = [&one.table.columns[at].kind, &other.table.columns[other_at].kind];
        let are_among = |types: &[&str]| kinds.iter().all(|kind| kind.is_postgres_type(types));
        let is_bytewise = matches!(kinds[0], ColumnKind::Number | ColumnKind::Binary | ColumnKind::Name)
            || are_among(&["int2", "int4", "int8", "uuid"]);
        if kinds[0] == kinds[1] && is_bytewise
            || are_among(&["text", "varchar"]) && one.collation(at).is_none()
        {
            Self::Same
        } else if kinds[0] == kinds[1]
            || are_among(&["int2", "int4", "int8"])
            || kinds.iter().all(|kind| kind.is_mysql_text())
        {
            Self::Equal
        } else {
            Self::Computed
        }
    }
}

/// The outermost structure of an expression.
pub(super) enum Expression<'a> {
    /// A dotted name.
    Column(Cursor<'a>),
    /// `*`, perhaps after a qualifier.
    Star(Option<String>),
    Query(Span),
    /// It has the values of these parts, in the worse of the two forms. A part without a form does not show in it.
    Of(Vec<(Cursor<'a>, Option<Form>)>, Form),
}

impl<'a> Expression<'a> {
    pub(super) fn of(mut tokens: Cursor<'a>) -> Self {
        while let Some(inner) = tokens.enclosed() {
            if is_subquery(inner) {
                return Self::Query(inner.span());
            }
            tokens = inner;
        }
        let length = tokens.len();
        if tokens.is_dotted_name() {
            return Self::Column(tokens);
        } else if length > 0
            && tokens.is_punct(length - 1, b'*')
            && (length == 1 || tokens.follows_punct(length - 1, b'.'))
        {
            return Self::Star(length.checked_sub(3).and_then(|at| tokens.name(at)));
        }
        match constructed_from(tokens) {
            Some(parts) => Self::Of(parts, Form::Within),
            None => Self::Of(operands(tokens), Form::Computed),
        }
    }
}

/// The parts of a row, an array, a JSON value or a cast.
fn constructed_from(tokens: Cursor<'_>) -> Option<Vec<(Cursor<'_>, Option<Form>)>> {
    let shown = |part| (part, Some(Form::Within));
    let length = tokens.len();
    if tokens.items().len() > 1 {
        return Some(tokens.items().into_iter().map(shown).collect());
    } else if length > 3 && tokens.is_operator(length - 3, b"::") && tokens.is(length - 1, TEXT_TYPES) {
        return Some(vec![shown(tokens.before(length - 3))]);
    }

    // The name of a call, its arguments, and perhaps FILTER and OVER.
    let open = tokens.end_of_name(0) + 1;
    let end = tokens.next(open);
    let rest = tokens.skip(end);
    let is_clause = |at: usize| rest.is(at, CALL_CLAUSES) || rest.follows(at, CALL_CLAUSES);
    if !tokens.is_name(0) || !tokens.is_any_punct(open, b"([") || !rest.top_level().all(is_clause) {
        return None;
    }
    let inner = tokens.part(open + 1..end - 1);
    if tokens.is(0, "CAST") {
        let keyword = inner.find("AS").filter(|at| at + 2 == inner.len() && inner.is(at + 1, TEXT_TYPES))?;
        return Some(vec![shown(inner.before(keyword))]);
    } else if tokens.is(0, "ARRAY") && is_subquery(inner) {
        return Some(vec![shown(tokens.part(open..end))]);
    } else if !tokens.spells(open - 1, CONSTRUCTORS) && !tokens.is(0, "COALESCE IFNULL") {
        return None;
    }
    let order = inner.find("ORDER").unwrap_or(inner.len());
    let mut parts = Vec::from_iter(inner.before(order).after("DISTINCT").items().into_iter().map(shown));
    if tokens.is(0, "COALESCE IFNULL") {
        // A later argument shows only where the first is NULL.
        parts.iter_mut().skip(1).for_each(|(_, form)| *form = Some(Form::Computed));
    }
    parts.extend([(inner.skip(order), None), (rest, None)]);
    Some(parts)
}

/// The names and parentheses at the top level of any other expression.
fn operands(tokens: Cursor<'_>) -> Vec<(Cursor<'_>, Option<Form>)> {
    let mut parts = Vec::new();
    for at in tokens.top_level() {
        let is_hidden = at > 0 && (tokens.spells(at - 1, SUMMARIES) || tokens.follows(at, CALL_CLAUSES));
        let form = (!is_hidden).then_some(Form::Computed);
        if tokens.is_punct(at, b'(') {
            parts.push((tokens.part(at..tokens.next(at)), form));
        } else if tokens.is_punct(at, b'[') {
            parts.push((tokens.part(at + 1..tokens.next(at) - 1), form));
        } else if tokens.is_name(at) && !tokens.follows_punct(at, b'.') && !tokens.is(at, RESERVED) {
            let last = tokens.end_of_name(at);
            let star = if tokens.is_punct(last + 1, b'.') && tokens.is_punct(last + 2, b'*') { 2 } else { 0 };
            if !tokens.is_call(last) && !tokens.follows_punct(at, b':') {
                parts.push((tokens.part(at..last + 1 + star), Some(Form::Computed)));
            }
        }
    }
    parts
}

/// Splits an item of a select list into its expression and its name. The name is `None` if the server chooses it.
pub(super) fn named_item(item: Cursor<'_>) -> (Cursor<'_>, Option<String>) {
    let last = item.len().saturating_sub(1);
    if item.follows(last, "AS") {
        return (item.before(last - 1), item.name(last));
    }
    let ends_operand = |at: usize| {
        item.is_value(at)
            || item.is_any_punct(at, b")]")
            || item.is(at, "END NULL")
            || item.is_name(at) && !item.is(at, RESERVED)
    };
    if last > 0 && item.is_name(last) && !item.is(last, RESERVED) && ends_operand(last - 1) {
        return (item.before(last), item.name(last));
    }
    (item, item.unwrapped().last_name().filter(|_| item.unwrapped().is_dotted_name()))
}
