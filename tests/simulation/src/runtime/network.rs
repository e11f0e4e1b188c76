//! The simulated network: partitions, message loss and latency.

use std::collections::BTreeMap;

use crate::options::Options;
use crate::runtime::random::Random;
use crate::server::SERVERS;

/// A network endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Endpoint {
    Server(u64),
    Agent(usize),
    Client,
}

/// A network partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Partition {
    /// Drops all traffic from this endpoint.
    Outbound(Endpoint),
    /// Drops all traffic to this endpoint.
    Inbound(Endpoint),
    /// Drops all traffic to and from this endpoint.
    Isolated(Endpoint),
    /// Separates a server from its peers. Agents and the client can still reach it.
    FromPeers(u64),
    /// Drops traffic from the first endpoint to the second.
    OneWay(Endpoint, Endpoint),
    /// Drops traffic between two endpoints in both directions.
    Between(Endpoint, Endpoint),
    /// Separates the servers of the two sites.
    Sites,
}

impl Partition {
    fn blocks(self, from: Endpoint, to: Endpoint) -> bool {
        match self {
            Partition::Outbound(endpoint) => from == endpoint,
            Partition::Inbound(endpoint) => to == endpoint,
            Partition::Isolated(endpoint) => from == endpoint || to == endpoint,
            Partition::FromPeers(server) => match (from, to) {
                (Endpoint::Server(a), Endpoint::Server(b)) => a == server || b == server,
                (Endpoint::Agent(_) | Endpoint::Client, _) | (_, Endpoint::Agent(_) | Endpoint::Client) => {
                    false
                }
            },
            Partition::Sites => {
                matches!((from, to), (Endpoint::Server(a), Endpoint::Server(b)) if (a > SERVERS) != (b > SERVERS))
            }
            Partition::OneWay(a, b) => from == a && to == b,
            Partition::Between(a, b) => (from, to) == (a, b) || (from, to) == (b, a),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Network {
    random: Random,
    delay_max: u64,
    loss_per_mille: u64,
    partitions: BTreeMap<u64, Partition>,
    last_partition: u64,
    /// The latest arrival time on each stream between members, used to keep each stream in order.
    last_arrival: BTreeMap<(u64, u64), u64>,
}

impl Network {
    pub(crate) fn new(options: &Options) -> Network {
        Network {
            random: Random::new(options.seed, "network"),
            delay_max: options.delay_max,
            loss_per_mille: options.loss_per_mille,
            partitions: BTreeMap::new(),
            last_partition: 0,
            last_arrival: BTreeMap::new(),
        }
    }

    pub(crate) fn is_partitioned(&self, from: Endpoint, to: Endpoint) -> bool {
        self.partitions.values().any(|partition| partition.blocks(from, to))
    }

    /// Adds a partition and returns the ID with which to heal it.
    pub(crate) fn partition(&mut self, partition: Partition) -> u64 {
        self.last_partition += 1;
        self.partitions.insert(self.last_partition, partition);
        self.last_partition
    }

    pub(crate) fn heal(&mut self, number: u64) {
        self.partitions.remove(&number);
    }

    pub(crate) fn heal_all(&mut self) {
        self.partitions.clear();
        self.loss_per_mille = 0;
    }

    /// Returns a random message latency.
    pub(crate) fn delay(&mut self) -> u64 {
        if self.random.chance(10) {
            self.random.between(1, self.delay_max * 8)
        } else {
            self.random.between(1, self.delay_max)
        }
    }

    pub(crate) fn drops_message(&mut self) -> bool {
        self.random.chance(self.loss_per_mille)
    }

    /// Decides whether the sender detects that its stream broke.
    pub(crate) fn detects_loss(&mut self) -> bool {
        self.random.chance(500)
    }

    /// Returns the arrival time of a message that is sent between two members now.
    pub(crate) fn arrival_time(&mut self, from: u64, to: u64, now: u64) -> u64 {
        let delay = self.delay();
        // Occasionally a new stream replaces the old one, so that messages still in flight on the old stream
        // can be overtaken.
        let reconnects = self.random.chance(2);
        let last = self.last_arrival.entry((from, to)).or_default();
        if reconnects {
            *last = 0;
        }
        *last = (now + delay).max(*last);
        *last
    }

    pub(crate) fn random(&mut self) -> &mut Random {
        &mut self.random
    }
}
