//! A local INSERT … RETURNING, as Django and Rails send it to MariaDB. Its rows are streamed, and only the
//! final packet waits for the lock check.

use super::{
    entries::write_entries,
    unparsed::{finish_relayed, run_unparsed},
    write_set::{WriteEntry, WriteSet},
};
use crate::{
    mysql::{
        Connection, End,
        autocommit::{BEGINS, relay_in_transaction},
        capture::{
            auto_increment,
            batch::Seen,
            computed_keys::resolved_keys,
            returning::{LAST_ID, end_of_rows, read_last_id},
            write::Job,
        },
        isolation::reach::reach_unless,
        relay,
        server_errors::TOO_LARGE,
        settings_cache::send_between,
    },
    wire::mysql::reply::{Expect, OkPacket},
};

pub async fn run_local_returning(
    conn: &mut Connection,
    writes: &mut WriteSet,
    job: Job<'_>,
) -> Result<(), End> {
    let Job { plan, text, command, settings, autocommit, .. } = job;
    let keys = plan.table().and_then(|table| resolved_keys(plan, table, Vec::new()).ok());
    let known =
        |keys: &Vec<auto_increment::Key>| plan.key_expressions.is_empty() && !auto_increment::mixes(keys);
    let Some(keys) = keys.filter(|keys| conn.frontend.mysql.is_mariadb() && known(keys)) else {
        return run_unparsed(conn, writes, text, command.clone()).await;
    };
    let reads_settings = conn.settings.current.is_none();
    let (begins, behind) = (&BEGINS[..if autocommit { BEGINS.len() } else { 0 }], [LAST_ID]);
    let behind = &behind[..usize::from(auto_increment::generated(&keys) > 0)];
    let before = send_between(conn, begins, reads_settings, command, behind).await?;
    let (relayed, end, passed) = match autocommit {
        true => relay_in_transaction(conn, &before).await?,
        false => {
            let (client, server) = (&mut conn.client, &mut conn.server);
            let (relayed, end) = relay::reply_but_end(client, server, Expect::Results, false).await?;
            (relayed, end, false)
        }
    };
    if relayed.outcome.error == Some(TOO_LARGE) {
        // The server has closed the connection.
        conn.client.send(&end.payload, end.sequence).await?;
        return Err(End::Done);
    }
    let last_insert_id = match behind {
        [] => Some(0),
        _ => read_last_id(&mut conn.server).await?,
    };
    let failed = relayed.outcome.error.is_some();
    let mut entries = Vec::new();
    if !failed && !passed {
        let ok = OkPacket {
            affected: relayed.rows,
            last_insert_id: last_insert_id.unwrap_or_default(),
            ..end_of_rows(&conn.server, &end.payload)
        };
        let seen = Seen { key_queries: Vec::new(), image: None, behind: None };
        entries.extend(match (reach_unless(conn, settings, text, command).await, last_insert_id) {
            (Some(reach), _) => vec![WriteEntry::Reach(reach)],
            (None, Some(_)) => write_entries(&conn.server, plan, settings, &ok, seen),
            (None, None) => vec![WriteEntry::table(&plan.entry, plan.write.verb)],
        });
    }
    if behind.is_empty() {
        conn.note_counts(command, failed);
    }
    if autocommit {
        return finish_relayed(conn, &entries, Vec::new(), end.sequence, &end.payload, failed).await;
    }
    writes.add(entries);
    conn.send_last_packet(&end.payload, end.sequence).await?;
    conn.observe_reply(&relayed);
    Ok(())
}
