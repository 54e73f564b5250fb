//! The checks that the fuzz targets run. They live beside the code that they check, where CI runs them on seeded input.

#[path = "../../../undo-log/tests/fuzz/checks.rs"]
mod undo_log_checks;
// The codecs are private to the proxy, and need none of its other dependencies.
#[allow(dead_code, unused_imports)]
#[path = "../../../proxy/io/src/wire/mod.rs"]
mod wire;
#[path = "../../../proxy/io/src/wire/fuzz.rs"]
mod wire_checks;

#[allow(dead_code)]
#[path = "../../../tc-server/node/src/seata/codec.rs"]
mod codec;
#[path = "../../../tc-server/node/src/seata/fuzz.rs"]
mod seata_checks;

pub use seata_checks::seata_wire;
pub use undo_log_checks::{mysql_sql, outline, postgres_sql, undo_record};
pub use wire_checks::{mysql_wire, postgres_wire, result_rows};
