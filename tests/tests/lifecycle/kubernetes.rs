//! Lints and renders the Helm chart, starts its containers as processes on loopback addresses, and calls their probes.

use crate::deployment::{app, create_shop, rollback_works, section, start};
use crate::manual::{command, line, shell};
use atone_tests::servers::{Database, Kind, binaries::workspace, ports, process::Process, temp_dir::TempDir};
use atone_tests::{install, wait::until};
use std::process::Command;
use yaml_rust2::{Yaml, YamlLoader};

const CHART: &str = "tc-server/deploy/helm";
const README: &str = "../tc-server/deploy/helm/README.md";

/// Runs Helm on the chart, with the README's database and these further values.
fn helm(verb: &str, values: &str) -> atone_tests::Result<String> {
    let install_line = line(README, "helm install");
    let mut helm = Command::new(install::helm()?);
    helm.args(verb.split(' ')).arg(workspace().join(CHART)).args(["--kube-version", "1.30.0"]);
    install::run(helm.args(["--set", install_line.split('\'').nth(1).unwrap(), "--set", values]))
}

/// A gateway, and values that charts usually have.
const VALUES: &str = "enabled=true,serviceMonitor.enabled=true,serviceAccount.create=true,proxy.podAnnotations.mesh=off,\
    proxy.gateways[0].port=18080,proxy.gateways[0].upstream=http://127.0.0.1:7092,proxy.gateways[0].routes={POST /orders},\
    proxy.extraContainers[0].name=tokens,proxy.extraVolumes[0].name=iam,proxy.extraVolumeMounts[0].name=iam";

