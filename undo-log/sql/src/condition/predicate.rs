//! [`Predicate`]: what a condition says about the rows of one table, as a tree of AND and OR over comparisons with constants.
//!
//! `WHERE shop = 7 AND (nr IN (1, 2) OR lower(name) = 'a')` becomes `shop = 7 AND (nr IN (1, 2) OR ?)`. The `?` is
//! [`Predicate::Unknown`], which may be true for any row. The tree has no NOT, so a row for which it is false fails the condition too.
//!
//! The proxy evaluates the predicate on the images of an undecided change. If it is false for them, the change cannot affect the
//! statement.

use super::ValueType;
use std::fmt;

/// A condition on the rows of one table.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Predicate {
    /// Anything that is not a comparison of one of the table's columns with constants.
    #[default]
    Unknown,
    /// All of these hold. Without any, it is true.
    All(Vec<Predicate>),
    /// At least one of these holds.
    Any(Vec<Predicate>),
    /// The column with this name passes this test.
    Column(String, Test),
}

/// A comparison of a column with constants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Test {
    /// `=` one value, or IN a list.
    In(Vec<Operand>),
    /// IN a long list of constants, given as its text. The lexer abridges such a list, so its operands are not available one by
    /// one.
    InLongList(String),
    /// PostgreSQL's `= ANY` of this array.
    InArray(Operand),
    /// `<`, `<=`, `>`, `>=` or `<>`.
    Compare(Comparator, Operand),
    /// BETWEEN these two.
    Between(Operand, Operand),
    /// IS NULL.
    IsNull,
    /// IS NOT NULL.
    IsNotNull,
}

/// The operator of [`Test::Compare`], with the column on its left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "each variant is named after its operator")]
pub enum Comparator {
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    NotEqual,
}

/// What a column is compared with.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operand {
    /// An expression that looks like a constant, such as `5`, `$1::int` or `UNHEX('00')`. The code for the dialect decides later
    /// whether it can tell the value.
    Constant {
        /// Its SQL. It keeps the statement's markers, such as `$1`, in place of the values of one run.
        text: String,
        /// The types of the parameters through which the constant has reached a routine or trigger. A type may change it, as an
        /// `INT` parameter does with the argument `1.5`. So the comparison counts only if each of these types holds the value
        /// unchanged.
        passed_as: Vec<ValueType>,
    },
    /// The name of a routine's parameter, or a trigger's `new.column`, whose value is not known. `Predicate::given` replaces it
    /// with a constant.
    Variable(String),
}

impl Operand {
    /// An expression that stands in the condition itself.
    pub fn constant(text: impl Into<String>) -> Self {
        Self::Constant { text: text.into(), passed_as: Vec::new() }
    }
}

impl Test {
    /// The operand, if this is `column = operand`.
    pub fn only_value(&self) -> Option<&Operand> {
        let Self::In(values) = self else { return None };
        values.first().filter(|_| values.len() == 1)
    }

    fn operands_mut(&mut self) -> Vec<&mut Operand> {
        match self {
            Self::In(values) => values.iter_mut().collect(),
            Self::InArray(value) | Self::Compare(_, value) => vec![value],
            Self::Between(low, high) => vec![low, high],
            Self::InLongList(_) | Self::IsNull | Self::IsNotNull => Vec::new(),
        }
    }
}

impl Predicate {
    /// The conjunction of these, in its simplest form.
    pub fn all(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut all = Vec::new();
        for part in parts {
            for conjunct in if let Self::All(inner) = part { inner } else { vec![part] } {
                // One unknown part is kept, since it says that a row which passes the rest may still fail the condition.
                if conjunct != Self::Unknown || !all.contains(&Self::Unknown) {
                    all.push(conjunct);
                }
            }
        }
        if all.len() == 1 { all.remove(0) } else { Self::All(all) }
    }

    /// The disjunction of these, in its simplest form.
    pub fn any(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut any = Vec::from_iter(parts);
        if any.contains(&Self::Unknown) {
            return Self::Unknown;
        }
        if any.len() == 1 { any.remove(0) } else { Self::Any(any) }
    }

    /// The predicate with each comparison replaced.
    pub fn map(&self, replace: &impl Fn(&str, &Test) -> Self) -> Self {
        match self {
            Self::Unknown => Self::Unknown,
            Self::All(parts) => Self::all(parts.iter().map(|part| part.map(replace))),
            Self::Any(parts) => Self::any(parts.iter().map(|part| part.map(replace))),
            Self::Column(column, test) => replace(column, test),
        }
    }

