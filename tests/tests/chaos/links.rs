//! The network links to the coordinators, and their partitions.

use atone_tests::servers::binaries::Profile;
use atone_tests::servers::network::Host;
use atone_tests::servers::{Coordinator, Forwarder};
use atone_tests::{Context, Failure, Result};
use std::fmt;
use std::path::Path;

const LOOPBACK: &str = "127.0.0.1";

/// The kind of partition of one coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Partition {
    /// Its incoming packets are dropped.
    Incoming,
    /// Its outgoing packets are dropped.
    Outgoing,
    /// Packets in both directions are dropped.
    Isolated,
    /// It is separated from the other coordinators. Proxies reach all of them.
    Split,
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Incoming => "packets to the leader are dropped",
            Self::Outgoing => "packets from the leader are dropped",
            Self::Isolated => "the leader is isolated",
            Self::Split => "the leader is split from its followers",
        })
    }
}

/// The links to all coordinators.
pub(crate) enum Links {
    /// Each coordinator has its own network namespace. This process, the proxies and the databases share the first.
    Hosts(Host, Vec<Host>),
    /// All coordinators are on loopback, each behind a forwarder that can hold its traffic.
    Ports(Vec<Forwarder>),
}

impl Links {
    /// Starts this many coordinators. The last one uses `data` as its data directory. `more` gives the end of
    /// their configuration, from the address at which they reach this process.
    pub(crate) fn begin(
        own_network: bool,
        profile: Profile,
        count: u8,
        last: Option<&Path>,
        more: impl Fn(&str) -> String,
    ) -> Result<(Self, Vec<Coordinator>)> {
        let data = |n| last.filter(|_| n == count - 1);
        if !own_network {
            let started = (0..count).map(|n| Coordinator::joining_with(profile, data(n), &more(LOOPBACK)));
            let (coordinators, links) = started.collect::<Result<Vec<_>>>()?.into_iter().unzip();
            return Ok((Self::Ports(links), coordinators));
        }
        let bridge = Host::bridge()?;
        // The bridge host comes first.
        let hosts = (0..count).map(|n| Host::new(n + 2)).collect::<Result<Vec<_>>>()?;
        let start = |(host, n)| Coordinator::joining_on(host, profile, data(n), &more(bridge.address()));
        let coordinators = hosts.iter().zip(0..).map(start).collect::<Result<_>>()?;
        Ok((Self::Hosts(bridge, hosts), coordinators))
    }

    /// The address at which the coordinators reach this process.
    pub(crate) fn own_address(&self) -> &str {
        match self {
            Self::Hosts(bridge, _) => bridge.address(),
            Self::Ports(_) => LOOPBACK,
        }
    }

    /// The partitions that these links support.
    pub(crate) fn partitions(&self) -> &'static [Partition] {
        match self {
            Self::Hosts(..) => {
                &[Partition::Incoming, Partition::Outgoing, Partition::Isolated, Partition::Split]
            }
            Self::Ports(_) => &[Partition::Incoming],
        }
    }

    /// Applies or heals a partition of this coordinator.
    pub(crate) fn partition(&self, partition: Partition, which: usize, happens: bool) -> Result<()> {
        let (bridge, hosts) = match self {
            Self::Hosts(bridge, hosts) => (bridge, hosts),
            Self::Ports(links) if partition == Partition::Incoming => {
                links[which].hold(happens);
                return Ok(());
            }
            Self::Ports(_) => return Err(Failure::new(format!("{partition}: this needs a private network"))),
        };
        let one = hosts.get(which).or_fail("no such coordinator")?;
        let others = hosts.iter().enumerate().filter(|(n, _)| *n != which).map(|(_, host)| host);
        let bridge = Some(bridge).filter(|_| partition != Partition::Split);
        for other in others.chain(bridge) {
            let change = if happens { Host::block } else { Host::unblock };
            if partition != Partition::Outgoing {
                change(other, one)?;
            }
            if partition != Partition::Incoming {
                change(one, other)?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Links {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Hosts(..) => "each coordinator has a network namespace of its own",
            Self::Ports(_) => {
                "only incoming traffic can be dropped: this user cannot create network namespaces"
            }
        })
    }
}
