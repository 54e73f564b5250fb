//! An ORM loads only committed values, and so cannot store one whose change is rolled back. A change to
//! another object neither delays nor fails it. `tests/orms/README.md` describes the programs and the variables.
//!
//! Each `orm` has a `program`, which loads and saves objects in the `tables`. A `recorder` writes its statements down as
//! a `recording`. Each script of a recording gives several cases, in which a `writer` has an undecided change. The reader
//! of a `case` is the program itself, or a `replay` of its statements, which needs no ORM.

mod case;
mod orm;
mod program;
mod reader;
mod recorder;
mod recording;
mod replay;
mod suite;
mod tables;
mod writer;

/// Defines both tests for one server.
macro_rules! server_tests {
    ($(#[$tier:meta])* $module:ident: $server:ident) => {
        mod $module {
            use super::suite::{self, Server};

            #[tokio::test]
            $(#[$tier])*
            async fn recordings() {
                suite::check_recordings(Server::$server).await;
            }

            #[tokio::test]
            #[ignore = "full tier"]
            async fn programs() {
                suite::check_programs(Server::$server).await;
            }
        }
    };
}

server_tests!(mariadb: MariaDb);
server_tests!(postgresql_15: Postgres15);
server_tests!(#[ignore = "full tier"] mysql_80: MySql80);
