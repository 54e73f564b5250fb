//! Starts the containers of the Kubernetes manifests as processes on loopback addresses, and calls their probes.

use crate::deployment::{app, create_shop, rollback_works};
use crate::manual::{command, line, shell};
use atone_tests::servers::{Database, Kind, binaries::workspace, ports, process::Process, temp_dir::TempDir};
use atone_tests::wait::until;
use yaml_rust2::{Yaml, YamlLoader};

/// Maps the cluster's names, ports and paths to this machine's.
struct Site {
    dir: TempDir,
    ports: [(u16, u16); 4],
}

struct Pod {
    address: String,
    container: Yaml,
    process: Process,
}

impl Site {
    fn localize(&self, text: &str) -> String {
        let text = text.replace(".atone-tc", "").replace("atone-tc-", "127.0.0.1");
        let port = |word: &str| {
            self.ports
                .iter()
                .find(|(given, _)| given.to_string() == word)
                .map_or(word.to_owned(), |(_, free)| free.to_string())
        };
        let words = text.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
        let text: String = words.map(|word| port(std::str::from_utf8(word).unwrap())).collect();
        text.replace("/run/atone", self.dir.join("certs").to_str().unwrap())
    }

    fn follow(&self, start: &str) {
        let line = self.localize(line("cluster-operations.md", start).rsplit(" -- ").next().unwrap());
        shell(&format!("cd {} && {line}", self.dir.join("").display())).unwrap();
    }

    fn start(&self, package: &str, address: String, url: &str) -> Pod {
        let home = self.dir.join(&address);
        std::fs::create_dir_all(home.join("etc")).unwrap();
        let text = self.localize(
            &std::fs::read_to_string(workspace().join(package).join("deploy/kubernetes.yaml")).unwrap(),
        );
        let text = text
            .replace("0.0.0.0", &address)
            .replace("/var/lib/atone", home.to_str().unwrap())
            .replace("/etc/atone", home.join("etc").to_str().unwrap());
        let [config, service, workload, budget] = &YamlLoader::load_from_str(&text).unwrap()[..] else {
            panic!("{text}")
        };
        let template = &workload["spec"]["template"];
        for selector in [&service["spec"]["selector"], &budget["spec"]["selector"]["matchLabels"]] {
            assert_eq!(selector, &template["metadata"]["labels"]);
        }
        for (name, content) in config["data"].as_hash().unwrap() {
            std::fs::write(home.join("etc").join(name.as_str().unwrap()), content.as_str().unwrap()).unwrap();
        }
        let container = template["spec"]["containers"][0].clone();
        let mut program = command("env");
        program.args(container["command"].as_vec().unwrap().iter().map(|word| word.as_str().unwrap()));
        let process = Process::start(
            package,
            program.env("HOSTNAME", &address).env("DATABASE_URL", url),
            &home.join("log"),
        )
        .unwrap();
        Pod { address, container, process }
    }
}

impl Pod {
    /// Like the kubelet, it does not verify certificates.
    async fn await_probe(&self, probe: &str, status: &str) {
        let get = &self.container[probe]["httpGet"];
        let url = format!(
            "{}://{}:{}{}",
            get["scheme"].as_str().unwrap(),
            self.address,
            get["port"].as_i64().unwrap(),
            get["path"].as_str().unwrap()
        );
        until(&format!("{url} answers {status}"), async || {
            shell(&format!("curl -sk --noproxy '*' -o /dev/null -w '%{{http_code}}' {url}"))
                .and_then(|got| if got == status { Ok(()) } else { Err(got) })
        })
        .await;
    }
}

#[tokio::test]
async fn the_manifests_start_a_cluster_whose_probes_answer() {
    let site = Site {
        dir: TempDir::new("kubernetes").unwrap(),
        ports: [15432, 7091, 7092, 8091].map(|port| (port, ports::free())),
    };
    let database = Database::lease(Kind::Pg15).unwrap();
    create_shop(&database).await;
    ["atone certs authority", "atone certs node", "atone certs proxy", "atone token create"]
        .into_iter()
        .for_each(|start| site.follow(start));
    let nodes = [0, 1, 2].map(|number| site.start("tc-server", format!("127.0.0.1{number}"), ""));
    for node in &nodes {
        node.await_probe("livenessProbe", "200").await;
        node.await_probe("readinessProbe", "503").await;
    }
    site.follow("kubectl exec");
    let mut proxy = site.start("proxy", "127.0.0.1".into(), &database.url());
    for pod in nodes.iter().chain([&proxy]) {
        pod.await_probe("readinessProbe", "200").await;
        pod.await_probe("livenessProbe", "200").await;
    }
    rollback_works(&mut app(Kind::Pg15, site.ports[0].1).await).await;
    assert!(proxy.process.stop().unwrap().success());
}
