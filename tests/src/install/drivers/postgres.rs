//! PostgreSQL's drivers: psycopg, asyncpg, node-postgres, pgx, lib/pq and pgjdbc.

use super::{go_program, java_program, node_program, python_program};
use crate::Result;
use std::process::Command;

const PYTHON: &str = "psycopg and asyncpg";

/// The check program for psycopg 3, ready for its arguments.
pub fn psycopg() -> Result<Command> {
    python_program("postgres/python", PYTHON, "check_psycopg.py")
}

/// The check program for asyncpg.
pub fn asyncpg() -> Result<Command> {
    python_program("postgres/python", PYTHON, "check_asyncpg.py")
}

/// The check program for node-postgres.
pub fn node() -> Result<Command> {
    node_program("postgres/node", "node-postgres")
}

/// The check program for pgx.
pub fn pgx() -> Result<Command> {
    go("pgx")
}

/// The check program for lib/pq.
pub fn pq() -> Result<Command> {
    go("pq")
}

fn go(driver: &str) -> Result<Command> {
    let mut command = go_program("postgres/go", "pgx and lib/pq", &["main.go", "pgx.go", "pq.go"])?;
    command.arg(driver);
    Ok(command)
}

/// The check program for pgjdbc, compiled.
pub fn java() -> Result<Command> {
    java_program("postgres/java", "pgjdbc")
}
