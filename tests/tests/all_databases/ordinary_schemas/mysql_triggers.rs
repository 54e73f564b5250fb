//! MySQL's undo fires triggers. It restores each row exactly, or the write is refused.

use super::{assert_refused, assert_undone, check, define, roll_back, undecided, workload};
use crate::shop::{Shop, pooled, run};
use atone_tests::api::atone;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Database, Kind};
use atone_tests::session::Session;

const PARCEL: [&str; 3] = [
    "USE shop",
    "CREATE TABLE parcel (id INT PRIMARY KEY, step INT, stamp DATETIME(6), code VARCHAR(64), n INT)",
    "INSERT INTO parcel VALUES (1, 2, '2019-01-01', 'old', 5)",
];
const PARCELS: &str = "SELECT * FROM parcel ORDER BY id";
const ADVANCE: &str = "UPDATE parcel SET step = 3, code = 'new' WHERE id = 1";
const STAMPS_PAYMENT: &str = "IF NEW.step = 2 AND OLD.step <> 2 THEN SET NEW.stamp = NOW(); END IF";
const HASHES_CODE: &str = "IF NEW.code <> OLD.code THEN SET NEW.code = SHA2(NEW.code, 256); END IF";
const FORBIDS_STEP_BACK: &str =
    "IF NEW.step < OLD.step THEN SIGNAL SQLSTATE '45000' SET MYSQL_ERRNO = 5001; END IF";

async fn with_parcels(shop: Shop) -> Shop {
    define(&mut shop.admin().await, &PARCEL).await;
    shop
}

/// Replaces the trigger `fires` of `parcel`, without the proxy.
async fn set_trigger_directly(shop: &Shop, event: &str, body: &str) {
    let create = format!("CREATE TRIGGER fires {event} ON parcel FOR EACH ROW {body}");
    define(&mut shop.admin().await, &["USE shop", "DROP TRIGGER IF EXISTS fires", &create]).await;
}

async fn set_trigger(shop: &Shop, event: &str, body: &str) {
    set_trigger_directly(shop, event, body).await;
    forget_definitions(shop).await;
}

/// DDL through the proxy clears its cache of definitions.
async fn forget_definitions(shop: &Shop) {
    run(&mut pooled(shop).await, "ALTER TABLE t COMMENT ''").await;
}

/// Runs the output of `atone check --sql` in the vendor's client.
async fn convert(shop: &Shop) {
    let program = binaries(Profile::Debug).unwrap().atone;
    let mut print = std::process::Command::new(program);
    let printed = print.args(["check", "--sql", "--config"]).arg(shop.proxy.config()).output().unwrap();
    assert!(printed.status.success(), "{printed:?}");
    let script = shop.proxy.config().with_file_name("convert.sql");
    std::fs::write(&script, &printed.stdout).unwrap();
    let mut client = shop.database().client();
    client.args(["--no-defaults", "-h127.0.0.1", &format!("-P{}", shop.database().port())]);
    client.args([format!("-u{}", SERVICE.0), format!("-p{}", SERVICE.1)]);
    let ran = client.stdin(std::fs::File::open(script).unwrap()).output().unwrap();
    assert!(ran.status.success(), "{ran:?}\n{}", String::from_utf8_lossy(&printed.stdout));
    forget_definitions(shop).await;
}

