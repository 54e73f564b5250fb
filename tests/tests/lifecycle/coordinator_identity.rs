//! A database records its coordinator cluster. A restarted proxy must refuse a coordinator that was restored
//! from an old backup, lost its disk, or differs from the one that other proxies use.

use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::{install, wait};
use std::path::{Path, PathBuf};
use std::process::Command;

const KINDS: [Kind; 3] = [Kind::MySql, Kind::Maria, Kind::Pg15];

/// The service account's default database.
fn home(kind: Kind) -> &'static str {
    if kind.is_postgres() { "public" } else { "mysql" }
}

struct Place {
    kind: Kind,
    database: Database,
    coordinator: Coordinator,
    proxy: Proxy,
}

impl Place {
    async fn new(kind: Kind) -> Self {
        let (database, coordinator) =
            (Database::lease(kind).unwrap(), Coordinator::start(Profile::Debug).unwrap());
        let mut dba = Session::open_as(SERVICE, kind, database.port(), home(kind)).await.unwrap();
        let postgres = kind.is_postgres();
        let schema = if postgres { "CREATE SCHEMA shop AUTHORIZATION app" } else { "CREATE DATABASE shop" };
        for text in
            [schema, "CREATE TABLE shop.t (id INT PRIMARY KEY, v INT)", "INSERT INTO shop.t VALUES (1, 10)"]
        {
            dba.query(text).await.unwrap();
        }
        if postgres {
            dba.query("GRANT ALL ON shop.t TO app").await.unwrap();
        }
        let proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
        Self { kind, database, coordinator, proxy }
    }

    /// Queries the database directly.
    async fn reported(&self, query: &str) -> String {
        let mut dba =
            Session::open_as(SERVICE, self.kind, self.database.port(), home(self.kind)).await.unwrap();
        dba.query(query).await.unwrap().first().map_or_else(String::new, |row| row[0].clone())
    }

    async fn begin(&self, proxy: &Proxy) -> Result<(Session, String), String> {
        let mut app =
            Session::open(self.kind, proxy.port(self.kind), "shop").await.map_err(|e| e.to_string())?;
        let xid = app.query("SELECT atone_begin()").await.map_err(|(_, why)| why)?;
        Ok((app, xid[0][0].clone()))
    }

    async fn begins(&self, proxy: &Proxy) -> (Session, String) {
        wait::until("a transaction is begun", async || self.begin(proxy).await).await
    }

    /// Asserts that no transaction can begin and that the error gives the reason.
    async fn refuses(&self, proxy: &Proxy, why: &str) {
        wait::until(why, async || match proxy.http().get("/v1/health") {
            Ok((503, health))
                if health["coordinator_trouble"].as_str().is_some_and(|reported| reported.contains(why)) =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        })
        .await;
        let refused = self.begin(proxy).await.map(|(_, xid)| xid).unwrap_err();
        assert!(refused.contains(why), "{:?}: {refused}", self.kind);
    }

    /// Restarts both programs, the coordinator on this data directory.
    fn start_on(&mut self, data: &Path) {
        let place = self.coordinator.data();
        install::run(Command::new("rm").arg("-rf").arg(&place)).unwrap();
        if data.exists() {
            copy(data, &place);
        }
        self.coordinator.restart().unwrap();
        self.proxy.restart().unwrap();
    }

    fn kill(&mut self) {
        self.proxy.kill9();
        self.coordinator.kill9();
    }
}

fn copy(from: &Path, to: &Path) {
    install::run(Command::new("cp").arg("-a").args([from, to])).unwrap();
}

/// Runs the cases concurrently, each with its own servers.
async fn on_each(test: impl AsyncFn(Place)) {
    let on = async |kind| test(Place::new(kind).await).await;
    let [mysql, maria, postgres] = KINDS;
    tokio::join!(on(mysql), on(maria), on(postgres));
}

