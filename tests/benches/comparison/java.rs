//! Installs and starts the Java programs: Seata's server from Maven Central, and the load generator.

use atone_tests::install::{self, program, run};
use atone_tests::servers::{binaries::workspace, ports, process::Process, temp_dir::TempDir};
use atone_tests::{Context, Result};
use serde_json::Value;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

const SOURCES: [&str; 6] = [
    "client/pom.xml",
    "client/Bench.java",
    "client/Tpcc.java",
    "client/Transaction.java",
    "package/PackageBench.java",
    "server/pom.xml",
];
/// The sources of `atone-core`, which compile against the Druid of Seata's client.
const PACKAGE_SOURCES: &str = "clients/java/atone-core/src/main/java/atone";
/// On a busy machine Seata's server needs longer than the harness waits.
const LONGEST_START: Duration = Duration::from_secs(300);

/// The installed programs.
pub(crate) struct Java {
    java: PathBuf,
    dir: PathBuf,
}

impl Java {
    pub(crate) fn install() -> Result<Self> {
        let jdk = ["default-jdk-headless"];
        let (java, javac) = (program("java", &jdk)?, program("javac", &jdk)?);
        let (sources, mut hasher) = (workspace().join("tests/benches/comparison/java"), DefaultHasher::new());
        for file in SOURCES {
            fs::read(sources.join(file)).or_fail(file)?.hash(&mut hasher);
        }
        let package = package_files()?;
        for file in &package {
            fs::read(file).or_fail(file.display())?.hash(&mut hasher);
        }
        let dir = install::once(&format!("seata-{:x}", hasher.finish()), |dir| {
            install::step("installing Seata and compiling the load generator");
            for part in ["client", "server"] {
                install::class_path(&sources.join(part).join("pom.xml"), &dir.join(part))?;
            }
            let jars = fs::read_to_string(dir.join("client")).or_fail("the client's class path")?;
            let mut compile = Command::new(javac);
            compile.args(["-proc:none", "-encoding", "UTF-8", "-cp", &jars, "-d"]).arg(dir.join("classes"));
            compile.arg("-sourcepath").arg(sources.join("client"));
            run(compile.args(&package).arg(sources.join("package/PackageBench.java")))?;

            // The package does extra work if it finds Seata's client or Druid, which that client depends on.
            let is_of_seata = |jar: &str| jar.contains("/io/seata/") || jar.contains("/com/alibaba/");
            let others = Vec::from_iter(jars.split(':').filter(|jar| !is_of_seata(jar)));
            fs::write(dir.join("package"), others.join(":")).or_fail("the package's class path")
        })?;
        Ok(Self { java, dir })
    }

    /// A JVM that works in `dir`, and finds its configuration there.
    fn command(&self, part: &str, dir: &TempDir) -> Result<Command> {
        let jars = fs::read_to_string(self.dir.join(part)).or_fail(format!("the {part}'s class path"))?;
        let mut command = Command::new(&self.java);
        command.args(["-Xmx2g", "-XX:+UseParallelGC", "-Djava.net.preferIPv4Stack=true", "-cp"]);
        command.arg(format!("{}:{}:{jars}", dir.path().display(), self.dir.join("classes").display()));
        command.current_dir(dir.path());
        Ok(command)
    }

    /// Starts Seata's server. Each setting has the form `name=value`.
    pub(crate) fn server(&self, settings: &[String]) -> Result<SeataServer> {
        let (dir, port) = (TempDir::new("seata")?, ports::free());
        let mut command = self.command("server", &dir)?;
        command.args([format!("-Dserver.servicePort={port}"), format!("-Dserver.port={}", ports::free())]);
        command.args(["-Dserver.address=127.0.0.1", "-Dlog.home=logs", "-Dstore.file.dir=store"]);
        // By default it logs every step and every lock conflict.
        command.args(["-Dlogging.level.root=WARN", "-Dlogging.level.io.seata.core.exception=OFF"]);
        command.args(settings.iter().map(|setting| format!("-D{setting}")));
        let mut process =
            Process::start("seata", command.arg("io.seata.server.ServerApplication"), &dir.join("log"))?;
        let begun = Instant::now();
        while let Err(failure) = process.until("listening", || TcpStream::connect(("127.0.0.1", port)).ok()) {
            if process.exit_status().is_some() || begun.elapsed() > LONGEST_START {
                return Err(failure);
            }
        }
        Ok(SeataServer { process, port, _dir: dir })
    }

    /// Starts a load generator. Its arguments are described in `Bench.java`.
    pub(crate) fn generator(&self, args: &[String], seata_port: Option<u16>) -> Result<Generator> {
        let dir = TempDir::new("generator")?;
        if let Some(port) = seata_port {
            let registry =
                "registry.type = \"file\"\nconfig.type = \"file\"\nconfig.file.name = \"file.conf\"\n";
            let service = format!(
                "service.vgroupMapping.default_tx_group = \"default\"\nservice.default.grouplist = \"127.0.0.1:{port}\"\n"
            );
            fs::write(dir.join("registry.conf"), registry).or_fail("registry.conf")?;
            fs::write(dir.join("file.conf"), service).or_fail("file.conf")?;
        }
        self.start_generator("client", "Bench", args, dir)
    }

    /// Starts a load generator that uses Atone's Java package.
    pub(crate) fn package_generator(&self, args: &[String]) -> Result<Generator> {
        self.start_generator("package", "PackageBench", args, TempDir::new("generator")?)
    }

    fn start_generator(&self, part: &str, class: &str, args: &[String], dir: TempDir) -> Result<Generator> {
        let mut command = self.command(part, &dir)?;
        command.args(["-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", class]).args(args);
        let log = File::create(dir.join("log")).or_fail("the load generator's log")?;
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).spawn();
        let mut child = child.or_fail("cannot start the load generator")?;
        let answers = BufReader::new(child.stdout.take().expect("stdout is piped"));
        Ok(Generator { child, answers, dir })
    }
}

/// The Java package's source files. Its subdirectories, for gRPC and Dubbo, are left out.
fn package_files() -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(workspace().join(PACKAGE_SOURCES)).or_fail(PACKAGE_SOURCES)? {
        files.push(entry.or_fail(PACKAGE_SOURCES)?.path());
    }
    files.retain(|file| file.extension().is_some_and(|extension| extension == "java"));
    files.sort();
    Ok(files)
}

pub(crate) struct SeataServer {
    pub process: Process,
    pub port: u16,

    _dir: TempDir,
}

/// A running load generator. It also ends when its input does, so it cannot outlive this process for long.
pub(crate) struct Generator {
    child: Child,
    answers: BufReader<ChildStdout>,
    dir: TempDir,
}

impl Generator {
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Makes one run, and returns its result.
    pub(crate) fn ask(&mut self, request: &str) -> Result<Value> {
        let (input, mut line) = (self.child.stdin.as_mut().expect("stdin is piped"), String::new());
        let asked = writeln!(input, "{request}").and_then(|()| self.answers.read_line(&mut line));
        asked.ok().and_then(|_| serde_json::from_str(&line).ok()).ok_or_else(|| {
            let log = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
            atone_tests::Failure::new(format!("the load generator failed:\n{log}"))
        })
    }
}

impl Drop for Generator {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
