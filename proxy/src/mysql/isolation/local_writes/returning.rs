//! A local INSERT … RETURNING, as Django and Rails send it to MariaDB. Its rows are streamed, and only the
//! final packet waits for the lock check.

use super::{
    begin::BEGINS,
    entries::Seen,
    write::TOO_LARGE,
    write_set::{WriteEntry, WriteSet},
};
use crate::{
    mysql::{
        Command, End, Session, Settings,
        capture::{auto_increment, computed_keys::resolved_keys, plan::Plan, returning::LAST_ID},
        relay,
    },
    wire::mysql::reply::{Expect, OkPacket},
};
use bytes::Bytes;

impl Session {
    pub async fn run_local_returning(
        &mut self,
        plan: &Plan,
        settings: &Settings,
        text: &Bytes,
        command: Command,
    ) -> Result<(), End> {
        let keys =
            plan.entry.table.as_ref().ok().and_then(|table| resolved_keys(plan, table, Vec::new()).ok());
        let known = |keys: &Vec<auto_increment::Key>| plan.asked.is_empty() && !auto_increment::mixes(keys);
        let Some(keys) = keys.filter(|keys| self.frontend.mysql.is_mariadb() && known(keys)) else {
            return self.run_unparsed(text, command).await;
        };
        let (autocommit, asks) = (self.state.autocommits(), self.settings.current.is_none());
        let (begins, behind) = (&BEGINS[..if autocommit { BEGINS.len() } else { 0 }], [LAST_ID]);
        let behind = &behind[..usize::from(auto_increment::generated(&keys) > 0)];
        let before = self.send_between(begins, asks, &command, behind).await?;
        let (relayed, end, passed) = match autocommit {
            true => self.relay_in_transaction(&before).await?,
            false => {
                let (client, server) = (&mut self.client, &mut self.server);
                let (relayed, end) = relay::reply_but_end(client, server, Expect::Results, false).await?;
                (relayed, end, false)
            }
        };
        if relayed.outcome.error == Some(TOO_LARGE) {
            // The server has closed the connection.
            self.client.send(&end.payload, end.sequence).await?;
            return Err(End::Done);
        }
        let last_insert_id = match behind {
            [] => Some(0),
            _ => self.read_last_id().await?,
        };
        let failed = relayed.outcome.error.is_some();
        let mut local_writes = WriteSet::default();
        if !failed && !passed {
            let ok = OkPacket {
                affected: relayed.rows,
                last_insert_id: last_insert_id.unwrap_or_default(),
                ..self.end_of_rows(&end.payload)
            };
            let seen = Seen { key_queries: Vec::new(), image: None, behind: None };
            local_writes.add(match (self.reach_unless(settings, text, &command).await, last_insert_id) {
                (Some(reach), _) => vec![WriteEntry::Reach(reach)],
                (None, Some(_)) => self.entries(plan, settings, &ok, seen),
                (None, None) => vec![WriteEntry::table(&plan.entry, plan.write.verb)],
            });
        }
        if behind.is_empty() {
            self.note_counts(&command, failed);
        }
        if autocommit {
            return self.finish_relayed(&local_writes, Vec::new(), end.sequence, &end.payload, failed).await;
        }
        self.local_writes.add(local_writes.entries().to_vec());
        self.send_last_packet(&end.payload, end.sequence).await?;
        self.observe_reply(&relayed).await
    }
}
