//! Opens the `[[target]]` sections, with the brokers' clients if this build has them.

use atone_tc_server_targets::{OpenBroker, TargetConfig, Targets};

#[cfg(feature = "brokers")]
const OPEN_BROKER: OpenBroker = atone_tc_server_brokers::open;
#[cfg(not(feature = "brokers"))]
const OPEN_BROKER: OpenBroker = |_, _, _| {
    Err("url: this program was built without the feature `brokers`, as `cargo demo` does; use `cargo install` or `cargo build`".into())
};

/// Checks the settings and reads the secrets. It does not connect.
pub(crate) fn open(configs: &[TargetConfig]) -> Result<Targets, String> {
    Targets::new(configs, OPEN_BROKER)
}
