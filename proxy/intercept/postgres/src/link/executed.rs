//! The statement that SQL's EXECUTE runs, so that it is checked as if the client had sent that.

use super::Link;
use crate::statement::{Execution, Statement};
use atone_proxy_io::wire::postgres::Bind;
use atone_sql::postgres::{Class, Counted, executed_text};
use std::sync::Arc;

impl Link {
    /// For an EXECUTE, the statement that it runs. `None` for any other statement, and if the proxy has not seen the prepared one.
    ///
    /// If SQL's PREPARE has defined that statement, and all arguments are plain literals, they become its parameters. Otherwise
    /// the result has no parameters, and the caller's checks assume that they may have any value.
    pub(crate) fn executed_by(&self, execute: &Statement) -> Option<Execution> {
        let Class::Counted(Counted::Execute(name)) = execute.class() else { return None };

        // `prepare_of` knows only the names from PREPARE. An EXECUTE may also name the statement of a protocol Parse, which `find`
        // returns. That is rare, so its arguments are not read.
        let Some(prepare) = self.statements.prepare_of(name) else {
            return self.statements.find(name.as_bytes()).map(|parsed| Execution::simple(parsed.clone()));
        };
        let (text, values) = executed_text(&prepare.text, &execute.text, execute.plan.standard_strings())?;
        let statement = Arc::new(Statement::read(text.as_bytes(), Vec::new(), self.syntax(), &self.plans));
        Some(Execution {
            bind: Arc::new(Bind { values: values.unwrap_or_default(), ..Bind::default() }),
            ..Execution::simple(statement)
        })
    }
}
