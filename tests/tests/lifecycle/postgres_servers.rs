//! Set-ups of PostgreSQL that the proxy must work with, or name as the problem.

use crate::deployment::{
    admin, app, create_shop, doctor, health, port, roll_back, rollback_works, run, section, start,
    start_error, until_health, url_as,
};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::pgbouncer::PgBouncer;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::{install, session::Session, wait};
use std::process::Command;

const HAS_SCHEMA: &str = "SELECT count(*) FROM pg_namespace WHERE nspname = 'atone'";

#[tokio::test]
async fn a_publication_of_all_tables_is_named_before_anything_is_created() {
    let database = Database::lease(Kind::Pg15).unwrap();
    let (mut admin, section) = (create_shop(&database).await, section(&database.url()));
    run(&mut admin, "CREATE PUBLICATION own FOR TABLES IN SCHEMA shop").await;
    doctor(&section).passes();
    run(&mut admin, "CREATE PUBLICATION everything FOR ALL TABLES").await;
    doctor(&section).has("FAIL", "publication everything").has("FAIL", "allow_publication = true");
    assert!(start_error(&section).contains("publication everything"));
    assert_eq!(run(&mut admin, HAS_SCHEMA).await, "0");

    let allowed = format!("{section}allow_publication = true\n");
    doctor(&allowed).passes();
    let mut proxy = start(&allowed).unwrap();
    rollback_works(&mut app(Kind::Pg15, port(&proxy)).await).await;

    // An installation that exists keeps starting.
    doctor(&section).passes().has("note", "publication everything");
    let text = std::fs::read_to_string(proxy.config()).unwrap();
    std::fs::write(proxy.config(), text.replace("allow_publication = true", "")).unwrap();
    proxy.restart().unwrap();
    assert!(proxy.log().contains("publication everything"));
}

#[tokio::test]
#[ignore = "full tier"]
async fn a_pooler_that_shares_connections_is_named() {
    let database = Database::lease(Kind::Pg15).unwrap();
    let through = |pooler: &PgBouncer| section(&Database::url_at(Kind::Pg15, pooler.port()));
    for settings in
        ["pool_mode = transaction", "pool_mode = statement\nserver_round_robin = 1\nmin_pool_size = 2"]
    {
        let pooler = PgBouncer::start(database.port(), settings).unwrap();
        doctor(&through(&pooler)).has("FAIL", "connection pooler");
        assert!(start_error(&through(&pooler)).contains("connection pooler"));
    }
    assert_eq!(run(&mut admin(&database).await, HAS_SCHEMA).await, "0");
    doctor(&through(&PgBouncer::start(database.port(), "pool_mode = session").unwrap())).passes();
}

#[tokio::test]
async fn a_statistics_reset_is_no_failover_but_a_crash_is() {
    let (kind, database) = (Kind::Pg18, Database::lease(Kind::Pg18).unwrap());
    let mut admin = create_shop(&database).await;
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let start = || Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
    let primary = |proxy: &Proxy| health(proxy)["primaries"][kind.resource()].clone();
    let mut first = start();
    let (name, mut early) = (primary(&first), app(kind, first.port(kind)).await);
    let xid = run(&mut early, "SELECT atone_begin()").await;
    run(&mut early, "BEGIN; UPDATE t SET v = 11").await;

    run(&mut admin, "SELECT pg_stat_reset_shared()").await;
    let second = start();
    for proxy in [&first, &second] {
        run(&mut app(kind, proxy.port(kind)).await, &format!("SELECT atone_join('{xid}')")).await;
        assert_eq!(primary(proxy), name);
    }
    run(&mut early, "COMMIT").await;
    roll_back(&mut early).await;
    assert!(!first.log().contains("the primary has changed"));

    // The postmaster survives, and recovers from the write-ahead log.
    let backend = run(&mut admin, "CHECKPOINT; SELECT pg_backend_pid()").await;
    install::run(Command::new("kill").args(["-s", "KILL", &backend])).unwrap();
    wait::until("the crash is noticed", async || if primary(&first) == name { Err(()) } else { Ok(()) })
        .await;
    until_health(&second, &format!("/primaries/{}", kind.resource()), primary(&first)).await;
    rollback_works(&mut app(kind, first.port(kind)).await).await;
}

/// Aurora refuses the WAL functions unless `wal_level` is `logical`.
#[tokio::test]
#[ignore = "full tier"]
async fn a_server_may_refuse_the_wal_functions() {
    for (revoked, level, words) in [
        ("FUNCTION pg_current_wal_lsn", "ok", "failovers can be detected"),
        ("FUNCTION pg_stat_get_recovery_prefetch", "note", "a crash of one backend goes unnoticed"),
    ] {
        let mut database = Database::lease(Kind::Pg15).unwrap();
        let statements = format!(
            "REVOKE EXECUTE ON {revoked} FROM PUBLIC; CREATE ROLE plain LOGIN PASSWORD 'secret'; \
             GRANT pg_read_all_data, pg_write_all_data, pg_read_all_stats, pg_signal_backend, app TO plain; \
             GRANT CREATE ON DATABASE shop TO plain"
        );
        run(&mut create_shop(&database).await, &statements).await;
        let section = section(&url_as(&database, "plain"));
        doctor(&section).passes().has(level, words);
        let proxy = start(&section).unwrap();
        rollback_works(&mut app(Kind::Pg15, port(&proxy)).await).await;
        let before = health(&proxy)["primaries"].clone();
        database.reboot().unwrap();
        rollback_works(&mut app(Kind::Pg15, port(&proxy)).await).await;
        assert_ne!(health(&proxy)["primaries"], before);
    }
}

/// Azure may not grant `pg_write_all_data`.
#[tokio::test]
async fn membership_in_the_owner_replaces_the_right_to_write_all_tables() {
    let database = Database::lease(Kind::Pg15).unwrap();
    let statements = "CREATE ROLE plain LOGIN PASSWORD 'secret' IN ROLE pg_read_all_data, pg_read_all_stats, pg_signal_backend, app; \
         GRANT CREATE ON DATABASE shop TO plain; CREATE ROLE stranger; CREATE TABLE public.other (id int PRIMARY KEY); \
         ALTER TABLE public.other OWNER TO stranger; CREATE ROLE writer LOGIN PASSWORD 'app'; GRANT ALL ON public.other TO writer";
    run(&mut create_shop(&database).await, statements).await;
    let section = section(&url_as(&database, "plain"));
    doctor(&section).passes().has("note", "public.other cannot be written in a global transaction");
    let proxy = start(&section).unwrap();
    rollback_works(&mut app(Kind::Pg15, port(&proxy)).await).await;
    let mut writer = Session::open_as(("writer", "app"), Kind::Pg15, port(&proxy), "public").await.unwrap();
    run(&mut writer, "INSERT INTO other VALUES (1); SELECT atone_begin()").await;
    let (_, why) = writer.query("INSERT INTO other VALUES (2)").await.unwrap_err();
    assert!(why.contains("GRANT \"stranger\" TO \"plain\""), "{why}");
    assert_eq!(run(&mut admin(&database).await, "SELECT count(*) FROM public.other").await, "1");
}
