//! Parses control statements: `SELECT atone_begin(…)` and the other functions, and `SET atone.xid = …`. Only
//! the plain forms are accepted. Any other use is refused, so that a mistyped call never passes silently.

use super::{
    analyze::{Class, Tokens},
    fragment::{MarkerValue, Values},
};
use crate::{
    Unsupported,
    control::{Argument, Control, Function},
    token::{Kind, Token},
};

impl Tokens<'_> {
    /// Classifies the statement. Arguments are read as standard strings, so one that would differ is refused.
    pub fn classify_with(&self, standard_strings: bool) -> Class {
        let differs = |t: &Token| t.text(self.sql).starts_with(b"'") && t.text(self.sql).contains(&b'\\');
        match self.classify() {
            Class::Control(_) if !standard_strings && self.tokens.iter().any(differs) => {
                Class::Unsupported(Unsupported::control(
                    "a backslash in the argument of an atone function without standard_conforming_strings",
                ))
            }
            class => class,
        }
    }

    pub fn control(&self) -> Option<Result<Control, Unsupported>> {
        let named = |at: usize| {
            // Each of their names starts with `atone`, perhaps in quotes.
            let text = self.tokens.get(at)?.text(self.sql);
            text.strip_prefix(b"\"")
                .unwrap_or(text)
                .get(..5)
                .filter(|start| start.eq_ignore_ascii_case(b"atone"))?;
            self.name(at).filter(|n| *n == n.to_ascii_lowercase() && Function::named(n.as_bytes()).is_some())
        };
        if (self.is(0, "SET") || self.is(0, "RESET"))
            && let Some(at) = (1..self.tokens.len().min(4))
                .find(|at| self.name(*at).is_some_and(|n| n == "atone") && self.is_punct(at + 1, b'.'))
        {
            // The server stores these settings, and the proxy reads them when needed. SET LOCAL of the xid is a tag.
            let kept = self.name(at + 2).is_some_and(|name| {
                name == "lock_wait" || name == "isolation" || name == "xid" && self.is(1, "LOCAL")
            });
            return (!kept).then(|| self.set(at));
        }
        let at = (0..self.tokens.len()).find(|at| named(*at).is_some() && self.is_punct(at + 1, b'('))?;
        Some(self.call(at, &named(at)?))
    }

    /// `SET atone.xid = 'x'`, `SET atone.xid TO DEFAULT`, `RESET atone.xid`.
    fn set(&self, at: usize) -> Result<Control, Unsupported> {
        let wrong = || Unsupported::control("SET atone.xid with anything but one literal, '' or DEFAULT");
        if self.name(at + 2).as_deref() != Some("xid") {
            return Err(Unsupported::control(
                "an atone.* setting other than atone.xid, atone.lock_wait and atone.isolation",
            ));
        }
        let argument = match &self.tokens[at + 3..] {
            [] if self.is(0, "RESET") => Argument::Null,
            [eq, value] if eq.is_punct(self.sql, b'=') || eq.is_word(self.sql, "TO") => {
                self.literal(value).ok_or_else(wrong)?
            }
            _ => return Err(wrong()),
        };
        Ok(Control { function: Function::SetXid, arguments: vec![argument], column: None })
    }

    fn literal(&self, token: &Token) -> Option<Argument> {
        let text = std::str::from_utf8(token.text(self.sql)).ok()?;
        match token.kind {
            Kind::String => string(text).map(Argument::Text),
            Kind::Number => Some(Argument::Text(text.to_owned())),
            Kind::Param => text.get(1..)?.parse::<usize>().ok()?.checked_sub(1).map(Argument::Param),
            Kind::Word if ["NULL", "DEFAULT"].iter().any(|w| token.is_word(self.sql, w)) => {
                Some(Argument::Null)
            }
            Kind::Word | Kind::Quoted | Kind::Variable | Kind::Punct => None,
        }
    }

    /// Drivers that interpolate values put them in parentheses.
    fn without_parentheses<'t>(&self, mut part: &'t [Token]) -> &'t [Token] {
        while let [first, inner @ .., last] = part
            && first.is_punct(self.sql, b'(')
            && last.is_punct(self.sql, b')')
        {
            part = inner;
        }
        part
    }

    /// `SELECT f(…) [[AS] name]`; an argument may be cast.
    fn call(&self, at: usize, function: &str) -> Result<Control, Unsupported> {
        let wrong = || {
            Unsupported::control(format!(
                "{function}() anywhere but alone, as SELECT {function}(…) [AS name], with literals or parameters as arguments"
            ))
        };
        if at != 1 || !self.is(0, "SELECT") {
            return Err(wrong());
        }
        let mut depth = 0_i32;
        let closes = |n: &usize| {
            depth += i32::from(self.is_punct(*n, b'(')) - i32::from(self.is_punct(*n, b')'));
            depth == 0
        };
        let close = (at + 1..self.tokens.len()).find(closes).ok_or_else(wrong)?;
        let known = Function::named(function.as_bytes()).ok_or_else(wrong)?;
        let mut arguments = Vec::new();
        for part in self.tokens[at + 2..close].split(|t| t.is_punct(self.sql, b',')) {
            match self.without_parentheses(part) {
                [] if close == at + 2 => {}
                [value] => arguments.push(self.literal(value).ok_or_else(wrong)?),
                [value, a, b, cast @ ..]
                    if a.is_punct(self.sql, b':')
                        && b.is_punct(self.sql, b':')
                        && cast.iter().all(|t| t.kind == Kind::Word || t.is_punct(self.sql, b'.')) =>
                {
                    let is_bytea = known.takes_bytes(arguments.len())
                        && cast.last().is_some_and(|name| name.is_word(self.sql, "bytea"));
                    let argument =
                        if is_bytea { self.literal(value).and_then(as_bytea) } else { self.literal(value) };
                    arguments.push(argument.ok_or_else(wrong)?);
                }
                _ => return Err(wrong()),
            }
        }
        if !known.accepts(arguments.len()) {
            return Err(Unsupported::control(format!("{function}() with {} arguments", arguments.len())));
        }
        let column = match self.tokens.len() - close {
            1 => None,
            2 => Some(self.name(close + 1).ok_or_else(wrong)?),
            3 if self.is(close + 1, "AS") => Some(self.name(close + 2).ok_or_else(wrong)?),
            _ => return Err(wrong()),
        };
        Ok(Control { function: known, arguments, column })
    }
}

