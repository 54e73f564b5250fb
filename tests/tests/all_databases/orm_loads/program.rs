//! An ORM's running program. It reads one step a line, and answers each with one line.

use super::reader::{Reader, Reply, SqlError};
use super::recording::Step;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::{Context, Failure, Result, wait};
use std::fs::File;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

pub(crate) struct Program {
    /// The steps that it offers on this server.
    pub commands: Vec<String>,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _child: Child,
    /// Holds the file `log` with its error output.
    dir: TempDir,
}

impl Program {
    /// Starts it, and waits until it has connected and listed its steps.
    pub(crate) async fn start(command: std::process::Command) -> Result<Self> {
        let dir = TempDir::new("orm")?;
        let log = File::create(dir.join("log")).or_fail("creating the program's log")?;
        let mut command = Command::from(command);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log);
        let mut child = command.kill_on_drop(true).spawn().or_fail("starting the program")?;
        let input = child.stdin.take().expect("it is a pipe");
        let output = BufReader::new(child.stdout.take().expect("it is a pipe")).lines();
        let mut program = Self { commands: Vec::new(), input, output, _child: child, dir };
        loop {
            let line = program.read_line().await?;
            if line == "ready" {
                return Ok(program);
            }
            program.commands.push(line);
        }
    }

    async fn read_line(&mut self) -> Result<String> {
        let line = tokio::time::timeout(wait::TIMEOUT, self.output.next_line()).await;
        if let Ok(Ok(Some(line))) = line {
            return Ok(line);
        }
        let log = std::fs::read_to_string(self.dir.join("log")).or_fail("reading the program's log")?;
        Err(Failure::new(format!("the program has not answered ({line:?}):\n{log}")))
    }
}

impl Reader for Program {
    async fn run(&mut self, step: &Step) -> Result<Reply> {
        self.input.write_all(format!("{}\n", step.command).as_bytes()).await.or_fail("sending a step")?;
        let line = self.read_line().await?;
        if let Some(notes) = line.strip_prefix("ok") {
            return Ok(Reply::Passed(notes.trim().to_owned()));
        }
        let error = line.strip_prefix("failed ").and_then(|error| error.split_once(' '));
        let (code, message) = error.or_fail(format!("the program has answered '{line}'"))?;
        Ok(Reply::Failed(SqlError { code: code.to_owned(), message: message.to_owned() }))
    }
}
