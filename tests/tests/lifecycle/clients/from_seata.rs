//! Two Spring Cloud services take each step of `docs/seata.md`, and go back.
//!
//! `orders` has Spring Boot 3.5 and Seata 2.5, and writes `shop.entry`. `stock` has Spring Boot 2.6 on Java 8 and Seata 1.6, and writes
//! `shop_tenant.entry`. Both are the program in `tests/clients/seata`, whose `STEP` chooses the settings.

use super::service::{GO, Package, Service, Stack, block, call, folder, leaf, nest};
use crate::deployment::{admin, run};
use atone_tests::install::{self, examples};
use atone_tests::servers::binaries::{Profile, binaries, workspace};
use atone_tests::servers::{Coordinator, Kind, ports, process::Process, temp_dir::TempDir};
use atone_tests::{Result, load, wait};
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::TcpStream;
use std::process::Command;

const KIND: Kind = Kind::MySql;
/// The last release that finds a starter only in `spring.factories`.
const BOOT_2: &str = "boot-2.6";
/// A JVM starts slowly on a busy machine.
const START_ATTEMPTS: usize = 5;
pub(super) const UNDO_LOG: &str = "undo_log (branch_id BIGINT, xid VARCHAR(128), context VARCHAR(128), rollback_info LONGBLOB, \
                        log_status INT, log_created DATETIME(6), log_modified DATETIME(6), PRIMARY KEY (xid, branch_id))";
const FENCE_LOG: &str = "tcc_fence_log (xid VARCHAR(128), branch_id BIGINT, action_name VARCHAR(64), status INT, \
                         gmt_create DATETIME(3), gmt_modified DATETIME(3), PRIMARY KEY (xid, branch_id))";

/// The service, without the libraries whose names contain this text.
fn command(profile: &str, without: Option<&str>) -> Result<Command> {
    let mut command = examples::jvm(&folder("seata"), profile)?;
    let libraries = command.get_current_dir().unwrap().join("target/dependency").read_dir().unwrap();
    let names = BTreeSet::from_iter(libraries.map(|file| file.unwrap().file_name().into_string().unwrap()));
    let kept = names.iter().filter(|name| without.is_none_or(|text| !name.contains(text)));
    let path = Vec::from_iter(kept.map(|name| format!("target/dependency/{name}"))).join(":");
    // Sentinel and Dubbo keep files in the home directory.
    command.args(["-Duser.home=target", "-cp", &format!("target/classes:{path}"), "mall.App"]);
    command.env("SCHEMA", if profile == BOOT_2 { "shop_tenant" } else { "shop" });
    Ok(command)
}

/// For each service: with only Seata's client, with both, and with only the starter.
static PROGRAMS: [[Package; 3]; 2] = [
    [
        Package { command: || command("boot-3.5", Some("atone")), ..GO },
        Package { command: || command("boot-3.5", None), ..GO },
        Package { command: || command("boot-3.5", Some("seata")), ..GO },
    ],
    [
        Package { command: || command(BOOT_2, Some("atone")), ..GO },
        Package { command: || command(BOOT_2, None), ..GO },
        Package { command: || command(BOOT_2, Some("seata")), ..GO },
    ],
];

fn start_seata_server(port: u16, dir: &TempDir) -> Process {
    install::class_path(&workspace().join("tests/benches/comparison/java/server/pom.xml"), &dir.join("jars"))
        .unwrap();
    let mut java = Command::new(install::program("java", &["default-jdk-headless"]).unwrap());
    java.args(["-XX:TieredStopAtLevel=1", "-cp", &std::fs::read_to_string(dir.join("jars")).unwrap()]);
    java.args([format!("-Dserver.servicePort={port}"), format!("-Dserver.port={}", ports::free())]);
    java.args(["-Dserver.address=127.0.0.1", "-Dlog.home=logs", "-Dstore.file.dir=store"]);
    java.arg(folder("seata/LoopbackServer.java")).current_dir(dir.path());
    let mut process = Process::start("seata-server", &mut java, &dir.join("log")).unwrap();
    let mut listens = || process.until("listening", || TcpStream::connect(("127.0.0.1", port)).ok());
    (1..START_ATTEMPTS).find_map(|_| listens().ok()).unwrap_or_else(|| listens().unwrap());
    process
}

