//! The bodies of routines and triggers, as the server stores them.
//!
//! `information_schema` lists all bodies in one query, but shows their strings without escapes: `'can''t'` becomes `'can't'`. The
//! code between two such strings then looks like a string. So a body with a quote is read again by SHOW CREATE, which also gives
//! the `sql_mode` that decides where its strings end.

use atone_sql::mysql::{
    analyze::body_of_definition,
    sql::{SqlMode, identifier},
};
use mysql_async::{Conn, Row, prelude::Queryable};
use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
};

/// The most bodies that are kept. The cache is emptied when it is full, since it also has those of dropped routines.
const MAX_CACHED: usize = 20_000;

/// A routine or trigger as `information_schema` lists it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Listed {
    /// The keywords after SHOW CREATE, such as `PROCEDURE` or `PACKAGE BODY`.
    pub(super) kind: String,
    pub(super) schema: String,
    pub(super) name: String,
    /// When it was created. It tells apart two definitions that are shown alike.
    pub(super) created: Option<String>,
    /// `None` if the service account may not see it.
    pub(super) shown: Option<String>,
}

/// A body as it was written.
#[derive(Clone)]
pub(super) struct Body {
    pub(super) text: String,
    pub(super) mode: SqlMode,
}

/// The bodies that SHOW CREATE has given, so that a schema with many routines needs those queries only once.
#[derive(Default)]
pub(super) struct Definitions(Mutex<HashMap<Listed, Body>>);

impl Definitions {
    /// The body of a listed routine or trigger, as it was written. `None` if the server does not show it. Such a body may do
    /// anything.
    pub(super) async fn body(
        &self,
        conn: &mut Conn,
        listed: Listed,
    ) -> Result<Option<Body>, mysql_async::Error> {
        let Some(shown) = listed.shown.as_ref().filter(|shown| !shown.is_empty()) else { return Ok(None) };
        if !shown.contains(['\'', '"']) {
            return Ok(Some(Body { text: shown.clone(), mode: SqlMode::default() }));
        }
        let cached = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(body) = cached().get(&listed) {
            return Ok(Some(body.clone()));
        }

        let query = format!(
            "SHOW CREATE {} {}.{}",
            listed.kind,
            identifier(&listed.schema),
            identifier(&listed.name)
        );
        let row: Option<Row> = match conn.query_first(query).await {
            // It was dropped meanwhile, or the account lacks a privilege.
            Err(mysql_async::Error::Server(_)) => None,
            row => row?,
        };
        let Some(body) = row.and_then(|row| body_in(&row)) else { return Ok(None) };
        let mut cached = cached();
        if cached.len() == MAX_CACHED {
            cached.clear();
        }
        cached.insert(listed, body.clone());
        Ok(Some(body))
    }
}

/// Reads the result of SHOW CREATE, whose second column is the `sql_mode` and whose third is the definition.
fn body_in(row: &Row) -> Option<Body> {
    let text = |at: usize| {
        row.get_opt::<Vec<u8>, _>(at)?.ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    };
    let mode = lexer_mode(&text(1)?);
    Some(Body { text: body_of_definition(&text(2)?, mode)?.to_owned(), mode })
}

/// How a definition with this `sql_mode` is lexed.
pub(super) fn lexer_mode(sql_mode: &str) -> SqlMode {
    SqlMode {
        ansi_quotes: sql_mode.contains("ANSI_QUOTES"),
        no_backslash_escapes: sql_mode.contains("NO_BACKSLASH_ESCAPES"),
        double_byte: None,
    }
}
