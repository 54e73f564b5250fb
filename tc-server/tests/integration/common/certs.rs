//! Certificates created with the real CLI.

use super::config;
use atone_protocol::tls::{Files, Tls};
use atone_tc_server::{Config, Running};
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::Arc;

/// A directory with a CA, a node certificate and proxy certificates.
pub(crate) struct Place(tempfile::TempDir);

impl Place {
    pub(crate) fn new() -> Self {
        let place = Self(tempfile::tempdir().unwrap());
        place.certs(&["authority"]);
        place.certs(&["node", "--host", "tc1.example", "--name", "tc1"]);
        place.certs(&["proxy", "--name", "shop"]);
        place
    }

    pub(crate) fn certs(&self, arguments: &[&str]) -> String {
        printed(&atone(&[&["certs"], arguments, &["--dir", &self.path("").display().to_string()]].concat()))
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }

    pub(crate) fn files(&self, name: &str) -> Files {
        Files {
            certificate: self.path(&format!("{name}.pem")),
            key: self.path(&format!("{name}.key")),
            authority: self.path("authority.pem"),
        }
    }

    pub(crate) fn tls(&self, name: &str) -> Option<Arc<Tls>> {
        Some(Tls::load(&self.files(name)).unwrap())
    }

    pub(crate) async fn coordinator(&self) -> Running {
        let config = Config { tls: Some(self.files("tc1")), ..config(&self.path("data")) };
        atone_tc_server::start(config).await.unwrap()
    }
}

pub(crate) fn atone(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_atone"));
    command.args(arguments).env_remove("ATONE_SERVER").output().unwrap()
}

pub(crate) fn printed(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout.clone()).unwrap()
}

pub(crate) fn refused(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8(output.stderr.clone()).unwrap()
}
