//! A statement that can be sent as text, or prepared with bound values.

/// A value as a driver binds it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Param {
    /// NULL.
    Null,
    /// Characters.
    Text(String),
    /// Bytes.
    Bytes(Vec<u8>),
    /// A number.
    Int(i64),
    /// An unsigned integer.
    UInt(u64),
    /// A floating-point number.
    Double(f64),
}

/// A value in both forms.
#[derive(Clone, Debug)]
pub(crate) struct Value {
    /// As a literal.
    pub sql: String,
    /// Its expression in a prepared statement, with `?` as the placeholder.
    pub place: String,
    /// The bound value.
    pub param: Param,
}

/// A statement.
#[derive(Clone, Debug)]
pub(crate) struct Statement {
    /// Its category, for the statistics.
    pub kind: &'static str,
    /// Its text, with `\u{1}number\u{2}` for each value.
    pub template: String,
    /// The values.
    pub values: Vec<Value>,
    /// Whether it is prepared.
    pub prepared: bool,
    /// Whether it is nondeterministic, so that only its rollback can be checked.
    pub nondeterministic: bool,
    /// The data for COPY FROM STDIN.
    pub data: Option<String>,
}

impl Statement {
    /// A statement without values.
    pub(crate) fn plain(kind: &'static str, text: impl Into<String>) -> Self {
        let template = text.into();
        Self { kind, template, values: Vec::new(), prepared: false, nondeterministic: false, data: None }
    }

    /// Whether it changes rows.
    pub(crate) fn writes(&self) -> bool {
        !["control", "select"].contains(&self.kind)
    }

    /// With the values in the text.
    pub(crate) fn text(&self) -> String {
        self.fill(|value| value.sql.clone())
    }

    /// With placeholders, and the values in placeholder order.
    pub(crate) fn bound(&self, place: impl Fn(usize) -> String) -> (String, Vec<Param>) {
        let mut params = Vec::new();
        let text = self.fill(|value| {
            params.push(value.param.clone());
            value.place.replacen('?', &place(params.len()), 1)
        });
        (text, params)
    }

    fn fill(&self, mut each: impl FnMut(&Value) -> String) -> String {
        let mut parts = self.template.split('\u{1}');
        let mut text = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (number, rest) = part.split_once('\u{2}').expect("a place ends");
            let number: usize = number.parse().expect("a place is a number");
            text += &each(&self.values[number]);
            text += rest;
        }
        text
    }
}