/// Rolls back, asserts that this is blocked, and returns the coordinator's description of the transaction.
async fn blocked(shop: &Shop, app: &mut Session, xid: &str) -> String {
    let answer = app.query(&format!("SELECT atone_rollback('{xid}')")).await;
    let api = shop.proxy.coordinator_api();
    assert_eq!(api.status(xid).unwrap(), "blocked", "{:?}: {answer:?}", shop.kind);
    atone(api.url(), &["tx", "show", xid]).unwrap().1
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_trigger_that_would_spoil_the_undo_is_refused_until_it_is_converted() {
    for kind in Kind::MYSQL_FAMILY {
        let mut shop = with_parcels(Shop::start(kind).await).await;
        let direct = &mut shop.direct().await;
        run(direct, "CREATE TABLE history (parcel INT, clerk INT NOT NULL); CREATE TABLE changed (parcel INT PRIMARY KEY)").await;
        shop.restart_with("exclude_tables = [\"history\", \"changed\"]");
        let before = run(direct, PARCELS).await;
        for body in [
            STAMPS_PAYMENT,
            HASHES_CODE,
            FORBIDS_STEP_BACK,
            "IF NEW.step < OLD.step THEN SET NEW.step = OLD.step; END IF",
            "IF NEW.step <> OLD.step THEN SET NEW.n = OLD.step; END IF",
            "SET NEW.code = CONCAT(OLD.code, 'x')",
            "SET NEW.n = NEW.n * 2",
            "INSERT INTO history VALUES (NEW.id, @clerk)",
            "INSERT INTO changed VALUES (NEW.id)",
        ] {
            set_trigger(&shop, "BEFORE UPDATE", body).await;
            assert_refused(&shop, ADVANCE, "atone check --sql").await;
            assert_eq!(run(direct, PARCELS).await, before, "{kind:?}: {body}");
            assert!(check(&shop).contains("trigger fires"), "{kind:?}: {body}");
            convert(&shop).await;
            assert!(!check(&shop).contains("trigger"), "{kind:?}: {body}");
            assert_undone(&shop, &format!("SET @clerk = 7; {ADVANCE}"), PARCELS).await;
        }
        assert_eq!(run(direct, "SELECT * FROM history").await, "1 7", "{kind:?}");
    }
}

/// A BEFORE INSERT trigger also fires for the rows of an upsert that become updates.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_total_that_is_kept_before_the_write_is_refused_until_it_is_kept_after() {
    const TOTAL: &str = "SELECT v FROM total";
    const UPSERT: &str = "INSERT INTO parcel (id, n) VALUES (1, 3), (2, 4) ON DUPLICATE KEY UPDATE n = n + 1";
    let mut shop = with_parcels(Shop::start(Kind::Maria).await).await;
    run(
        &mut shop.direct().await,
        "CREATE TABLE total (id INT PRIMARY KEY, v BIGINT); INSERT INTO total VALUES (1, 5)",
    )
    .await;
    shop.restart_with("exclude_tables = ['total']");
    for (at, (event, terms)) in
        [("INSERT", "+ NEW.n"), ("UPDATE", "+ NEW.n - OLD.n"), ("DELETE", "- OLD.n")].iter().enumerate()
    {
        let create = format!(
            "CREATE TRIGGER sums_{at} BEFORE {event} ON parcel FOR EACH ROW UPDATE total SET v = v {terms} WHERE id = 1"
        );
        define(&mut shop.admin().await, &["USE shop", &create]).await;
    }
    forget_definitions(&shop).await;
    assert_refused(&shop, UPSERT, "atone check --sql").await;
    convert(&shop).await;
    assert_undone(&shop, UPSERT, TOTAL).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_conversion_keeps_what_the_triggers_do_for_everyone_but_the_undo() {
    const DEFINITIONS: &str = "SELECT TRIGGER_NAME, DEFINER, SQL_MODE, CHARACTER_SET_CLIENT, COLLATION_CONNECTION \
        FROM information_schema.TRIGGERS WHERE TRIGGER_SCHEMA = 'shop' ORDER BY ACTION_ORDER";
    for kind in Kind::MYSQL_FAMILY {
        let shop = with_parcels(Shop::on(Database::start(kind).unwrap()).await).await;
        let admin = &mut shop.admin().await;
        let lookalike = format!("{}@x", SERVICE.0);
        let on = "BEFORE UPDATE ON parcel FOR EACH ROW";
        let definitions = [
            "USE shop",
            &format!("CREATE USER '{lookalike}'@'%' IDENTIFIED BY 'other'"),
            &format!("GRANT ALL ON shop.* TO '{lookalike}'@'%'"),
            &format!(
                "CREATE DEFINER = '{lookalike}'@'%' TRIGGER z {on} SET NEW.code = CONCAT(OLD.n, 'it''s;; \\\\ é')"
            ),
            &format!("CREATE TRIGGER a {on} DO 0"),
            "SET NAMES latin1",
            "SET sql_mode = 'ANSI_QUOTES,PIPES_AS_CONCAT'",
            &format!(
                "CREATE TRIGGER m {on} PRECEDES a BEGIN SET NEW.\"code\" = NEW.code || 'ü' || OLD.n; END"
            ),
        ];
        define(admin, &definitions).await;
        let other =
            &mut Session::open_as((&lookalike, "other"), kind, shop.database().port(), "shop").await.unwrap();
        let write = "SET @atone_undo = 1; UPDATE parcel SET code = ''; SELECT code FROM parcel";
        let code = run(other, write).await;
        let defined = run(admin, DEFINITIONS).await;

        convert(&shop).await;
        assert_eq!(run(admin, DEFINITIONS).await, defined, "{kind:?}");
        assert_eq!(run(other, write).await, code, "{kind:?}");
        assert_undone(&shop, "BEGIN; UPDATE parcel SET n = 8; UPDATE parcel SET n = 9; COMMIT", PARCELS)
            .await;

        let config = shop.proxy.config().display().to_string();
        let doctor = || atone("http://127.0.0.1:1", &["doctor", "--config", &config]).unwrap().1;
        assert!(!doctor().contains("could bypass a trigger"), "{}", doctor());
        run(admin, &format!("CREATE USER ''@'192.0.2.1', '{}'@'192.0.2.1'", SERVICE.0)).await;
        assert_eq!(doctor().matches("could bypass a trigger").count(), 2, "{}", doctor());
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_copy_or_a_history_with_a_foreign_key_is_not_converted() {
    for kind in Kind::MYSQL_FAMILY {
        let mut shop = with_parcels(Shop::start(kind).await).await;
        let tables = "CREATE TABLE copy (step INT, clerk INT); CREATE TABLE history (parcel INT, FOREIGN KEY (parcel) REFERENCES parcel (id))";
        run(&mut shop.direct().await, tables).await;
        shop.restart_with("exclude_tables = [\"copy\", \"history\"]");
        for (body, words) in [
            ("UPDATE copy SET step = NEW.step, clerk = @clerk", "Do its work in the application"),
            ("INSERT INTO history VALUES (NEW.id)", "whose foreign key to shop.parcel can block the undo"),
        ] {
            set_trigger(&shop, "AFTER UPDATE", body).await;
            convert(&shop).await;
            assert_refused(&shop, ADVANCE, words).await;
            assert!(check(&shop).contains(words), "{}", check(&shop));
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_expression_of_the_new_row_passes_if_it_leaves_the_before_image_unchanged() {
    const NORMALIZES: &str =
        "BEGIN SET new.code = LOWER(new.code); IF NEW.n < 0 THEN SET NEW.n = 0; END IF; END";
    const OF_OLD_ROW: &str = "UPDATE parcel SET n = 2 WHERE id = 2";
    for kind in Kind::MYSQL_FAMILY {
        let mut shop = with_parcels(Shop::start(kind).await).await;
        let direct = &mut shop.direct().await;
        run(direct, "INSERT INTO parcel (id, code, n) VALUES (2, 'Old', 1)").await;
        set_trigger(&shop, "BEFORE UPDATE", NORMALIZES).await;
        assert_undone(&shop, "UPDATE parcel SET code = 'NEW', n = -4 WHERE id = 1", PARCELS).await;
        assert_refused(&shop, OF_OLD_ROW, "would change the old value of code").await;
        let work = |n| {
            format!(
                "INSERT INTO parcel (id, code) VALUES ({n}, 'a'); UPDATE parcel SET code = 'B' WHERE id = {n}"
            )
        };
        let committed = workload::with_rollbacks(&shop, work).await;
        assert_eq!(
            run(direct, "SELECT id FROM parcel WHERE id > 2 ORDER BY id").await,
            committed,
            "{kind:?}"
        );

        // A direct write to a column that the trigger may set is a dirty write like any other.
        let app = &mut pooled(&shop).await;
        let (xid, _) = undecided(app, "UPDATE parcel SET n = n - 2 WHERE id = 1").await;
        run(direct, "UPDATE parcel SET n = n + 100 WHERE id = 1").await;
        assert!(blocked(&shop, app, &xid).await.contains("changed by someone else (n)"));
        assert_eq!(run(direct, "SELECT n FROM parcel WHERE id = 1").await, "103", "{kind:?}");
        run(direct, "UPDATE parcel SET n = 3 WHERE id = 1").await;
        retry(&shop, &xid);

        shop.restart_with("mode = \"auto\"");
        let before = run(direct, PARCELS).await;
        let app = &mut pooled(&shop).await;
        for work in [OF_OLD_ROW, &format!("BEGIN; {OF_OLD_ROW}; COMMIT")] {
            let (xid, _) = undecided(app, work).await;
            assert_ne!(run(&mut shop.admin().await, "XA RECOVER").await, "", "{kind:?}");
            roll_back(app, &xid).await;
            assert_eq!(run(direct, PARCELS).await, before, "{kind:?}");
        }
    }
}

fn retry(shop: &Shop, xid: &str) {
    let api = shop.proxy.coordinator_api();
    api.rollback(xid).unwrap();
    assert_eq!(api.status(xid).unwrap(), "rolled_back", "{:?}", shop.kind);
}

/// The same holds for a branch of release 0.5.0, which accepted these triggers.
#[tokio::test]
#[ignore = "extended tier"]
async fn an_undo_that_meets_a_refused_trigger_is_corrected_or_blocked() {
    for kind in Kind::MYSQL_FAMILY {
        let shop = with_parcels(Shop::start(kind).await).await;
        let direct = &mut shop.direct().await;
        let app = &mut pooled(&shop).await;
        let before = run(direct, PARCELS).await;
        for (body, reason) in [
            (HASHES_CODE, Some("because a trigger changes code")),
            (FORBIDS_STEP_BACK, Some("the database refuses the undo")),
            (STAMPS_PAYMENT, None),
        ] {
            let (xid, _) = undecided(app, ADVANCE).await;
            set_trigger_directly(&shop, "BEFORE UPDATE", body).await;
            if let Some(reason) = reason {
                let shown = blocked(&shop, app, &xid).await;
                assert!(shown.contains(reason), "{kind:?}: {shown}");
                convert(&shop).await;
                retry(&shop, &xid);
            } else {
                roll_back(app, &xid).await;
            }
            assert_eq!(run(direct, PARCELS).await, before, "{kind:?}: {body}");
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn triggers_see_the_writers_time_and_the_repeated_hour_is_restored() {
    // The zone goes from +02:00 to +01:00 at 1603587600. So 02:30 occurs half an hour before that, and half an hour after it.
    const ZONE: &str = "INSERT INTO time_zone VALUES (9000, 'N'); INSERT INTO time_zone_name VALUES ('Test/Autumn', 9000); \
        INSERT INTO time_zone_transition_type VALUES (9000, 0, 3600, 0, 'W'), (9000, 1, 7200, 1, 'S'); \
        INSERT INTO time_zone_transition VALUES (9000, 1585443600, 1), (9000, 1603587600, 0)";
    const ROWS: &str = "ALTER TABLE parcel ADD sent TIMESTAMP NULL; SET time_zone = '+00:00'; \
        REPLACE INTO parcel (id, n, sent) VALUES (1, 0, FROM_UNIXTIME(1603585800)), (2, 0, FROM_UNIXTIME(1603589400))";
    const INSTANTS: &str = "SELECT UNIX_TIMESTAMP(sent) FROM parcel ORDER BY id";
    for kind in Kind::MYSQL_FAMILY {
        let server = Database::start_with_options(kind, &["--default-time-zone=+08:00"]).unwrap();
        let shop = with_parcels(Shop::on(server).await).await;
        run(&mut shop.admin().await, ZONE).await;
        run(&mut shop.direct().await, ROWS).await;
        set_trigger(&shop, "BEFORE UPDATE", "SET NEW.stamp = NOW(6), NEW.n = OLD.n + 1").await;
        let app = &mut pooled(&shop).await;
        for zone in ["DEFAULT", "'Test/Autumn'", "'-03:30'", "'+00:00'"] {
            let start = run(app, &format!("SET time_zone = {zone}; SELECT NOW(6)")).await;
            let (xid, _) = undecided(app, "UPDATE parcel SET sent = NULL; UPDATE parcel SET step = 1").await;
            roll_back(app, &xid).await;
            let stamped = format!("SELECT count(*) FROM parcel WHERE stamp BETWEEN '{start}' AND NOW(6)");
            assert_eq!(run(app, &stamped).await, "2", "{kind:?}: {zone}");
            let (xid, _) = undecided(app, "DELETE FROM parcel").await;
            roll_back(app, &xid).await;
            assert_eq!(run(app, INSTANTS).await, "1603585800 1603589400", "{kind:?}: {zone}");
        }
        // Each of the eight updates has counted, and so has its undo.
        assert_eq!(run(app, "SELECT n FROM parcel").await, "16 16", "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_trigger_may_fill_a_key_that_the_insert_gives() {
    for kind in Kind::MYSQL_FAMILY {
        let shop = with_parcels(Shop::start(kind).await).await;
        run(&mut shop.direct().await, "INSERT INTO parcel (id) VALUES (0)").await;
        for body in [
            "SET NEW.id = IFNULL(NEW.id, 99)",
            "IF NEW.id IS NULL OR NEW.id = 0 THEN SET NEW.id = 99; END IF",
        ] {
            set_trigger(&shop, "BEFORE INSERT", body).await;
            assert_undone(
                &shop,
                "INSERT INTO parcel (id) VALUES (2), (3); DELETE FROM parcel WHERE id = 1",
                PARCELS,
            )
            .await;
            assert_refused(&shop, "INSERT INTO parcel (id) VALUES (NULL)", "id").await;
        }
        for write in ["INSERT INTO parcel (id) VALUES (0)", "DELETE FROM parcel WHERE id = 0"] {
            assert_refused(&shop, write, "would replace the id of a stored row").await;
        }
        assert_eq!(
            run(&mut shop.direct().await, "SELECT id FROM parcel ORDER BY id").await,
            "0 1",
            "{kind:?}"
        );
    }
}

/// The write makes the trigger choose one value for its history, and the undo another.
#[tokio::test]
async fn a_history_must_hold_each_value_that_its_trigger_may_choose() {
    // Each is the history's column, with a value that it holds and one that it does not.
    const COLUMNS: [(&str, &str, &str); 8] = [
        ("VARCHAR(4)", "'more'", "'fewer'"),
        ("TINYINT UNSIGNED", "255", "-1"),
        ("DECIMAL(3, 1)", "-99", "100"),
        ("INT", "NEW.n", "'none'"),
        ("INT NOT NULL", "NEW.n IS NULL", "NULL"),
        ("DATETIME(6)", "NOW()", "0"),
        ("ENUM('up', 'down')", "'up'", "'level'"),
        ("CHAR(1) CHARACTER SET ascii", "'a'", "'\u{e4}'"),
    ];
    // The write chooses `A`, and the undo `B`.
    const CHOICES: [&str; 3] = [
        "IF(NEW.step > OLD.step, A, B)",
        "CASE WHEN NEW.step < OLD.step THEN (B) ELSE A END",
        "COALESCE(CASE NEW.step WHEN 3 THEN A END, B)",
    ];
    for kind in Kind::mysql_servers() {
        let mut shop = with_parcels(Shop::start(kind).await).await;
        let direct = &mut shop.direct().await;
        shop.restart_with("exclude_tables = [\"history\"]");
        for (number, (column, held, rejected)) in COLUMNS.into_iter().enumerate() {
            run(direct, &format!("DROP TABLE IF EXISTS history; CREATE TABLE history (v {column})")).await;
            let choice = CHOICES[number % CHOICES.len()];
            let body = |undone: &str| {
                let value = choice.replace(" A", &format!(" {held}")).replace(" B)", &format!(" {undone})"));
                format!("INSERT INTO history VALUES ({})", value.replace("(B)", &format!("({undone})")))
            };
            set_trigger(&shop, "AFTER UPDATE", &body(rejected)).await;
            assert_refused(&shop, ADVANCE, "whose column v may reject its value").await;
            set_trigger(&shop, "AFTER UPDATE", &body(held)).await;
            assert_undone(&shop, ADVANCE, PARCELS).await;
        }
    }
}
