//! The paths to a database: direct, relayed and proxied.

use crate::Size;
use crate::cpu::Cpu;
use crate::report::Report;
use crate::rounds::{Clock, rounds};
use atone_tests::bench::relay::Relay;
use atone_tests::{Context, Result};

/// Rows of the table that is written.
pub(crate) const ROWS: u32 = 1000;

/// Rows that a bulk read returns.
pub(crate) const BULK: u32 = 20_000;

/// The direct, relayed and proxied paths to one database, with CPU clocks for the last two.
pub(crate) struct Paths<C> {
    pub database: &'static str,
    pub connections: [C; 3],
    pub relay: Cpu,
    pub proxy: Cpu,
}

impl<C> Paths<C> {
    /// Opens a connection on each path. `ports` are the database's and the proxy's.
    pub(crate) async fn open(
        database: &'static str,
        [direct, proxied]: [u16; 2],
        relay: &Relay,
        proxy: u32,
        connect: impl AsyncFn(u16) -> Result<C>,
    ) -> Result<Self> {
        Ok(Self {
            database,
            connections: [connect(direct).await?, connect(relay.port()).await?, connect(proxied).await?],
            relay: Cpu::of(relay.pid())?,
            proxy: Cpu::of(proxy)?,
        })
    }

    /// Measures one kind of work on all three paths, and reports the ratios.
    pub(crate) async fn compare(
        &mut self,
        work: &str,
        operations: u32,
        size: Size,
        report: &mut Report,
        run: impl AsyncFn(&mut C, u32) -> Result<()>,
    ) -> Result<()> {
        let name = format!("{}: {work}", self.database);
        let clocks = [(1, "relay", self.relay), (2, "proxy", self.proxy)];
        let clocks = clocks.map(|(path, what, cpu)| Clock { path, name: format!("{name}: {what}"), cpu });
        let connections = &mut self.connections;
        let times = rounds::<3>(size, operations, clocks, report, async |path, id| {
            run(&mut connections[path], id).await.or_fail(&name)
        });
        for [direct, relay, proxy] in times.await? {
            report.ratio(&format!("{name}: relay / direct"), relay / direct);
            report.ratio(&format!("{name}: proxy / direct"), proxy / direct);
            report.ratio(&format!("{name}: proxy / relay"), proxy / relay);
        }
        Ok(())
    }
}
