//! Real applications, unchanged, behind the gateway. See `tests/applications/README.md`.

use crate::deployment::{admin, run};
use atone_tests::install::examples;
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::{Profile, workspace};
use atone_tests::servers::process::Process;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Database, Kind, Proxy, ports};
use atone_tests::session::Session;
use atone_tests::{load, wait};
use std::process::Command;

/// On a busy machine, a run takes several times `wait::TIMEOUT`.
const WAITS_PER_RUN: usize = 5;
/// Per run, by all users of Oscar. Each is two items at a price of 10.
const PURCHASES: u32 = 32;
/// Per run, by all users of Flowable.
const PROCESSES: u32 = 40;
/// Per run, by all editors of WordPress. Each publishes one post, and half of those end in the trash.
const WORKFLOWS: u32 = 24;

/// Gives each of the application's tables a policy that holds for its owner too, and that admits every row.
const ROW_SECURITY: &str = "DO $$ DECLARE name regclass; BEGIN \
    FOR name IN SELECT oid FROM pg_class WHERE relkind = 'r' AND relowner = 'app'::regrole LOOP \
        EXECUTE format('ALTER TABLE %s ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY', name); \
        EXECUTE format('CREATE POLICY tenant ON %s USING (current_setting(''shop.tenant'', true) IS NULL)', name); \
    END LOOP; END $$";

struct Application<'a> {
    command: &'a dyn Fn() -> Command,
    /// The gateway's routes and further keys.
    gateway: &'a str,
    /// Queries, and what one run adds to the result of each.
    books: &'a [(&'a str, u32)],
    /// Whether jobs write under the trace of a committed request.
    writes_late: bool,
    /// Whether each table gets row security after the direct run. Only on PostgreSQL.
    has_row_security: bool,
}

impl Application<'_> {
    /// Runs the application three times on the same tables: directly, through Atone without rollbacks, and with them.
    async fn check(&self, kind: Kind) {
        let _alone = load::run_alone();
        let database = Database::lease(kind).unwrap();
        let mut direct = admin(&database).await;
        let prepare = if kind.is_postgres() {
            "GRANT ALL ON SCHEMA public TO app"
        } else {
            "CREATE DATABASE shop; USE shop"
        };
        run(&mut direct, prepare).await;
        let server = ports::free();
        assert_eq!(self.play("direct", kind, [database.port(), server, server]), 0, "errors without Atone");
        self.check_books(&mut direct, 1).await;
        if self.has_row_security {
            direct.query(ROW_SECURITY).await.unwrap();
        }

        let (gateway, server) = (ports::free(), ports::free());
        let more = format!(
            "[[gateway]]\nlisten = {gateway}\nupstream = \"http://127.0.0.1:{server}\"\n{}",
            self.gateway
        );
        // The policies bind the tables' owner too, so the undo cannot run as that owner.
        let keys = if self.has_row_security { "trusted_owners = ['app']" } else { "" };
        let proxy = Proxy::launch(Profile::Debug, None, &[Section::of(&database, keys)], &more).unwrap();
        let through_atone = [proxy.port(kind), server, gateway];
        assert_eq!(self.play("commits", kind, through_atone), 0, "errors without rollbacks");
        let errors = self.play("atone", kind, through_atone);
        wait::until("no lock is held", async || {
            let locks = proxy.coordinator_api().locks("").unwrap();
            if locks.is_empty() { Ok(()) } else { Err(locks) }
        })
        .await;
        self.check_books(&mut direct, 3).await;
        let (_, metrics) = proxy.http().get_text("/metrics").unwrap();
        let is_about_reads = |line: &&str| !line.starts_with('#') && line.contains("_reads_");
        metrics.lines().filter(is_about_reads).for_each(|line| println!("{line}"));
        let counts_late =
            |line: &str| line.starts_with("atone_proxy_late_writes_total") && !line.ends_with(" 0");
        assert_eq!(metrics.lines().any(counts_late), self.writes_late, "late writes");
        let unknown = metrics.lines().find(|line| line.starts_with("atone_proxy_unknown_statements_total"));
        assert!(unknown.is_some_and(|line| line.ends_with(" 0")), "{unknown:?}");
        assert_eq!(errors, 0, "errors that the direct run lacks");
    }

    /// Prints the errors of one run, and returns the number of unexpected ones.
    fn play(&self, mode: &str, kind: Kind, ports: [u16; 3]) -> usize {
        let (mut command, logs) = ((self.command)(), TempDir::new("application").unwrap());
        command.args([mode, if kind.is_postgres() { "postgres" } else { "mysql" }]);
        command.args(ports.map(|port| port.to_string()));
        let mut process = Process::start("application", &mut command, &logs.join(mode)).unwrap();
        let status = (0..WAITS_PER_RUN).find_map(|_| process.wait_for_end().ok());
        let log = process.log();
        assert!(status.is_some_and(|status| status.success()), "{mode}: {status:?}\n{log}");
        for line in log.lines().filter(|line| line.contains("FAILED ") || line.contains("EXPECTED ")) {
            println!("{mode}: {line}");
        }
        log.matches("FAILED ").count()
    }

    async fn check_books(&self, direct: &mut Session, runs: u32) {
        for (query, per_run) in self.books {
            assert_eq!(run(direct, query).await, (runs * per_run).to_string(), "after run {runs}: {query}");
        }
    }
}