/// Restarts the proxy with the file of `atone init`. Only its addresses and its directory are changed.
fn use_file_of_init(stack: &mut Stack, dir: &TempDir) {
    let mut init = Command::new(binaries(Profile::Debug).unwrap().atone);
    init.args(["init", &format!("{}={}", KIND.resource(), stack.database(KIND).url())]);
    install::run(init.args(["--schema", "shop", "--schema", "shop_tenant"]).current_dir(dir.path())).unwrap();
    let own = std::fs::read_to_string(stack.proxy.config()).unwrap();
    let mut text = String::new();
    for line in std::fs::read_to_string(dir.join("proxy.toml")).unwrap().lines() {
        let setting = line.trim_start_matches("# ");
        let key = ["coordinators =", "data_dir =", "http =", "listen ="]
            .into_iter()
            .find(|key| setting.starts_with(key));
        text += key.map_or(line, |key| own.lines().find(|line| line.starts_with(key)).unwrap());
        text += "\n";
    }
    std::fs::write(stack.proxy.config(), text).unwrap();
    stack.proxy.restart().unwrap();
}

fn write(id: usize) -> Value {
    leaf("write", "", id)
}

fn throw() -> Value {
    leaf("throw", "", 0)
}

/// A call by the name of the Feign client, or of another kind of client.
fn remote(client: &str, steps: Vec<Value>) -> Value {
    call(client, "", steps)
}

fn optional(step: Value) -> Value {
    nest("try", vec![step])
}

struct System {
    services: [Option<Service>; 2],
    /// The ports of the two services, and of the one that is added in step 4.
    ports: [u16; 3],
    stack: Stack,
}

impl System {
    /// Restarts a service as it is after this step of the manual. Step 7 stands for 6 with a list of services.
    fn deploy(&mut self, at: usize, step: u16, coordinator_port: u16, is_strict: bool) {
        println!("service {at} takes step {step}");
        self.services[at] = None;
        let mut variables = vec![
            ("PORT", self.ports[at]),
            ("PEER_PORT", self.ports[1 - at]),
            ("NEW_PORT", self.ports[2]),
            ("STEP", step),
            ("SEATA_PORT", coordinator_port),
        ];
        if !is_strict {
            variables.push(("ATONE_STRICT", 0));
        }
        let program = &PROGRAMS[at][usize::from(step.clamp(4, 6) - 4)];
        self.services[at] = Some(self.stack.serve_with(program, KIND, &variables));
    }

    /// Runs the steps in a transaction of one service. Its reply must contain `outcome`. Then its own table and that of the other
    /// service must have these entries.
    async fn check(&mut self, at: usize, steps: Vec<Value>, outcome: &str, own: &[usize], other: &[usize]) {
        self.check_script(at, block(0, steps), outcome, own, other).await;
    }

    /// Like [`Self::check`], for a script that begins its own transaction.
    async fn check_script(
        &mut self,
        at: usize,
        script: Value,
        outcome: &str,
        own: &[usize],
        other: &[usize],
    ) {
        let service = self.services[at].as_ref().unwrap();
        let (_, reply) = service.send(None, std::slice::from_ref(&script));
        assert!(reply.contains(outcome), "service {at}, {script}: {reply}\n{}", service.process.log());
        let tables = ["shop.entry", "shop_tenant.entry"];
        let expected = [own, other].map(|ids| BTreeSet::from_iter(ids.iter().copied()));
        // A participant's hooks, and Seata's release of its locks, follow the reply.
        wait::until("the tables have their entries", async || {
            let found =
                [self.stack.ids_in(KIND, tables[at]).await, self.stack.ids_in(KIND, tables[1 - at]).await];
            let is_done = found == expected && self.stack.api.locks("").unwrap().is_empty();
            if is_done { Ok(()) } else { Err(format!("service {at}, {script}: {found:?}")) }
        })
        .await;
        run(
            &mut admin(self.stack.database(KIND)).await,
            "DELETE FROM shop.entry; DELETE FROM shop_tenant.entry",
        )
        .await;
    }

