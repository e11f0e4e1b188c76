//! Test helpers for configuring, starting and stopping in-process servers.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use berth_daemon::metrics::{Health, Registry};
use berth_daemon::tasks::Tasks;
use berth_raft::config::Settings;
use berth_raft::driver::ChangeRequest;
use berth_raft::membership::MemberId;
use berth_scheduler::config::{Bootstrap, Config, FIRST_MEMBER};
use berth_scheduler::raft_log::Log;
use berth_scheduler::raft_log::rate_limit::RateLimit;
use berth_scheduler::server::Server;
use berth_scheduler::{formation, leader};
use berth_types::id::ClusterId;

pub(crate) const DEADLINE: Duration = Duration::from_secs(30);

/// A running server, with the handle used to stop its background tasks.
pub(crate) struct Running {
    pub(crate) tasks: Tasks,
    pub(crate) server: Server,
}

impl Running {
    pub(crate) async fn start(config: Config) -> Running {
        let tasks = Tasks::new();
        let is_founder = matches!(config.bootstrap, Bootstrap::Found { .. });
        let peers = config.formation.peers.clone();
        let server = Server::start(config, &tasks, &Registry::new(), &Health::new()).await.unwrap();
        if is_founder {
            tokio::spawn(
                tasks.token().run_until_cancelled_owned(add_listed_servers(server.log().clone(), peers)),
            );
        }
        Running { tasks, server }
    }

    pub(crate) async fn stop(self) {
        self.tasks.begin_shutdown();
        tokio::time::timeout(DEADLINE, self.server.join()).await.unwrap().unwrap();
    }
}

/// Returns the configuration of a single-member cluster.
pub(crate) fn standalone_config(data_dir: PathBuf) -> Config {
    config(data_dir, ([127, 0, 0, 1], 0).into(), Bootstrap::Standalone { cluster: "test".into() })
}

/// Returns addresses for servers that must know each other before they start. Each call uses its own loopback IP, so
/// that no other test or outgoing connection can take a port while its server is down.
pub(crate) fn free_addresses(count: usize) -> Vec<SocketAddr> {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let host = Ipv4Addr::new(127, 77, 0, NEXT.fetch_add(1, Ordering::Relaxed));
    let free: Vec<_> = (0..count).map(|_| TcpListener::bind((host, 0)).unwrap()).collect();
    free.iter().map(|listener| listener.local_addr().unwrap()).collect()
}

/// Returns the configurations of a three-member cluster. The member in the first directory has ID 1.
pub(crate) fn three_configs(data_dirs: [PathBuf; 3]) -> Vec<Config> {
    let addresses = free_addresses(3);
    (1..).zip(data_dirs).map(|(id, data_dir)| member_config(data_dir, id, &addresses)).collect()
}

/// Returns the configuration of one of the servers at these peer addresses. The first founds the cluster, and the others
/// start as if it had invited them.
pub(crate) fn member_config(data_dir: PathBuf, id: MemberId, addresses: &[SocketAddr]) -> Config {
    let cluster = ClusterId(7);
    let peers: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let bootstrap = if id == FIRST_MEMBER {
        Bootstrap::Found { cluster }
    } else {
        let others = (1..).zip(peers.clone()).filter(|(other, _)| *other != id);
        Bootstrap::Join { id, cluster, members: others.collect() }
    };

    let peer_listen = addresses[usize::try_from(id).unwrap() - 1];
    let formation = formation::Config { peers, ..Default::default() };
    Config { formation, ..config(data_dir, peer_listen, bootstrap) }
}

/// Adds the listed servers to a cluster that is forming. The leader itself adds only those that wait for an invitation.
async fn add_listed_servers(log: Log, peers: Vec<String>) {
    loop {
        let membership = log.node().status().borrow().membership.clone();
        let next = peers.get(usize::try_from(membership.next_id()).unwrap() - 1);
        let Some(address) = next.filter(|_| membership.is_forming()) else { return };

        // This fails until the founder has elected itself, and while the previous change is in progress.
        if log.node().change_membership(ChangeRequest::Add { address: address.clone() }).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

fn config(data_dir: PathBuf, peer_listen: SocketAddr, bootstrap: Bootstrap) -> Config {
    Config {
        data_dir,
        listen: "127.0.0.1:0".parse().unwrap(),
        socket: None,
        advertise: None,
        peer_listen,
        insecure: true,
        init_tls: false,
        peer_advertise: None,
        formation: Default::default(),
        grpc_certificate: None,
        bootstrap,
        leader: leader::Config::default(),
        raft: Settings::default(),
        rate_limit: RateLimit::default(),
        channels: None,
        providers: None,
        backup: None,
        ui_url: None,
        sso: None,
        logs: Default::default(),
    }
}

/// Starts the servers of a cluster, and waits until each knows all of them as voters.
pub(crate) async fn start_all(configs: &[Config]) -> Vec<Running> {
    let mut servers = Vec::new();
    for config in configs {
        servers.push(Running::start(config.clone()).await);
    }

    for running in &servers {
        let mut status = running.server.log().node().status();
        let formed = status.wait_for(|status| status.membership.voters().count() == configs.len());
        tokio::time::timeout(DEADLINE, formed).await.expect("the cluster forms").unwrap();
    }
    servers
}

/// Waits until one of the servers is the leader, and returns its index.
pub(crate) async fn leader(servers: &[Running]) -> usize {
    let started = Instant::now();
    loop {
        if let Some(at) = servers.iter().position(|running| running.server.log().is_leader()) {
            return at;
        }
        assert!(started.elapsed() < DEADLINE, "no leader was elected");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
