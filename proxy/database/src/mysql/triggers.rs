//! Reads the triggers of a table, looks up what they use, and asks the server what they would do to a row.
//!
//! `crate::catalog::triggers` has the rules that decide whether a write is accepted, and this file gathers their input. A
//! `Firing` lists the events that a write and its undo fire. A `RowCheck` is a condition under which a trigger would change a row
//! that the undo restores.

use super::text_query::with_values;
use super::{MySql, time_zone, writers::Writers};
use crate::catalog::{
    trigger_definition::TriggerSettings,
    triggers::{RowCheck, TriggerContext, UsedFunction, UsedFunctions},
};
use crate::{BackendError, Entry, Firing, Trigger};
use atone_protocol::dyn_future;
use atone_proxy_config::WriteRules;
use atone_sql::{
    mysql::{
        analyze::{CodeEffects, Verb, trigger::TriggerSource},
        sql::identifier,
    },
    table::{Row, Table},
};
use atone_undo_log::images::mysql::trigger_check::any_row_meets;
use mysql_async::{Conn, prelude::Queryable};

/// The error codes of `SHOW CREATE TRIGGER` if the service account may not read the trigger, or it has just been dropped.
const UNREADABLE: [u16; 3] = [1142, 1227, 1360];

/// A trigger as `information_schema` lists it.
pub(super) struct Definition {
    name: String,
    /// The statements that fire it, such as `INSERT`. MariaDB may list several.
    events: String,
    /// A text that differs whenever the trigger's effect does. The catalog compares it to notice that a cached entry is outdated.
    fingerprint: String,
    /// The service account's user name. Triggers fire for an undo too, and a trigger skips the undo by testing for this name.
    service_user: String,
}

impl Definition {
    pub(crate) async fn all_of(
        conn: &mut Conn,
        table: (&str, &str),
    ) -> Result<Vec<Self>, mysql_async::Error> {
        let query = "SELECT TRIGGER_NAME, EVENT_MANIPULATION, ACTION_STATEMENT, SQL_MODE, USER() \
            FROM information_schema.TRIGGERS WHERE TRIGGER_SCHEMA = ? AND EVENT_OBJECT_TABLE = ? ORDER BY TRIGGER_NAME";
        let definition =
            |(name, events, body, sql_mode, login): (String, String, Option<Vec<u8>>, String, String)| {
                let service_user = login.rsplit_once('@').map_or(&*login, |(user, _)| user).to_owned();
                let body = body.unwrap_or_default();
                let fingerprint =
                    format!("{name} {events} {sql_mode} {service_user} {}", body.escape_ascii());
                Self { name, events, fingerprint, service_user }
            };
        conn.query_map(with_values(query, table), definition).await
    }

    pub(crate) fn fingerprint(&self) -> String {
        self.fingerprint.clone()
    }

    /// Reads and analyses the body. The result has one `Trigger` for each event, since MariaDB allows a trigger to have several.
    pub(crate) async fn analyze(
        &self,
        conn: &mut Conn,
        schema: &str,
    ) -> Result<Vec<Trigger>, mysql_async::Error> {
        // Only SHOW CREATE has the original text. In `information_schema`, strings have lost their escapes.
        let query = format!("SHOW CREATE TRIGGER {}.{}", identifier(schema), identifier(&self.name));
        let shown: Option<mysql_async::Row> = match conn.query_first(query).await {
            // The body is then empty, so the trigger's effects are unknown, and it refuses every write.
            Err(mysql_async::Error::Server(error)) if UNREADABLE.contains(&error.code) => None,
            shown => shown?,
        };
        let text = |column: &str| -> String {
            shown.as_ref().and_then(|row| row.get_opt(column)?.ok()).unwrap_or_default()
        };
        let settings = TriggerSettings {
            sql_mode: text("sql_mode"),
            character_set_client: text("character_set_client"),
            collation_connection: text("collation_connection"),
        };
        let mut source =
            TriggerSource::read(&text("SQL Original Statement"), settings.mode(), &self.service_user);
        if let Some(source) = &mut source
            && settings.sql_mode.contains("ORACLE")
        {
            // MariaDB has another grammar of statements in this mode. Without a `form`, the body counts as not understood.
            source.form = None;
        }

        // `effects` summarizes what the body may do, and lists its `names`, among which are the functions that it calls. The
        // `event` below is a placeholder, which each copy replaces.
        let effects = CodeEffects::under(source.as_ref().map_or("", |source| &source.body), settings.mode());
        let trigger = Trigger { name: self.name.clone(), event: Verb::Insert, effects, source, settings };
        let all = [("INSERT", Verb::Insert), ("UPDATE", Verb::Update), ("DELETE", Verb::Delete)];
        let own = all.into_iter().filter(|(word, _)| self.events.contains(word));
        Ok(own.map(|(_, event)| Trigger { event, ..trigger.clone() }).collect())
    }
}