/// The call that one statement makes, given the `control` in its template.
///
/// `None` if one of its literals is not a plain argument. The analysis of the statement's own text then says what is wrong.
pub fn control_with_values(control: &Control, values: Values<'_>, standard_strings: bool) -> Option<Control> {
    let value = |marker: usize| match values.get(marker)? {
        MarkerValue::Number(written) if written.starts_with(['-', '+']) => None,
        MarkerValue::Number(written) => Some(Argument::Text(written.to_owned())),
        MarkerValue::String(written) if !standard_strings && written.contains('\\') => None,
        MarkerValue::String(written) => string(written).map(Argument::Text),
        MarkerValue::Null => Some(Argument::Null),
        MarkerValue::Parameter(index) => Some(Argument::Param(index)),
    };
    let argument = |argument: &Argument| match argument {
        Argument::Param(marker) => value(*marker),
        Argument::ByteaParam(marker) => as_bytea(value(*marker)?),
        Argument::Text(_) | Argument::Bytes(_) | Argument::Null => Some(argument.clone()),
    };
    let arguments = control.arguments.iter().map(argument).collect::<Option<_>>()?;
    Some(Control { function: control.function, arguments, column: control.column.clone() })
}

fn as_bytea(argument: Argument) -> Option<Argument> {
    match argument {
        Argument::Text(text) => parse_bytea(text.as_bytes()).map(Argument::Bytes),
        Argument::Param(at) => Some(Argument::ByteaParam(at)),
        Argument::Null | Argument::Bytes(_) | Argument::ByteaParam(_) => Some(argument),
    }
}

/// The value of a `bytea` in its hex or escape format. `None` if it is malformed.
pub fn parse_bytea(mut text: &[u8]) -> Option<Vec<u8>> {
    if let Some(digits) = text.strip_prefix(b"\\x") {
        let groups = digits.split(u8::is_ascii_whitespace).map(crate::decode_hex);
        return groups.collect::<Option<Vec<_>>>().map(|groups| groups.concat());
    }
    let mut bytes = Vec::with_capacity(text.len());
    loop {
        let (byte, rest) = match text {
            [] => return Some(bytes),
            [b'\\', b'\\', rest @ ..] => (b'\\', rest),
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', rest @ ..] => {
                ((high - b'0') << 6 | (middle - b'0') << 3 | (low - b'0'), rest)
            }
            [b'\\', ..] => return None,
            [byte, rest @ ..] => (*byte, rest),
        };
        bytes.push(byte);
        text = rest;
    }
}

/// The content of `'…'`, or of `E'…'` with the escapes that drivers write.
fn string(literal: &str) -> Option<String> {
    let escaped = literal.strip_prefix(['E', 'e']);
    let mut inner = escaped.unwrap_or(literal).strip_prefix('\'')?.strip_suffix('\'')?.chars();
    let mut text = String::new();
    while let Some(c) = inner.next() {
        text.push(match c {
            '\'' => inner.next().filter(|next| *next == '\'')?,
            '\\' if escaped.is_some() => match inner.next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                same @ ('\\' | '\'') => same,
                _ => return None,
            },
            c => c,
        });
    }
    Some(text)
}