    async fn commits_and_rolls_back(&mut self) {
        for at in 0..2 {
            let order = || vec![write(1), remote("peer", vec![nest("local", vec![write(2)]), write(3)])];
            self.check(at, order(), "succeeded", &[1], &[2, 3]).await;
            self.check(at, [order(), vec![throw()]].concat(), "planned", &[], &[]).await;
            self.check(at, vec![write(1), remote("peer", vec![write(2), throw()])], "planned", &[], &[])
                .await;
            // These modes keep their writes, whatever becomes of the caller.
            let apart =
                vec![nest("requires_new", vec![write(2)]), nest("not_supported", vec![write(3)]), write(4)];
            self.check(at, vec![write(1), remote("peer", apart), throw()], "planned", &[], &[2, 3]).await;
        }
    }

    /// A confirm adds 100 to the id of its try's entry, and a cancel adds 200. Nothing else may take the try back.
    async fn runs_tcc_actions(&mut self) {
        for at in 0..2 {
            for action in ["tcc", "fenced_tcc"] {
                let order = || {
                    vec![write(1), leaf(action, "", 2), write(3), remote("peer", vec![leaf(action, "", 4)])]
                };
                self.check(at, order(), "succeeded", &[1, 3, 102], &[104]).await;
                self.check(at, [order(), vec![throw()]].concat(), "planned", &[202], &[204]).await;
            }
        }
    }

    /// What holds for a try only behind the proxy.
    async fn keeps_tries_apart(&mut self) {
        for at in 0..2 {
            let reserve = || leaf("tcc", "", 2);
            let after_read = nest("local", vec![leaf("sql", "SELECT id FROM entry", 0), reserve()]);
            self.check(at, vec![after_read, throw()], "planned", &[202], &[]).await;
            let after_write = nest("local", vec![write(1), reserve()]);
            self.check(at, vec![after_write], "a TCC try cannot write", &[], &[]).await;

            // The row of a try may be changed again before the rollback.
            let change = leaf("sql", "UPDATE entry SET tenant_id = 1 WHERE id = 2", 0);
            self.check(at, vec![reserve(), change, throw()], "planned", &[202], &[]).await;

            // A try counts as a write, so a failure after it cannot be swallowed.
            let swallowed = optional(remote("peer", vec![reserve(), throw()]));
            self.check(at, vec![swallowed], "failed", &[], &[202]).await;
            self.check_script(at, nest("failed_future", vec![reserve()]), "planned", &[202], &[]).await;
        }
    }