/// If the trigger uses a stored function, records that in `functions`, under the trigger's schema and name. A function that may
/// write is preferred. `writers` knows the names of the stored functions, and which of them may write.
pub(super) fn note_function(
    functions: &mut UsedFunctions,
    writers: &Writers,
    table: &Table,
    trigger: &Trigger,
) {
    let Ok(CodeEffects { names, .. }) = &trigger.effects else { return };
    let schema = table.schema.to_lowercase();
    let used = match (writers.writing(names, Some(&schema)), writers.mentioned(names, Some(&schema))) {
        (Some(name), _) => UsedFunction { name, may_write: true },
        (None, Some(name)) => UsedFunction { name: name.to_owned(), may_write: false },
        (None, None) => return,
    };
    functions.insert((table.schema.clone(), trigger.name.clone()), used);
}

impl MySql {
    /// Why the triggers of a table forbid a write, if they do.
    #[dyn_future]
    pub async fn trigger_refusal(
        &self,
        entry: &Entry,
        firing: &Firing,
        rules: &WriteRules,
    ) -> Result<Option<String>, BackendError> {
        let Ok(table) = &entry.table else { return Ok(None) };

        // Gather what the rules need: the entries of the tables that the fired triggers write, and the functions that they use.
        let mut written = Vec::new();
        let mut functions = UsedFunctions::new();
        for trigger in entry.fired(firing) {
            for (schema, name) in trigger.written(&table.schema) {
                written
                    .extend(self.table(schema, name).await?.map(|entry| (format!("{schema}.{name}"), entry)));
            }
            if let Ok(CodeEffects { names, .. }) = &trigger.effects {
                // `false` accepts the cached list of functions, if it knows these names.
                let writers = self.writers(names, Some(&table.schema.to_lowercase()), false).await?;
                note_function(&mut functions, &writers, table, trigger);
            }
        }
        let tables = written.iter().map(|(name, entry)| (name.as_str(), &**entry)).collect();
        let context = TriggerContext { rules, tables: &tables, functions: &functions };
        Ok(entry.trigger_refusals(firing, &context).into_iter().next())
    }

    /// Returns the first of the `checks` whose condition one of these rows meets in its committed version. The undo of that row
    /// would go wrong. A check for which no query can be built counts as failed too. `writer_zone` is the writer's time zone, or
    /// `None` for the server's default.
    ///
    /// The caller has written the rows and has not committed, so their committed versions are its before images.
    #[dyn_future]
    pub async fn failed_row_check<'c, 'e>(
        &self,
        table: &Table,
        rows: &[&Row],
        checks: &'c [RowCheck<'e>],
        writer_zone: Option<&str>,
    ) -> Result<Option<&'c RowCheck<'e>>, BackendError> {
        let (mut conn, _) = self.connection().await?;

        // The settings below must not reach the connection's next user, so the pool resets it when it is returned.
        conn.reset_connection(true);
        time_zone::adopt(&mut conn, writer_zone).await.map_err(|e| self.wrap(e))?;
        for check in checks {
            let settings = &check.trigger.settings;
            let Some(queries) = any_row_meets(table, rows, &check.condition, settings.mode()) else {
                return Ok(Some(check));
            };
            // Evaluate the condition under the trigger's own settings. DDL may be waiting for the caller's transaction, and the
            // query would queue behind it. So it waits for at most a second.
            let set = format!(
                "SET SESSION lock_wait_timeout = 1, sql_mode = '{}', collation_connection = '{}'",
                settings.sql_mode, settings.collation_connection
            );
            for query in queries {
                let results = super::batch::batch(&mut conn, &[set.clone(), query]).await;
                if results.map_err(|e| self.wrap(e))?.iter().any(|rows| !rows.is_empty()) {
                    return Ok(Some(check));
                }
            }
        }
        Ok(None)
    }
}
