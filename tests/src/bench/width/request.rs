//! The four ways in which a client sends statements, and the transactions around them.
//!
//! | interface | PostgreSQL | MySQL | joins by |
//! |---|---|---|---|
//! | text | A Query | COM_QUERY | a tag |
//! | prepared | Bind, Execute and Sync | COM_STMT_EXECUTE | a tag, so that each transaction prepares it again |
//! | batched | Bind and Execute for each, and one Sync | One multi-statement text | `atone_join_local` |
//! | pipelined | Bind, Execute and Sync for each, without waiting | COM_STMT_EXECUTE for each, without waiting | `atone_join_local` |

use super::connection::{Connection, Definition, Reply, Results, Statement, UNNAMED, Value};
use super::system::System;
use super::{Decision, Side, Sides};
use crate::form::tagged;
use crate::servers::Kind;
use crate::{Failure, Result};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// How statements are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Interface {
    Text,
    Prepared,
    Batched,
    Pipelined,
}

impl Interface {
    pub(super) const ALL: [Self; 4] = [Self::Text, Self::Prepared, Self::Batched, Self::Pipelined];
    /// Those that send one statement.
    pub(super) const SINGLE: [Self; 2] = [Self::Text, Self::Prepared];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Prepared => "prepared",
            Self::Batched => "batched",
            Self::Pipelined => "pipelined",
        }
    }

    fn is_single(self) -> bool {
        Self::SINGLE.contains(&self)
    }

    /// The rows of the small and of the large input.
    pub(super) fn sizes(self) -> [usize; 2] {
        if self.is_single() { [1, 10_000] } else { [5, 300] }
    }

    /// What an input's size counts.
    pub(super) fn unit(self) -> &'static str {
        if self.is_single() { "row" } else { "statement" }
    }

    /// The statements for these ids: one for all of them, or one for each.
    pub(super) fn statements(
        self,
        ids: RangeInclusive<usize>,
        statement: impl Fn(RangeInclusive<usize>) -> Statement,
    ) -> Vec<Statement> {
        if self.is_single() { vec![statement(ids)] } else { ids.map(|id| statement(id..=id)).collect() }
    }
}

/// Statements that are encoded for one connection.
enum Request {
    Text(String),
    /// One execution of a statement that stays prepared.
    Prepared(Vec<u8>),
    /// One execution of a statement that is prepared with each transaction's tag.
    Tagged(Definition, Vec<u8>),
    /// Executions of a statement that stays prepared. Each element has one reply.
    Executions(Vec<Vec<u8>>),
    MultiStatement(String),
}

/// Whether the statements run in a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Through Atone they run in a global transaction, and through the relay in a local one that commits.
    Global(Decision),
    /// A single statement runs in autocommit, and several run in a local transaction.
    Local,
}

/// A connection that sends the same statements again and again.
pub(super) struct Sender {
    connection: Connection,
    request: Request,
    side: Side,
    scope: Scope,
}

impl Sender {
    /// Connects on both sides. Several statements must differ only in their values.
    pub(super) async fn both(
        system: &System,
        interface: Interface,
        scope: Scope,
        statements: &[Statement],
    ) -> Result<Sides<Self>> {
        let open = async |side| {
            let mut connection = system.connect(side).await?;
            let has_tags = side == Side::Atone && scope != Scope::Local;
            let request = if interface == Interface::Prepared && has_tags {
                let statement = &statements[0];
                Request::Tagged(statement.definition(system.kind), statement.execution(system.kind, UNNAMED)?)
            } else {
                encode(&mut connection, system.kind, interface, statements).await?
            };
            Ok::<_, Failure>(Self { connection, request, side, scope })
        };
        Ok(Sides { atone: open(Side::Atone).await?, relay: open(Side::Relay).await? })
    }

