//! The time zone that triggers see during an undo.
//!
//! A trigger's `NOW()` must give the time that it would give the *writer*, the client's session that made the change. But in a
//! zone with daylight saving time, one hour in autumn occurs twice, and a TIMESTAMP in that hour could not be restored. So the
//! undo uses the zone's current offset, which has no such hour.

use atone_sql::mysql::sql::hex;
use mysql_async::{Conn, Error, prelude::Queryable};

/// The server's error number for a time zone or offset that it does not accept.
pub(super) const UNKNOWN_TIME_ZONE: u16 = 1298;

/// An expression for a session's time zone, which the proxy reads from the writer if the undo will fire a trigger. NULL means
/// that the undo can use the server's default zone: the session has that zone, or both zones are names of UTC. As BINARY, the
/// result is not converted to the client's character set.
pub const OWN_TIME_ZONE: &str = "CAST(IF(@@session.time_zone = @@global.time_zone OR @@session.time_zone IN ('+00:00', 'UTC') \
    AND IF(@@global.time_zone = 'SYSTEM', @@system_time_zone, @@global.time_zone) IN ('+00:00', 'UTC'), NULL, @@session.time_zone) AS BINARY)";

/// Replaces the session's zone by the fixed offset that it has at present, such as `+02:00`.
const SET_CURRENT_OFFSET: &str = "SET SESSION time_zone = CONCAT(IF(NOW() < UTC_TIMESTAMP(), '-', '+'), \
    TIME_FORMAT(SEC_TO_TIME(ABS(TIMESTAMPDIFF(SECOND, UTC_TIMESTAMP(), NOW()))), '%H:%i'))";

/// The statement that gives a session this zone, or the server's default zone. The name is written in hex, which needs no
/// escaping, and CONVERT makes it a text again.
pub(super) fn setting(zone: Option<&str>) -> String {
    let zone =
        zone.map_or("DEFAULT".to_owned(), |zone| format!("CONVERT({} USING utf8mb4)", hex(zone.as_bytes())));
    format!("SET SESSION time_zone = {zone}")
}

/// Gives a service connection the current offset of this zone, or of the server's default zone. The caller must see to it that
/// the connection is reset before its next use.
pub(super) async fn adopt(conn: &mut Conn, zone: Option<&str>) -> Result<(), Error> {
    conn.query_drop(setting(zone)).await?;
    match conn.query_drop(SET_CURRENT_OFFSET).await {
        // MariaDB accepts no offset beyond +13:00. The zone itself then stays, and the undo's check of its result covers the repeated hour.
        Err(Error::Server(error)) if error.code == UNKNOWN_TIME_ZONE => Ok(()),
        result => result,
    }
}
