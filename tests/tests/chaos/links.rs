//! How the coordinators are reached, and what is lost on the way.

use atone_tests::servers::binaries::Profile;
use atone_tests::servers::network::Host;
use atone_tests::servers::{Coordinator, Forwarder};
use atone_tests::{Context, Failure, Result};
use std::fmt;
use std::path::Path;

/// What a coordinator loses sight of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cut {
    /// Nothing reaches it any more, but it reaches the others.
    Deaf,
    /// It hears everybody, and nobody hears it.
    Mute,
    /// Nothing gets through to it or from it.
    Alone,
    /// The other coordinators and it do not hear each other; proxies reach all of them.
    Split,
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Deaf => "nothing reaches the leading coordinator",
            Self::Mute => "nobody hears the leading coordinator",
            Self::Alone => "the leading coordinator is cut off",
            Self::Split => "coordinators lose sight of their leader",
        })
    }
}

/// The ways to all coordinators.
pub enum Links {
    /// Each has a network namespace of its own; this process, proxies and databases are in the first.
    Hosts(Host, Vec<Host>),
    /// All are on loopback, and each is reached through a port that can be held.
    Ports(Vec<Forwarder>),
}

impl Links {
    /// Starts so many coordinators; the last one has its data there.
    pub fn begin(
        own_network: bool,
        profile: Profile,
        count: u8,
        last: Option<&Path>,
    ) -> Result<(Self, Vec<Coordinator>)> {
        let data = |n| last.filter(|_| n == count - 1);
        if !own_network {
            let started = (0..count).map(|n| Coordinator::joining(profile, data(n)));
            let (coordinators, links) = started.collect::<Result<Vec<_>>>()?.into_iter().unzip();
            return Ok((Self::Ports(links), coordinators));
        }
        let town = Host::town()?;
        // The town is the first.
        let hosts = (0..count).map(|n| Host::new(n + 2)).collect::<Result<Vec<_>>>()?;
        let start = |(host, n)| Coordinator::joining_on(host, profile, data(n));
        let coordinators = hosts.iter().zip(0..).map(start).collect::<Result<_>>()?;
        Ok((Self::Hosts(town, hosts), coordinators))
    }

    /// What can be lost here.
    pub fn cuts(&self) -> &'static [Cut] {
        match self {
            Self::Hosts(..) => &[Cut::Deaf, Cut::Mute, Cut::Alone, Cut::Split],
            Self::Ports(_) => &[Cut::Deaf],
        }
    }

    /// Lets it happen to this coordinator, or mends it.
    pub fn cut(&self, cut: Cut, which: usize, happens: bool) -> Result<()> {
        let (town, hosts) = match self {
            Self::Hosts(town, hosts) => (town, hosts),
            Self::Ports(links) if cut == Cut::Deaf => {
                links[which].hold(happens);
                return Ok(());
            }
            Self::Ports(_) => return Err(Failure::new(format!("{cut}: it takes a network of its own"))),
        };
        let one = hosts.get(which).or_fail("no such coordinator")?;
        let others = hosts.iter().enumerate().filter(|(n, _)| *n != which).map(|(_, host)| host);
        let town = Some(town).filter(|_| cut != Cut::Split);
        for other in others.chain(town) {
            let change = if happens { Host::lose } else { Host::find };
            if cut != Cut::Mute {
                change(other, one)?;
            }
            if cut != Cut::Deaf {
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
                "all coordinators are on loopback and can only be made deaf: this user may make no network namespaces"
            }
        })
    }
}
