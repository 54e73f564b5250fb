//! Control statements: the `atone_*` functions and the xid variable. Each dialect parses them into these types.
//!
//! A session that is *bound* to a global transaction makes each of its local transactions a branch of it. A *target* is an HTTP
//! service or a broker that the coordinator calls.

use crate::{
    token::{Cursor, Dialect},
    unsupported::Unsupported,
};

/// A statement that the proxy executes itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Control {
    /// The operation.
    pub function: Function,
    /// Its arguments.
    pub arguments: Vec<Argument>,
    /// The result column's alias, if the statement gives one.
    pub column: Option<String>,
}

impl Control {
    /// Reads `SELECT function(arguments) [[AS] name]`. `at` is the index of the function's name. A call anywhere but directly
    /// after the leading SELECT is refused.
    ///
    /// The dialect supplies two readers. `argument` reads one argument, and is told whether that may be binary. `name` reads the
    /// alias. If either returns `None`, the statement is refused.
    pub(crate) fn of_call(
        tokens: Cursor<'_>,
        (at, function): (usize, Function),
        mut argument: impl FnMut(Cursor<'_>, bool) -> Option<Argument>,
        name: impl Fn(Cursor<'_>) -> Option<String>,
    ) -> Result<Self, Unsupported> {
        let wrong = || function.misplaced(tokens.dialect());

        if at != 1 || !tokens.is(0, "SELECT") {
            return Err(wrong());
        }

        // Read the arguments. An empty list would give one empty item.
        let list = tokens.inside(at + 1).ok_or_else(wrong)?;
        let items = if list.is_empty() { Vec::new() } else { list.items() };
        let mut arguments = Vec::new();
        for (position, item) in items.into_iter().enumerate() {
            arguments.push(argument(item, function.takes_bytes(position)).ok_or_else(wrong)?);
        }
        if !function.accepts(arguments.len()) {
            let what = format!("{}() with {} arguments", function.name(), arguments.len());
            return Err(Unsupported::control(what));
        }

        // After the closing parenthesis, only MySQL's `FROM DUAL`, an AS and one name may follow.
        let mut alias = tokens.skip(tokens.next(at + 1));
        if tokens.dialect() == Dialect::MySql && alias.is_phrase(0, "FROM DUAL") {
            alias = alias.skip(2);
        }
        if alias.len() == 2 && alias.is(0, "AS") {
            alias = alias.skip(1);
        }
        let column = match alias.len() {
            0 => None,
            1 => Some(name(alias).ok_or_else(wrong)?),
            _ => return Err(wrong()),
        };
        Ok(Self { function, arguments, column })
    }

    /// The name of the result column.
    pub fn column_name(&self) -> &str {
        self.column.as_deref().unwrap_or(match self.function {
            Function::Commit | Function::Rollback | Function::Status => "status",
            Function::Tcc => "token",
            Function::Barrier => "barrier",
            Function::Publish => "id",
            Function::Own => "owner",
            _ => "xid",
        })
    }
}

/// The operation of a [`Control`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Function {
    /// `atone_begin([name[, timeout_ms[, options]]])` begins a global transaction, and binds the session to it. The options are a
    /// text such as `'strict,owner=ID'`.
    Begin,
    /// `atone_create([name[, timeout_ms[, options]]])` begins one, and binds nothing.
    Create,
    /// `atone_xid()` returns the session's xid.
    Xid,
    /// `atone_join(xid)` binds the session to an existing transaction.
    Join,
    /// `atone_join_local(xid)` binds only the open local transaction.
    JoinLocal,
    /// `atone_leave()` unbinds the session.
    Leave,
    /// `atone_commit([xid])`
    Commit,
    /// `atone_rollback([xid])`
    Rollback,
    /// `atone_own(id)` announces that the session stands for an owner, the process that will decide a transaction. When an owner
    /// is gone, its transactions are rolled back.
    Own,
    /// `atone_status(xid)`
    Status,
    /// `atone_tcc(target, confirm_path, cancel_path[, payload[, headers]])` adds a try-confirm-cancel branch, in which a service
    /// reserves something. The coordinator calls one of the two paths after the decision.
    Tcc,
    /// `atone_barrier(token)` makes a service's handler safe against repeated and reordered calls.
    Barrier,
    /// `atone_publish(target, key, payload[, delay_ms])` stores a message for later delivery.
    Publish,
    /// `SET @atone_xid` or `SET atone.xid`: joins with a value, leaves without one.
    SetXid,
}

/// The functions that have a name.
const NAMES: [(&str, Function); 13] = [
    ("atone_begin", Function::Begin),
    ("atone_create", Function::Create),
    ("atone_join_local", Function::JoinLocal),
    ("atone_xid", Function::Xid),
    ("atone_join", Function::Join),
    ("atone_leave", Function::Leave),
    ("atone_commit", Function::Commit),
    ("atone_rollback", Function::Rollback),
    ("atone_own", Function::Own),
    ("atone_status", Function::Status),
    ("atone_tcc", Function::Tcc),
    ("atone_barrier", Function::Barrier),
    ("atone_publish", Function::Publish),
];

impl Function {
    /// Its name in SQL.
    pub(crate) fn name(self) -> &'static str {
        NAMES.into_iter().find(|(_, function)| *function == self).map_or("SET @atone_xid", |(name, _)| name)
    }

    /// The SQL function with this name, in any case.
    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        let found = NAMES.into_iter().find(|(known, _)| name.eq_ignore_ascii_case(known.as_bytes()));
        found.map(|(_, function)| function)
    }

    /// The refusal of a call that is not in the plain form.
    pub(crate) fn misplaced(self, dialect: Dialect) -> Unsupported {
        let name = self.name();
        let markers = if dialect == Dialect::MySql { "?" } else { "parameters" };
        Unsupported::control(format!(
            "{name}() anywhere but alone, as SELECT {name}(…) [AS name], with literals or {markers} as arguments"
        ))
    }

    /// Whether its arguments are stored or sent on, so that they must be read exactly.
    pub fn carries_data(self) -> bool {
        matches!(self, Self::Tcc | Self::Barrier | Self::Publish)
    }

    /// Whether the argument at this position may be any bytes. Only the payload of `atone_publish` may. All others are texts.
    pub fn takes_bytes(self, at: usize) -> bool {
        self == Self::Publish && at == 2
    }

    /// Whether it accepts this number of arguments.
    pub(crate) fn accepts(self, arguments: usize) -> bool {
        match self {
            Self::Begin | Self::Create => arguments <= 3,
            Self::Xid | Self::Leave => arguments == 0,
            Self::Join | Self::JoinLocal | Self::SetXid | Self::Barrier | Self::Status | Self::Own => {
                arguments == 1
            }
            Self::Tcc => matches!(arguments, 3..=5),
            Self::Publish => matches!(arguments, 3 | 4),
            Self::Commit | Self::Rollback => arguments <= 1,
        }
    }
}

/// An argument of a [`Control`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Argument {
    /// A string or number literal.
    Text(String),
    /// A binary literal, where the function [takes bytes](Function::takes_bytes).
    Bytes(Vec<u8>),
    /// NULL.
    Null,
    /// A parameter of a prepared statement, numbered from 0.
    Param(usize),
    /// PostgreSQL: such a parameter with a cast to `bytea`, where the function takes bytes.
    ByteaParam(usize),
}
