//! Setups of Seata's client beside the starter: each works, or is refused with its fix.
//!
//! The service in `tests/clients/seata-setups` has the oldest supported Spring Boot, Seata 1.6 and Druid. It writes `shop` through the
//! proxy, and `shop_tenant` directly through Seata's `DataSourceProxy`.

use super::from_seata::UNDO_LOG;
use super::service::{GO, Package, Stack, block, folder, leaf, nest};
use crate::deployment::{admin, run};
use atone_tests::install::examples;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Coordinator, Kind, ports, process::Process, temp_dir::TempDir};
use atone_tests::{Result, load};
use std::collections::BTreeSet;
use std::process::Command;

const KIND: Kind = Kind::MySql;
const OLDEST_BOOT: &str = "boot-2.3";
/// A JVM starts slowly on a busy machine.
const START_ATTEMPTS: usize = 5;
const SAGA_TABLES: &str = "\
    CREATE TABLE shop.seata_state_machine_def (id VARCHAR(32) PRIMARY KEY, name TEXT, tenant_id TEXT, app_name TEXT, type TEXT, \
        comment_ TEXT, ver TEXT, status TEXT, recover_strategy TEXT, gmt_create DATETIME(3), content TEXT); \
    CREATE TABLE shop.seata_state_machine_inst (id VARCHAR(128) PRIMARY KEY, machine_id TEXT, tenant_id TEXT, parent_id TEXT, \
        business_key TEXT, status TEXT, compensation_status TEXT, gmt_started DATETIME(3), gmt_end DATETIME(3), \
        gmt_updated DATETIME(3), start_params TEXT, end_params TEXT, excep BLOB, is_running BOOL)";

fn command(profile: &str) -> Result<Command> {
    let mut command = examples::jvm(&folder("seata-setups"), profile)?;
    command.args(["-Duser.home=target", "-cp", "target/classes:target/dependency/*", "depot.App"]);
    Ok(command)
}

struct Setup {
    stack: Stack,
    seata_port: u16,
    _coordinator: Coordinator,
}

impl Setup {
    async fn start() -> Self {
        let seata_port = ports::free();
        let coordinator =
            Coordinator::start_with(Profile::Debug, &format!("[seata]\nlisten = {seata_port}")).unwrap();
        let stack = Stack::start_with(&[KIND], Some(&coordinator)).await;
        let tables =
            format!("CREATE TABLE shop.{UNDO_LOG}; CREATE TABLE shop_tenant.{UNDO_LOG}; {SAGA_TABLES}");
        run(&mut admin(stack.database(KIND)).await, &tables).await;
        Self { stack, seata_port, _coordinator: coordinator }
    }

    /// The log of a service that must not start.
    fn refusal(&self, profile: &str, arguments: &[&str]) -> String {
        let variables = [
            ("PORT", ports::free()),
            ("PROXY_PORT", self.stack.proxy_port(KIND)),
            ("DIRECT_PORT", self.stack.database(KIND).port()),
            ("SEATA_PORT", self.seata_port),
        ];
        let mut command = command(profile).unwrap();
        command.args(arguments).envs(variables.map(|(name, port)| (name, port.to_string())));
        let logs = TempDir::new("service").unwrap();
        let mut process = Process::start("service", &mut command, &logs.join("log")).unwrap();
        let status = (0..START_ATTEMPTS).find_map(|_| process.wait_for_end().ok());
        assert!(status.is_some_and(|status| !status.success()), "{arguments:?}: {}", process.log());
        process.log()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn the_oldest_spring_boot_works_beside_seatas_proxy_and_refuses_sagas() {
    static SERVICE: Package = Package { command: || command(OLDEST_BOOT), ..GO };
    let _alone = load::run_alone();
    let mut setup = Setup::start().await;
    let service = setup.stack.serve_with(&SERVICE, KIND, &[("SEATA_PORT", setup.seata_port)]);
    let order = |id| {
        let hook = nest("after_commit", vec![leaf("bypass", "", id + 1)]);
        vec![leaf("write", "", id), leaf("bypass", "", id), hook]
    };
    let saga = || leaf("saga", "", 0);
    for (script, outcome) in [
        (block(0, order(10)), "succeeded"),
        (block(0, [order(20), vec![leaf("throw", "", 0)]].concat()), "planned"),
        (saga(), "saga modes"),
        (block(0, vec![leaf("write", "", 30), saga()]), "saga modes"),
    ] {
        let (_, reply) = service.send(None, std::slice::from_ref(&script));
        assert!(reply.contains(outcome), "{script}: {reply}\n{}", service.process.log());
    }
    assert_eq!(setup.stack.take_books(KIND).await.entries, BTreeSet::from([10]));
    assert_eq!(setup.stack.ids_in(KIND, "shop_tenant.entry").await, BTreeSet::from([10, 11]));
    let mut direct = admin(setup.stack.database(KIND)).await;
    assert_eq!(run(&mut direct, "SELECT count(*) FROM shop.seata_state_machine_inst").await, "0");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn an_older_spring_boot_does_not_start() {
    let _alone = load::run_alone();
    let log = Setup::start().await.refusal("boot-2.2", &[]);
    assert!(log.contains("needs Spring Boot 2.3 or later"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn seatas_proxy_around_atones_does_not_start() {
    let _alone = load::run_alone();
    let setup = Setup::start().await;
    let automatic = "--seata.enable-auto-data-source-proxy=true";
    for arguments in [
        &["--spring.profiles.active=own-bean"][..],
        &["--spring.profiles.active=no-bean"],
        &["--spring.profiles.active=native-xa"],
        &[automatic],
        &[automatic, "--seata.data-source-proxy-mode=XA"],
    ] {
        let log = setup.refusal(OLDEST_BOOT, arguments);
        assert!(log.contains("which leads to Atone's proxy"), "{arguments:?}: {log}");
    }
}