    /// The rules that Seata's client alone does not have.
    async fn follows_the_rules(&mut self) {
        for at in 0..2 {
            // A failure cannot be swallowed.
            let half = || vec![write(2), throw()];
            for swallowed in [remote("peer", half()), remote("dubbo", half()), block(0, half())] {
                self.check(at, vec![write(1), optional(swallowed)], "failed", &[], &[]).await;
            }
            self.check(
                at,
                vec![write(1), optional(leaf("sql", "TRUNCATE TABLE entry", 0))],
                "failed",
                &[],
                &[],
            )
            .await;
            let read = leaf("sql", "SELECT IFNULL(SUM(id), 0) FROM entry", 0);
            self.check(
                at,
                vec![write(1), optional(remote("peer", vec![read, throw()]))],
                "succeeded",
                &[1],
                &[],
            )
            .await;

            let apart = optional(nest("requires_new", half()));
            self.check(at, vec![write(1), apart], "succeeded", &[1], &[]).await;

            // A block waits for its future, and may have any signature.
            self.check_script(at, nest("failed_future", vec![write(1)]), "planned", &[], &[]).await;
            self.check_script(at, nest("long_signature", vec![write(1)]), "succeeded", &[1], &[]).await;

            // A timeout prevents the commit. A service without any instance has done nothing.
            let slow = optional(remote("hasty", vec![leaf("sleep", "", 3000)]));
            self.check(at, vec![write(1), slow], "got no answer", &[], &[]).await;
            self.check(at, vec![write(1), optional(remote("absent", vec![]))], "succeeded", &[1], &[]).await;

            // Every kind of client carries the transaction.
            let calls =
                || vec![remote("dubbo", vec![write(1)]), remote("template", vec![write(2)]), write(3)];
            self.check(at, calls(), "succeeded", &[1, 3], &[2]).await;
            self.check(at, [calls(), vec![throw()]].concat(), "planned", &[], &[]).await;

            // Hooks wait for the commit, and keep their data source.
            let hook = |id| nest("after_commit", vec![nest("not_supported", vec![write(id)])]);
            let hooks = || vec![hook(1), remote("peer", vec![hook(2), nest("other_source", vec![hook(3)])])];
            self.check(at, [hooks(), vec![throw()]].concat(), "planned", &[], &[]).await;
            self.check(at, hooks(), "succeeded", &[1, 3], &[2]).await;

            // Druid's wall lets reads pass, such as PageHelper's, and still protects.
            for read in ["SELECT count(0) FROM entry", "SELECT id FROM entry WHERE id = 1 FOR UPDATE"] {
                self.check(at, vec![write(1), leaf("sql", read, 0), write(2)], "succeeded", &[1, 2], &[])
                    .await;
            }
            for attack in [
                "DELETE FROM entry WHERE id = 1 /* or x='y' */",
                "SELECT id FROM entry WHERE id = 1 OR 1 = 1",
            ] {
                // Outside a transaction there is no tag, so the wall must object to the statement itself.
                self.check_script(at, leaf("sql", attack, 0), "sql injection violation", &[], &[]).await;
                self.check(at, vec![leaf("sql", attack, 0)], "sql injection violation", &[], &[]).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn two_services_move_to_atone_and_back() {
    let _alone = load::run_alone();
    let [seata_server, atone] = [(); 2].map(|()| ports::free());
    let dir = TempDir::new("seata-server").unwrap();
    let _server = start_seata_server(seata_server, &dir);
    let coordinator = Coordinator::start_with(Profile::Debug, &format!("[seata]\nlisten = {atone}")).unwrap();
    let mut stack = Stack::start_with(&[KIND], Some(&coordinator)).await;
    use_file_of_init(&mut stack, &dir);
    let mut direct = admin(stack.database(KIND)).await;
    for schema in ["shop", "shop_tenant"] {
        run(&mut direct, &format!("CREATE TABLE {schema}.{UNDO_LOG}; CREATE TABLE {schema}.{FENCE_LOG}"))
            .await;
    }
    let mut system = System { services: [None, None], ports: [(); 3].map(|()| ports::free()), stack };

    // Steps 1 to 3: both services change their coordinator.
    for (step, coordinator_port) in [(1, seata_server), (3, atone)] {
        (0..2).for_each(|at| system.deploy(at, step, coordinator_port, false));
        system.commits_and_rolls_back().await;
    }
    system.runs_tcc_actions().await;

    // Step 4: a new service behind the proxy.
    let _new = system.stack.serve_with(&GO, KIND, &[("PORT", system.ports[2])]);
    let add = || remote("new", vec![leaf("add", "", 1)]);
    system.check(0, vec![write(1), add()], "succeeded", &[1], &[]).await;
    system.check(1, vec![write(1), add(), throw()], "planned", &[], &[]).await;
    assert_eq!(system.stack.take_books(KIND).await.total, 1);

    // Steps 5 and 6, one service at a time. A service turns strict mode off until the other has the starter.
    for step in [5, 6] {
        for at in 0..2 {
            system.deploy(at, step, atone, step == 6 || at == 1);
            system.commits_and_rolls_back().await;
        }
        system.follows_the_rules().await;
        if step == 5 {
            system.runs_tcc_actions().await;
            system.keeps_tries_apart().await;
        }
    }

    // A service that is missing from a list is an error, unless it is excluded.
    system.deploy(0, 7, atone, true);
    for client in ["peer", "template", "dubbo"] {
        let steps = vec![write(1), optional(remote(client, vec![write(2)]))];
        system.check(0, steps, "is outside the global transaction", &[], &[]).await;
    }
    system.check(0, vec![write(1), add(), throw()], "planned", &[], &[]).await;
    assert_eq!(system.stack.take_books(KIND).await.total, 1);

    // The way back.
    wait::until("no transaction is unfinished", async || {
        let counts = ["atone_transactions_active", "atone_transactions_unfinished"]
            .map(|name| system.stack.api.counter(name).unwrap());
        if counts == [0, 0] { Ok(()) } else { Err(counts) }
    })
    .await;
    (0..2).for_each(|at| system.deploy(at, 1, seata_server, false));
    system.commits_and_rolls_back().await;
}