#[tokio::test]
async fn a_coordinator_of_an_old_backup_is_refused_by_new_proxies() {
    on_each(async |mut place| {
        place.coordinator.stop().unwrap();
        let backup: PathBuf = place.coordinator.data().with_extension("backup");
        copy(&place.coordinator.data(), &backup);
        place.coordinator.restart().unwrap();
        // A proxy that has been idle since then, and so has seen no later log position.
        let idle = Proxy::start(Profile::Debug, Some(&place.coordinator.grpc()), &[&place.database]).unwrap();
        place.begins(&idle).await;
        let (mut app, _) = place.begins(&place.proxy).await;
        app.query("SELECT atone_commit()").await.unwrap();
        // Advance the log beyond its position at backup time.
        let entry =
            async || place.reported("SELECT entry FROM atone.coordinators").await.parse::<u64>().unwrap();
        let begun = entry().await;
        for _ in 0..3 {
            let (mut app, _) = place.begins(&place.proxy).await;
            app.query("SELECT atone_commit()").await.unwrap();
        }
        let log = place.coordinator.api().get_text("/metrics").unwrap().1;
        let applied = log.lines().find_map(|line| line.strip_prefix("atone_raft_applied ")).unwrap();
        let applied: u64 = applied.parse().unwrap();
        wait::until("the database knows how far they are", async || match entry().await {
            entry if entry >= applied && entry > begun => Ok(()),
            entry => Err((entry, applied)),
        })
        .await;
        place.kill();
        let newest = place.coordinator.data().with_extension("newest");
        copy(&place.coordinator.data(), &newest);
        place.start_on(&backup);
        place.refuses(&place.proxy, "restored from an old backup").await;
        place.refuses(&idle, "restored from an old backup").await;
        // It stays refused when its log grows longer than the lost one and it restarts.
        for _ in 0..2 * applied {
            place.coordinator.api().begin("by hand", 60_000).unwrap();
        }
        place.kill();
        place.coordinator.restart().unwrap();
        place.proxy.restart().unwrap();
        place.refuses(&place.proxy, "restored from an old backup").await;
        place.kill();
        place.start_on(&newest);
        place.begins(&place.proxy).await;
        place.begins(&idle).await;
    })
    .await;
}

#[tokio::test]
async fn a_coordinator_that_has_lost_its_disk_is_refused_while_there_is_something_to_undo() {
    on_each(async |mut place| {
        let (mut app, xid) = place.begins(&place.proxy).await;
        app.query("UPDATE t SET v = 11").await.unwrap();
        drop(app);
        place.kill();
        let newest = place.coordinator.data().with_extension("newest");
        copy(&place.coordinator.data(), &newest);
        place.start_on(Path::new("/nowhere"));
        place.refuses(&place.proxy, "probably started on an empty data_dir").await;
        place.kill();
        place.start_on(&newest);
        place.begins(&place.proxy).await;
        assert_eq!(place.coordinator.api().rollback(&xid).unwrap().0, 200, "{:?}", place.kind);
        assert_eq!(place.reported("SELECT v FROM shop.t").await, "10", "{:?}", place.kind);
        // If there is nothing to undo, another coordinator may take over.
        wait::until("all is swept", async || {
            match place.reported("SELECT COUNT(*) FROM atone.undo_log").await {
                count if count == "0" => Ok(()),
                count => Err(count),
            }
        })
        .await;
        place.kill();
        place.start_on(Path::new("/nowhere"));
        place.begins(&place.proxy).await;
    })
    .await;
}

#[tokio::test]
async fn proxies_of_one_database_must_use_the_same_coordinators() {
    on_each(async |mut place| {
        place.begins(&place.proxy).await;
        let others = Coordinator::start(Profile::Debug).unwrap();
        let outsider = Proxy::start(Profile::Debug, Some(&others.grpc()), &[&place.database]).unwrap();
        place.refuses(&outsider, "would not share global locks").await;
        place.begins(&place.proxy).await;
        place.kill();
        place.begins(&outsider).await;
        // The previous coordinator is refused when it returns.
        place.coordinator.restart().unwrap();
        place.proxy.restart().unwrap();
        place.refuses(&place.proxy, "would not share global locks").await;
    })
    .await;
}
