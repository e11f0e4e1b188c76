//! Test helpers for configuring, starting and stopping in-process servers.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use berth_daemon::metrics::{Health, Registry};
use berth_daemon::tasks::Tasks;
use berth_raft::config::Settings;
use berth_scheduler::config::{Bootstrap, Config};
use berth_scheduler::leader;
use berth_scheduler::raft_log::rate_limit::RateLimit;
use berth_scheduler::server::Server;

pub(crate) const DEADLINE: Duration = Duration::from_secs(30);

/// A running server, with the handle used to stop its background tasks.
pub(crate) struct Running {
    pub(crate) tasks: Tasks,
    pub(crate) server: Server,
}

impl Running {
    pub(crate) async fn start(config: Config) -> Running {
        let tasks = Tasks::new();
        let server = Server::start(config, &tasks, &Registry::new(), &Health::new()).await.unwrap();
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
    let members: Vec<_> = (1..).zip(addresses.iter().map(ToString::to_string)).collect();
    let initial = |id| Bootstrap::Initial { cluster: "test".into(), id, members: members.clone() };
    let per_member = (1..).zip(data_dirs).zip(addresses);
    per_member.map(|((id, data_dir), address)| config(data_dir, address, initial(id))).collect()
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

pub(crate) async fn start_all(configs: &[Config]) -> Vec<Running> {
    let mut servers = Vec::new();
    for config in configs {
        servers.push(Running::start(config.clone()).await);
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