fn folder(name: &str) -> String {
    workspace().join("tests/applications").join(name).display().to_string()
}

async fn oscar(kind: Kind, has_row_security: bool) {
    let media = TempDir::new("oscar").unwrap();
    let command = || {
        let mut command = examples::python(&folder("oscar")).unwrap();
        command.current_dir(media.join("."));
        command
    };
    let books = &[
        ("SELECT COUNT(*) FROM order_order", PURCHASES),
        ("SELECT ROUND(SUM(total_incl_tax)) FROM order_order", 20 * PURCHASES),
        ("SELECT COUNT(*) FROM order_shippingaddress", PURCHASES),
        ("SELECT COUNT(*) FROM basket_basket WHERE status = 'Submitted'", PURCHASES),
        ("SELECT SUM(quantity) FROM basket_line", 2 * PURCHASES),
        ("SELECT SUM(num_allocated) FROM partner_stockrecord", 2 * PURCHASES),
        (
            "SELECT COUNT(*) FROM partner_stockrecord s \
             WHERE num_allocated <> (SELECT SUM(quantity) FROM order_line WHERE stockrecord_id = s.id)",
            0,
        ),
        ("SELECT SUM(num_views) FROM analytics_productrecord", PURCHASES),
        ("SELECT SUM(num_basket_additions) FROM analytics_productrecord", PURCHASES),
        ("SELECT SUM(num_purchases) FROM analytics_productrecord", 2 * PURCHASES),
        ("SELECT ROUND(SUM(total_spent)) FROM analytics_userrecord", 20 * PURCHASES),
    ];
    Application {
        command: &command,
        gateway: "routes = ['* /*']",
        books,
        writes_late: false,
        has_row_security,
    }
    .check(kind)
    .await;
}

async fn flowable(kind: Kind) {
    let command = || examples::java(&folder("flowable"), "target/app.jar", true).unwrap();
    let books = &[
        ("SELECT SUM(sold) FROM product", PROCESSES),
        ("SELECT SUM(paid) FROM product", PROCESSES),
        ("SELECT COUNT(*) FROM ACT_HI_PROCINST", PROCESSES),
        ("SELECT COUNT(END_TIME_) FROM ACT_HI_PROCINST", PROCESSES),
        ("SELECT COUNT(*) FROM ACT_HI_TASKINST", PROCESSES),
        ("SELECT COUNT(*) FROM ACT_HI_ACTINST WHERE ACT_TYPE_ = 'serviceTask'", 2 * PROCESSES),
        ("SELECT COUNT(*) FROM ACT_HI_VARINST", 2 * PROCESSES),
        ("SELECT COUNT(*) FROM ACT_RU_EXECUTION", 0),
        ("SELECT COUNT(*) FROM ACT_RU_JOB", 0),
        ("SELECT COUNT(*) FROM ACT_RU_TIMER_JOB", 0),
        ("SELECT COUNT(*) FROM ACT_RU_DEADLETTER_JOB", 0),
    ];
    Application {
        command: &command,
        gateway: "routes = ['POST /*']",
        books,
        writes_late: true,
        has_row_security: false,
    }
    .check(kind)
    .await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn oscar_on_postgres() {
    oscar(Kind::Pg15, false).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn oscar_with_row_security() {
    oscar(Kind::Pg15, true).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn oscar_on_mysql() {
    oscar(Kind::MySql, false).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn flowable_on_postgres() {
    flowable(Kind::Pg15).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn flowable_on_mysql() {
    flowable(Kind::MySql).await;
}

/// WordPress stores counts of posts and comments. Concurrent requests can miscount them on one database too, so the books omit them.
#[tokio::test]
#[ignore = "full tier"]
async fn wordpress_on_mariadb() {
    let site = TempDir::new("wordpress").unwrap();
    let command = || {
        let mut command = examples::wordpress(&folder("wordpress")).unwrap();
        command.current_dir(site.path());
        command
    };
    let books = &[
        (
            "SELECT COUNT(*) FROM wp_posts WHERE post_type = 'post' AND post_title LIKE 'Post %'",
            WORKFLOWS / 2,
        ),
        (
            "SELECT COUNT(*) FROM wp_posts WHERE post_status = 'trash' AND post_content = 'edited kept'",
            WORKFLOWS / 2,
        ),
        ("SELECT COUNT(*) FROM wp_posts WHERE post_status = 'future'", WORKFLOWS),
        ("SELECT COUNT(*) FROM wp_comments WHERE comment_content LIKE 'Comment %'", WORKFLOWS),
        ("SELECT COUNT(*) FROM wp_posts WHERE CONCAT(post_title, post_content) LIKE '%doomed%'", 0),
        ("SELECT COUNT(*) FROM wp_comments WHERE comment_content LIKE '%doomed%'", 0),
        ("SELECT COUNT(*) FROM wp_term_relationships WHERE object_id NOT IN (SELECT ID FROM wp_posts)", 0),
    ];
    let gateway = "routes = ['POST /wp-json/*', 'DELETE /wp-json/*']\nretries = 3";
    Application { command: &command, gateway, books, writes_late: false, has_row_security: false }
        .check(Kind::Maria)
        .await;
}
