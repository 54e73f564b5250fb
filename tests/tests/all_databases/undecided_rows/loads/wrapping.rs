//! The text around a reader's statement, which must not change the statement's effect.

use atone_tests::servers::Kind;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wrapping {
    Bare,
    /// The statement follows a read in one text.
    AfterRead,
    /// The statement follows a write to another table in one text.
    AfterWrite,
    /// SQL's `PREPARE` and `EXECUTE`. See [`SqlPrepared`].
    Executed,
    /// A plain read is the query of a `WITH`. Other statements stay bare.
    InWith,
    /// `SET STATEMENT … FOR`, as MariaDB's drivers send a timeout.
    StatementTimeout,
}

impl Wrapping {
    pub(crate) fn all(kind: Kind) -> Vec<Self> {
        let mut all = vec![Self::Bare, Self::AfterRead, Self::AfterWrite, Self::Executed, Self::InWith];
        if kind == Kind::Maria {
            all.push(Self::StatementTimeout);
        }
        all
    }

    /// Whether a driver can prepare the wrapped text.
    pub(crate) fn fits_binary_protocol(self) -> bool {
        match self {
            Self::Bare | Self::InWith | Self::StatementTimeout => true,
            Self::AfterRead | Self::AfterWrite | Self::Executed => false,
        }
    }

    /// The wrapped text. It returns the same rows as the statement.
    pub(crate) fn apply(self, sql: &str) -> String {
        let is_plain_read = sql.starts_with("SELECT") && !sql.ends_with("FOR UPDATE");
        match self {
            Self::AfterRead => format!("SELECT 1 LIMIT 0; {sql}"),
            Self::AfterWrite => format!("UPDATE item SET visits = visits + 1 WHERE nr = 3; {sql}"),
            Self::InWith if is_plain_read => format!("WITH fetched AS ({sql}) SELECT * FROM fetched"),
            Self::StatementTimeout => format!("SET STATEMENT max_statement_time=60 FOR {sql}"),
            Self::Bare | Self::Executed | Self::InWith => sql.to_owned(),
        }
    }
}

/// A statement for SQL's `PREPARE` and `EXECUTE`.
pub(crate) struct SqlPrepared {
    kind: Kind,
    pub text: String,
    arguments: Vec<String>,
}

impl SqlPrepared {
    /// The values in braces stay in the text.
    pub(crate) fn with_literals(kind: Kind, sql: &str) -> Self {
        Self { kind, text: sql.replace(['{', '}'], ""), arguments: Vec::new() }
    }

    /// The values in braces become arguments.
    pub(crate) fn with_parameters(kind: Kind, sql: &str) -> Self {
        let mut text = String::new();
        let mut arguments = Vec::new();
        for (position, part) in sql.split(['{', '}']).enumerate() {
            if position % 2 == 0 {
                text += part;
                continue;
            }
            arguments.push(part.to_owned());
            text += &if kind.is_postgres() { format!("${}", arguments.len()) } else { "?".to_owned() };
        }
        Self { kind, text, arguments }
    }

    pub(crate) fn prepare(&self, number: usize) -> String {
        if self.kind.is_postgres() {
            format!("PREPARE statement_{number} AS {}", self.text)
        } else {
            format!("PREPARE statement_{number} FROM '{}'", self.text.replace('\'', "''"))
        }
    }

    /// The script that executes it.
    pub(crate) fn execute(&self, number: usize) -> String {
        let execute = format!("EXECUTE statement_{number}");
        if self.arguments.is_empty() {
            return execute;
        }
        if self.kind.is_postgres() {
            return format!("{execute}({})", self.arguments.join(", "));
        }
        // MySQL takes only variables as arguments.
        let variables =
            Vec::from_iter((0..self.arguments.len()).map(|position| format!("@argument_{position}")));
        let assignments =
            variables.iter().zip(&self.arguments).map(|(name, value)| format!("{name} = {value}"));
        format!("SET {} | {execute} USING {}", Vec::from_iter(assignments).join(", "), variables.join(", "))
    }
}
