//! The embedded coordinator: a coordinator inside the proxy's process, which runs when `coordinators` is not set. This file
//! starts and stops it, builds its configuration from the proxy's, and passes the checks of `atone doctor` on to it.
//!
//! The `doctor` checks here give one result for each check: `Ok` has the text for a pass, and `Err` that for a problem.
//!
//! A *target* is a `[[target]]` of the configuration: a service or a message broker that the coordinator calls.

use atone_protocol::embedded;
use atone_proxy_config::Config;
use atone_tc_server::Running;

/// The embedded coordinator, if there is one.
pub(crate) struct Embedded(Option<Running>);

impl Embedded {
    /// Starts the embedded coordinator, unless `coordinators` is set. Also returns the addresses that the proxy must use: the
    /// embedded coordinator's, or the configured ones.
    pub(crate) async fn start(config: &Config) -> Result<(Self, Vec<String>), String> {
        let Some(own) = settings(config) else { return Ok((Self(None), config.coordinators.clone())) };
        let running = atone_tc_server::start(own?).await.map_err(|e| format!("embedded coordinator: {e}"))?;
        tracing::info!(http = %running.http, "embedded coordinator started, with its API and console at this address");
        let address = running.grpc.to_string();
        Ok((Self(Some(running)), vec![address]))
    }

    /// The handle by which the proxy calls the embedded coordinator without a socket.
    pub(crate) fn in_process(&self) -> Option<embedded::Embedded> {
        self.0.as_ref().map(Running::embedded)
    }

    /// Checks the targets of a reloaded configuration. The returned function applies them.
    pub(crate) fn prepare_targets(&self, config: &Config) -> Result<Option<impl FnOnce() + use<>>, String> {
        self.0.as_ref().zip(settings(config)).map(|(running, own)| running.prepare_targets(&own?)).transpose()
    }

    /// Waits until the embedded coordinator fails, and returns the reason. Without one, it waits forever.
    pub(crate) async fn failure(&self) -> String {
        match &self.0 {
            Some(running) => {
                format!("the embedded coordinator stopped: {}", running.failed().await)
            }
            None => std::future::pending().await,
        }
    }

    pub(crate) async fn stop(self) {
        if let Some(running) = self.0 {
            running.stop().await;
        }
    }
}

/// The results of its `doctor` checks, or `None` if there is no embedded coordinator.
pub(crate) fn diagnose(config: &Config) -> Option<Vec<Result<String, String>>> {
    settings(config).map(|own| {
        own.map_or_else(|why| vec![Err(why)], |own| atone_tc_server::doctor::diagnose_config(&own))
    })
}

/// A note for `doctor` if its HTTP API has no tokens.
pub(crate) fn missing_tokens(config: &Config) -> Option<String> {
    // `diagnose` reports invalid settings.
    atone_tc_server::doctor::missing_tokens(&settings(config)?.ok()?)
}

pub(crate) use atone_tc_server::OperatorToken;

/// Tries to reach each configured target, for `doctor`.
pub(crate) async fn probe_targets(config: &Config) -> Vec<Result<String, String>> {
    // Invalid settings leave no target to probe. `diagnose` reports them.
    atone_tc_server::doctor::probe_targets(&translate(config).unwrap_or_default()).await
}

/// Checks Nacos for `doctor`. That is the service registry in which the coordinator registers for the clients of Seata.
pub(crate) async fn probe_nacos(config: &Config) -> Vec<Result<String, String>> {
    // `diagnose` reports invalid settings.
    atone_tc_server::doctor::probe_nacos(&translate(config).unwrap_or_default()).await
}

/// The command line of `atone`, some of whose commands run in this program.
pub(crate) use atone_tc_server::cli::recovery as command_line;
/// The result of the `doctor` check for blocked rollbacks.
pub(crate) use atone_tc_server::doctor::blocked_rollbacks;

/// The embedded coordinator's configuration, or `None` if the proxy uses a cluster.
fn settings(config: &Config) -> Option<Result<atone_tc_server::Config, String>> {
    config.coordinators.is_empty().then(|| translate(config))
}

/// Builds a coordinator's configuration from the keys in the proxy's file.
fn translate(config: &Config) -> Result<atone_tc_server::Config, String> {
    let wrong = |section| {
        move |error: toml::de::Error| {
            format!("{section} {}", atone_protocol::config_error::without_quoted_string(error.message()))
        }
    };
    let targets: Result<_, _> = config.targets.0.iter().cloned().map(toml::Table::try_into).collect();
    let defaults = atone_tc_server::Config::default();
    Ok(atone_tc_server::Config {
        retention_mib: config.coordinator_retention_mib.unwrap_or(defaults.retention_mib),
        // Any free port will do. The proxy calls an embedded coordinator directly, so that closes its gRPC port at once.
        listen: "127.0.0.1:0".into(),
        http: config.coordinator_http.to_string(),
        data_dir: config.data_dir.clone(),
        tls: config.coordinator_tls.clone(),
        tokens_file: config.coordinator_tokens_file.clone(),
        insecure: config.coordinator_insecure,
        otlp: config
            .coordinator_otlp
            .clone()
            .map(toml::Table::try_into)
            .transpose()
            .map_err(wrong("[coordinator_otlp]"))?,
        targets: targets.map_err(wrong("[[target]]"))?,
        seata: config.seata.clone().map(toml::Table::try_into).transpose().map_err(wrong("[seata]"))?,
        embedded: true,
        ..defaults
    })
}