/// Maps the cluster's names, ports and paths to this machine's.
struct Site {
    dir: TempDir,
    ports: [(u16, u16); 5],
    /// The output of `helm template`.
    rendered: String,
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
        let more_hosts = if start.ends_with("node") { " --host atone-tc-3.atone-tc" } else { "" };
        let line = self.localize(&(line(README, start) + more_hosts));
        shell(&format!("cd {} && {line}", self.dir.join("").display())).unwrap();
    }

    /// Writes a pod's configuration, as the kubelet does at its start and after a change. Returns its container.
    fn mount(&self, name: &str, workload_kind: &str, address: &str) -> Yaml {
        let home = self.dir.join(address);
        std::fs::create_dir_all(home.join("etc")).unwrap();
        let text = self
            .localize(&self.rendered)
            .replace("$(POD_NAME)", address)
            .replace("0.0.0.0:", &format!("{address}:"))
            .replace("/var/lib/atone", home.to_str().unwrap())
            .replace("/etc/atone", home.join("etc").to_str().unwrap());
        let objects = YamlLoader::load_from_str(&text).unwrap();
        let [config, service, workload, budget, policy] =
            ["ConfigMap", "Service", workload_kind, "PodDisruptionBudget", "NetworkPolicy"].map(|kind| {
                objects
                    .iter()
                    .find(|one| {
                        one["kind"].as_str() == Some(kind) && one["metadata"]["name"].as_str() == Some(name)
                    })
                    .expect(kind)
            });
        let template = &workload["spec"]["template"];
        for selector in [
            &service["spec"]["selector"],
            &budget["spec"]["selector"]["matchLabels"],
            &policy["spec"]["podSelector"]["matchLabels"],
        ] {
            assert_eq!(selector, &template["metadata"]["labels"]);
        }
        for (name, content) in config["data"].as_hash().unwrap() {
            std::fs::write(home.join("etc").join(name.as_str().unwrap()), content.as_str().unwrap()).unwrap();
        }
        assert_eq!(template["spec"]["serviceAccountName"].as_str(), Some("atone"));
        if workload_kind == "Deployment" {
            let gateway = Some(self.ports[4].1.into());
            assert_eq!(service["spec"]["ports"][2]["port"].as_i64(), gateway);
            assert_eq!(policy["spec"]["ingress"][1]["ports"][0]["port"].as_i64(), gateway);
            assert_eq!(template["metadata"]["annotations"]["mesh"].as_str(), Some("off"));
            assert_eq!(template["spec"]["containers"][1]["name"].as_str(), Some("tokens"));
            assert_eq!(
                template["spec"]["containers"][0]["volumeMounts"][3]["name"],
                template["spec"]["volumes"][0]["name"]
            );
        }
        template["spec"]["containers"][0].clone()
    }

    fn start(&self, name: &str, workload_kind: &str, address: String, url: &str) -> Pod {
        let container = self.mount(name, workload_kind, &address);
        let home = self.dir.join(&address);
        let mut program = command("env");
        program.args(container["command"].as_vec().unwrap().iter().map(|word| word.as_str().unwrap()));
        for variable in container["env"].as_vec().unwrap() {
            if variable["valueFrom"]["secretKeyRef"]["key"].as_str() == Some("shop-url") {
                program.env(variable["name"].as_str().unwrap(), url);
            }
        }
        let process = Process::start(name, &mut program, &home.join("log")).unwrap();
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_chart_forms_a_cluster_whose_probes_answer() {
    helm("lint --strict", "serviceMonitor.enabled=true").unwrap();
    assert!(helm("template atone", "proxy.replica=3").is_err(), "an unknown value is refused");
    let with_value = helm("template atone", "proxy.defaults=0.7").unwrap();
    assert!(with_value.contains("proxy.toml: |") && !with_value.contains("defaults"), "{with_value}");
    let refusal = helm("template atone", "proxy.defaults=0.6").unwrap_err().to_string();
    assert!(refusal.contains("proxy.commitBy") && refusal.contains("strict = false"), "{refusal}");
    let mut site = Site {
        dir: TempDir::new("kubernetes").unwrap(),
        ports: [15432, 7091, 7092, 8091, 18080].map(|port| (port, ports::free())),
        rendered: helm("template atone", VALUES).unwrap(),
    };
    let database = Database::lease(Kind::Pg15).unwrap();
    create_shop(&database).await;
    [
        "atone certs authority",
        "atone certs node",
        "atone certs proxy",
        "atone token create --name dba",
        "atone token create --name prometheus",
    ]
    .into_iter()
    .for_each(|start| site.follow(start));

    // While a coordinator is missing there is no cluster, and nothing is ready.
    let start_node = |number: u8| site.start("atone-tc", "StatefulSet", format!("127.0.0.1{number}"), "");
    let mut nodes = vec![start_node(0), start_node(1)];
    std::fs::write(site.dir.join("certs/shop-password"), "secret\n").unwrap();
    let url = database.url().replace(":secret@", "@");
    let mut proxy = site.start("atone-proxy", "Deployment", "127.0.0.1".into(), &url);
    for pod in nodes.iter().chain([&proxy]) {
        pod.await_probe("livenessProbe", "200").await;
        pod.await_probe("readinessProbe", "503").await;
    }
    nodes.push(start_node(2));
    for pod in nodes.iter().chain([&proxy]) {
        pod.await_probe("readinessProbe", "200").await;
        pod.await_probe("livenessProbe", "200").await;
    }
    proxy.await_probe("startupProbe", "200").await;
    let through_gateway =
        shell(&format!("curl -s --noproxy '*' 127.0.0.1:{}/v1/health/alive", site.ports[4].1));
    assert!(through_gateway.unwrap().contains("alive"));
    rollback_works(&mut app(Kind::Pg15, site.ports[0].1).await).await;

    // Prometheus's token opens only the metrics.
    let token = std::fs::read_to_string(site.dir.join("prometheus.token")).unwrap();
    let curl = format!(
        "curl -sk --noproxy '*' -o /dev/null -w '%{{http_code}}' -H 'Authorization: Bearer {}'",
        token.trim()
    );
    for (path, status) in
        [("metrics", "200"), ("v1/health", "200"), ("v1/locks", "403"), ("v1/transactions", "403")]
    {
        let url = format!("https://{}:{}/{path}", nodes[0].address, site.ports[1].1);
        assert_eq!(shell(&format!("{curl} {url}")).unwrap(), status, "{path}");
    }

    // The first node loses its volume. It creates no second cluster, and joins again once its old id is removed.
    let atone = format!(
        "cd {} && atone --server {}:{} --authority certs/authority.pem --token-file dba.token cluster",
        site.dir.path().display(),
        nodes[1].address,
        site.ports[1].1
    );
    let await_voters = async || {
        until("three nodes vote", async || {
            shell(&format!("{atone} status --json"))
                .and_then(|page| if page.matches("\"voter\"").count() == 3 { Ok(()) } else { Err(page) })
        })
        .await
    };
    await_voters().await;
    nodes[0].process.kill9();
    std::fs::remove_dir_all(site.dir.join(&nodes[0].address)).unwrap();
    nodes[0] = start_node(0);
    until("it finds the cluster", async || nodes[0].process.log().find("belongs to a cluster").ok_or(()))
        .await;
    nodes[0].await_probe("readinessProbe", "503").await;
    until("its old id is removed", async || shell(&format!("{atone} remove 1"))).await;
    await_voters().await;
    nodes[0].await_probe("readinessProbe", "200").await;

    // The cluster grows, although no running node restarts.
    site.rendered = helm("template atone", &format!("{VALUES},coordinator.replicas=4")).unwrap();
    for node in &nodes {
        site.mount("atone-tc", "StatefulSet", &node.address);
    }
    let fourth = site.start("atone-tc", "StatefulSet", "127.0.0.13".into(), "");
    fourth.await_probe("readinessProbe", "200").await;
    assert!(proxy.process.stop().unwrap().success());
}

/// A rule without `from` admits everybody.
#[test]
fn a_network_policy_without_one_of_its_lists_is_refused() {
    for list in ["applications", "gatewayClients", "operators"] {
        let refusal = helm("template atone", &format!("networkPolicy.{list}=null")).unwrap_err().to_string();
        assert!(refusal.contains(list) && refusal.contains("schema"), "{refusal}");
    }
}

#[tokio::test]
async fn a_proxy_with_a_wrong_section_does_not_count_as_started() {
    let wrong = section(&Database::url_at(Kind::Maria, ports::free())).replace("\"shop\"", "\"other\"");
    for (more, started) in [("", 200), (&wrong, 503)] {
        let database = Database::lease(Kind::Pg15).unwrap();
        let proxy = start(&(section(&database.url()) + more)).unwrap();
        let probe = |page: &str| proxy.http().get(&format!("/v1/health/{page}")).unwrap().0;
        // The proxy listens before it has reached its coordinator, and serves only afterwards.
        until("the proxy serves", async || match probe("serving") {
            200 => Ok(()),
            status => Err(status),
        })
        .await;
        assert_eq!(probe("started"), started);
    }
}
