//! Local REPLACE, INSERT IGNORE and ON DUPLICATE KEY UPDATE. They are checked by table first. Only if that
//! finds a global lock are their rows read, so that they do not wait for unrelated rows.

use super::{entries::ROWS, kind, write_set::WriteEntry};
use crate::mysql::{
    Command, End, Session, Settings,
    capture::{
        plan::{OnlyKeys, Planner},
        write::Execution,
    },
};
use atone_undo_log::mysql::analyze::upsert;
use bytes::Bytes;

impl Session {
    /// Runs a write that has no plan, and may be an upsert.
    pub async fn run_uncaptured(
        &mut self,
        text: &Bytes,
        command: Command,
        execution: Option<Execution>,
    ) -> Result<(), End> {
        if !kind::writes(text) || self.state.tracked || self.state.tables_locked {
            return self.run_unparsed(text, command).await;
        }
        let predicted = self.predicted();
        let settings = match &predicted {
            Some(predicted) => predicted.clone(),
            None => self.settings().await?,
        };
        match Box::pin(self.upserted(&settings, text, &command, execution)).await {
            Some(write_entry) => self.run_with_entry(write_entry, predicted.as_deref(), text, command).await,
            None => self.run_unparsed(text, command).await,
        }
    }

    async fn upserted(
        &self,
        settings: &Settings,
        text: &Bytes,
        command: &Command,
        execution: Option<Execution>,
    ) -> Option<WriteEntry> {
        let upsert = upsert(text, settings.mode).filter(|_| settings.readable(text))?;
        let params = match execution.as_ref()? {
            Execution::Text => &[][..],
            Execution::Prepared(_) if !self.reads_as_prepared(&command.payload, settings) => return None,
            Execution::Prepared(params) => params.get(..upsert.params)?,
        };
        let plan = self.plan_keys(&upsert.insert.clone().into(), params, settings, false).await.ok()?;
        let keys_only_mode = Some(OnlyKeys { most: ROWS, foreseen: false });
        let planner = Planner { mysql: &self.frontend.mysql, settings, keys_only_mode };
        planner.refuse_writers(text).await.ok()?;
        let (queries, expected) = planner.upserted(&upsert, &plan, params)?;
        let small = queries.iter().all(|query| query.len() + 1024 <= settings.max_allowed_packet);
        (small && expected <= ROWS).then_some(WriteEntry::Upserted { entry: plan.entry, queries, expected })
    }
}
