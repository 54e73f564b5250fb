//! Reads the triggers of a table, and looks up the tables and functions that they use.

use super::MySql;
use crate::backend::{BackendError, Entry, Firing, Trigger};
use crate::config::WriteRules;
use atone_undo_log::mysql::analyze::{CodeEffects, Verb};
use mysql_async::{Conn, prelude::Queryable};

/// The name, event and body of a trigger. The body is NULL if the service account may not read it.
pub(super) struct Definition(String, String, Option<String>);

impl Definition {
    pub async fn all_of(conn: &mut Conn, table: (&str, &str)) -> Result<Vec<Self>, mysql_async::Error> {
        let query = "SELECT TRIGGER_NAME, EVENT_MANIPULATION, ACTION_STATEMENT FROM information_schema.TRIGGERS \
            WHERE TRIGGER_SCHEMA = ? AND EVENT_OBJECT_TABLE = ? ORDER BY TRIGGER_NAME";
        conn.exec_map(query, table, |(name, event, body)| Self(name, event, body)).await
    }

    /// A text that differs whenever the definition does.
    pub fn fingerprint(&self) -> String {
        let Self(name, event, body) = self;
        format!("{name} {event} {}", body.as_deref().unwrap_or_default())
    }

    /// One trigger for each of its events. MariaDB allows several.
    pub fn analyzed(&self) -> Vec<Trigger> {
        let Self(name, events, body) = self;
        let effects = CodeEffects::of(body.as_deref().unwrap_or_default());
        let all = [("INSERT", Verb::Insert), ("UPDATE", Verb::Update), ("DELETE", Verb::Delete)];
        let own = all.into_iter().filter(|(word, _)| events.contains(word));
        own.map(|(_, event)| Trigger { name: name.clone(), event, effects: effects.clone() }).collect()
    }
}

impl MySql {
    /// Why the triggers of a table forbid a write, if they do.
    pub async fn trigger_refusal(
        &self,
        entry: &Entry,
        firing: &Firing,
        rules: &WriteRules,
    ) -> Result<Option<String>, BackendError> {
        let Ok(table) = &entry.table else { return Ok(None) };
        let mut plain_tables = Vec::new();
        for trigger in entry.fired(firing) {
            for (schema, name) in trigger.written(&table.schema) {
                if self.table(schema, name).await?.is_some_and(|written| written.is_plain_table()) {
                    plain_tables.push(format!("{schema}.{name}"));
                }
            }
            let Ok(CodeEffects { names, .. }) = &trigger.effects else { continue };
            let schema = table.schema.to_lowercase();
            let writers = self.writers(names, Some(&schema), false).await?;
            if let Some(function) = writers.writing(names, Some(&schema)) {
                return Ok(Some(format!(
                    "its trigger {} uses {function}, which is or calls a stored function that may write rows. Set mode = \"xa\"",
                    trigger.name
                )));
            }
        }
        Ok(entry.trigger_refusal(firing, rules, &|name| plain_tables.iter().any(|plain| plain == name)))
    }
}
