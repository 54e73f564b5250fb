//! The coordinator inside this process, where `coordinators` names no other.

use crate::config::Config;
use atone_tc_server::Running;

/// It runs, if there is to be one.
pub struct Embedded(Option<Running>);

impl Embedded {
    /// Starts it, and gives the addresses of the coordinators to use.
    pub async fn start(config: &Config) -> Result<(Self, Vec<String>), String> {
        let Some(own) = settings(config) else { return Ok((Self(None), config.coordinators.clone())) };
        let running = atone_tc_server::start(own)
            .await
            .map_err(|e| format!("the coordinator inside this process: {e}"))?;
        tracing::info!(http = %running.http, "coordinator inside this process");
        let address = running.grpc.to_string();
        Ok((Self(Some(running)), vec![address]))
    }

    /// Waits until it cannot go on, and says why.
    pub async fn failure(&self) -> String {
        match &self.0 {
            Some(running) => {
                format!("the coordinator inside this process stopped: {}", running.failed().await)
            }
            None => std::future::pending().await,
        }
    }

    /// Ends it.
    pub async fn stop(self) {
        if let Some(running) = self.0 {
            running.stop().await;
        }
    }
}

/// What a doctor finds: fine, or to be mended. Nothing, if there is to be none.
pub fn examine(config: &Config) -> Option<Vec<Result<String, String>>> {
    settings(config).map(|own| atone_tc_server::doctor::examine(&own))
}

fn settings(config: &Config) -> Option<atone_tc_server::Config> {
    config.coordinators.is_empty().then(|| atone_tc_server::Config {
        listen: "127.0.0.1:0".into(),
        http: config.coordinator_http.to_string(),
        data_dir: config.data_dir.clone(),
        tls: config.coordinator_tls.clone(),
        tokens_file: config.coordinator_tokens_file.clone(),
        insecure: config.coordinator_insecure,
        inside: true,
        ..atone_tc_server::Config::default()
    })
}