    /// Runs the statements, and returns their time with that of the transaction's begin and end.
    pub(super) async fn run(&mut self) -> Result<(Duration, Results)> {
        let begun = Instant::now();
        let is_single = match self.request {
            Request::Text(_) | Request::Prepared(_) | Request::Tagged(..) => true,
            Request::Executions(_) | Request::MultiStatement(_) => false,
        };
        let replies = match (self.scope, self.side) {
            (Scope::Global(decision), Side::Atone) => {
                let xid = self.connection.create().await?;
                let replies = if is_single {
                    self.send(Some(&xid)).await?
                } else {
                    self.send_in_local_transaction(Some(&xid)).await?
                };
                if let Err(failure) = self.connection.decide(decision, &xid).await {
                    // A statement's own error says more.
                    Results::of(&replies)?;
                    return Err(failure);
                }
                replies
            }
            (Scope::Local, _) if is_single => self.send(None).await?,
            (Scope::Local, _) | (Scope::Global(_), Side::Relay) => {
                self.send_in_local_transaction(None).await?
            }
        };
        let time = begun.elapsed();
        Ok((time, Results::of(&replies)?))
    }

    async fn send_in_local_transaction(&mut self, xid: Option<&str>) -> Result<Vec<Reply>> {
        self.connection.run("BEGIN").await?;
        if let Some(xid) = xid {
            self.connection.run(&format!("SELECT atone_join_local('{xid}')")).await?;
        }
        let replies = self.send(None).await?;
        self.connection.run("COMMIT").await?;
        Ok(replies)
    }

    async fn send(&mut self, tag: Option<&str>) -> Result<Vec<Reply>> {
        let with_tag = |sql: &str| tag.map_or_else(|| sql.to_owned(), |xid| tagged(sql, xid));
        let mut expected = 1;
        match &self.request {
            Request::Text(sql) | Request::MultiStatement(sql) => {
                self.connection.send_query(&with_tag(sql)).await?
            }
            Request::Prepared(execution) => {
                self.connection.send_executions(std::slice::from_ref(execution)).await?
            }
            Request::Tagged(definition, execution) => {
                let mut definition = definition.clone();
                definition.sql = with_tag(&definition.sql);
                return Ok(vec![self.connection.execute_once(&definition, execution).await?]);
            }
            Request::Executions(executions) => {
                self.connection.send_executions(executions).await?;
                expected = executions.len();
            }
        }
        let mut replies = Vec::new();
        for _ in 0..expected {
            replies.push(self.connection.receive().await?);
        }
        Ok(replies)
    }
}

/// Encodes statements whose text does not change, and prepares that text if the interface needs it.
async fn encode(
    connection: &mut Connection,
    kind: Kind,
    interface: Interface,
    statements: &[Statement],
) -> Result<Request> {
    let mut executions = async || {
        let number = connection.prepare(&statements[0].definition(kind)).await?;
        statements.iter().map(|statement| statement.execution(kind, number)).collect::<Result<Vec<_>>>()
    };
    Ok(match interface {
        Interface::Text => Request::Text(statements[0].with_literals()),
        Interface::Prepared => Request::Prepared(executions().await?.concat()),
        Interface::Batched if kind.is_postgres() => Request::Executions(vec![executions().await?.concat()]),
        Interface::Batched => Request::MultiStatement(
            Vec::from_iter(statements.iter().map(Statement::with_literals)).join("; "),
        ),
        Interface::Pipelined => Request::Executions(executions().await?),
    })
}

/// A statement with a condition for these ids, between `start` and `end`.
pub(super) fn for_ids(start: &str, ids: RangeInclusive<usize>, end: &str) -> Statement {
    let (first, last) = ids.into_inner();
    if first == last {
        return Statement { sql: format!("{start} WHERE id = ?{end}"), values: vec![Value::Integer(first)] };
    }
    Statement {
        sql: format!("{start} WHERE id BETWEEN ? AND ?{end}"),
        values: vec![Value::Integer(first), Value::Integer(last)],
    }
}