    /// The predicate in which each comparison that `is_kept` rejects has become unknown.
    pub fn keep(&self, is_kept: impl Fn(&str, &Test) -> bool) -> Self {
        self.map(&|column, test| {
            if is_kept(column, test) { Self::Column(column.to_owned(), test.clone()) } else { Self::Unknown }
        })
    }

    /// The predicate with each operand replaced by `value_of`, which gives values to variables. A comparison becomes unknown if
    /// that returns `None` for one of its operands.
    pub(crate) fn given(&self, value_of: impl Fn(&Operand) -> Option<Operand>) -> Self {
        self.map(&|column, test| {
            let mut test = test.clone();
            for operand in test.operands_mut() {
                let Some(value) = value_of(operand) else { return Self::Unknown };
                *operand = value;
            }
            Self::Column(column.to_owned(), test)
        })
    }

    /// The comparisons that every matching row passes.
    pub fn conjuncts(&self) -> impl Iterator<Item = (&str, &Test)> {
        let parts = if let Self::All(parts) = self { &parts[..] } else { std::slice::from_ref(self) };
        parts.iter().filter_map(|part| match part {
            Self::Column(column, test) => Some((column.as_str(), test)),
            Self::Unknown | Self::All(_) | Self::Any(_) => None,
        })
    }

    /// A weaker predicate with only the conjuncts `column = value`. An unknown part stands for all that is left out.
    pub fn equalities(&self) -> Self {
        let equalities = self.conjuncts().filter(|(_, test)| test.only_value().is_some());
        let equalities = equalities.map(|(column, test)| Self::Column(column.to_owned(), test.clone()));
        Self::all(equalities.chain([Self::Unknown]))
    }

    /// The names of the variables among its operands.
    pub(crate) fn variables(&self) -> Vec<String> {
        match self {
            Self::Unknown => Vec::new(),
            Self::All(parts) | Self::Any(parts) => parts.iter().flat_map(Self::variables).collect(),
            Self::Column(_, test) => {
                let name = |operand: &mut Operand| {
                    matches!(operand, Operand::Variable(_)).then(|| operand.to_string())
                };
                test.clone().operands_mut().into_iter().filter_map(name).collect()
            }
        }
    }

    /// The columns that it compares, as written.
    pub fn columns(&self) -> Vec<&str> {
        match self {
            Self::Unknown => Vec::new(),
            Self::All(parts) | Self::Any(parts) => parts.iter().flat_map(Self::columns).collect(),
            Self::Column(column, _) => vec![column],
        }
    }
}

impl fmt::Display for Operand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Constant { text, .. } | Self::Variable(text)) = self;
        f.write_str(text)
    }
}

/// As SQL, with `?` for what is unknown.
impl fmt::Display for Predicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let joined =
            |parts: &[Self], operator| Vec::from_iter(parts.iter().map(Self::to_string)).join(operator);
        let (column, test) = match self {
            Self::Unknown => return f.write_str("?"),
            Self::All(parts) if parts.is_empty() => return f.write_str("TRUE"),
            Self::All(parts) => return f.write_str(&joined(parts, " AND ")),
            Self::Any(parts) => return write!(f, "({})", joined(parts, " OR ")),
            Self::Column(column, test) => (column, test),
        };
        match test {
            Test::In(values) if values.len() == 1 => write!(f, "{column} = {}", values[0]),
            Test::In(values) => {
                write!(
                    f,
                    "{column} IN ({})",
                    Vec::from_iter(values.iter().map(Operand::to_string)).join(", ")
                )
            }
            Test::InLongList(_) => write!(f, "{column} IN (…)"),
            Test::InArray(array) => write!(f, "{column} = ANY ({array})"),
            Test::Compare(comparator, value) => {
                let sign = match comparator {
                    Comparator::Less => "<",
                    Comparator::LessOrEqual => "<=",
                    Comparator::Greater => ">",
                    Comparator::GreaterOrEqual => ">=",
                    Comparator::NotEqual => "<>",
                };
                write!(f, "{column} {sign} {value}")
            }
            Test::Between(low, high) => write!(f, "{column} BETWEEN {low} AND {high}"),
            Test::IsNull => write!(f, "{column} IS NULL"),
            Test::IsNotNull => write!(f, "{column} IS NOT NULL"),
        }
    }
}
