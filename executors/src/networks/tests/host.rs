//! What task networks do to their host: forwarding, the operator's firewall, and what remains after an agent has stopped.
//!
//! ```text
//!   left 10.0.1.2 ── to-left: the host :to-right ── right 10.0.2.2
//! ```
//! Both neighbors use the host as their gateway.

use std::net::SocketAddr;

use super::*;

const IP_FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";

/// Another host, with a server.
struct Neighbor {
    namespace: PathBuf,
    server: TcpListener,
}

impl Neighbor {
    fn new(name: &str, subnet: u8) -> Neighbor {
        let namespace = namespaces::create(name).unwrap();
        shell(&format!(
            "ip link add to-{name} up type veth peer name eth0 netns {name}
             ip address add 10.0.{subnet}.1/24 dev to-{name}
             ip -n {name} address add 10.0.{subnet}.2/24 dev eth0
             ip -n {name} link set eth0 up
             ip -n {name} route add default via 10.0.{subnet}.1"
        ));
        let server = inside(&namespace, || TcpListener::bind((Ipv4Addr::new(10, 0, subnet, 2), 80))).unwrap();
        Neighbor { namespace, server }
    }

    fn address(&self) -> SocketAddr {
        self.server.local_addr().unwrap()
    }
}

/// Runs a test on a host with the two neighbors.
fn with_neighbors(ip_forward: &str, test: impl FnOnce(Neighbor, Neighbor) + Send) {
    if !Capability::Networks.require() {
        return;
    }
    on_new_host(|| {
        fs::write(IP_FORWARD, ip_forward).unwrap();
        test(Neighbor::new("left", 1), Neighbor::new("right", 2));
    });
}

fn shell(script: &str) -> String {
    run_tool("sh", &["-ec", script], "").unwrap()
}

#[track_caller]
fn assert_reaches(namespace: &Path, neighbor: &Neighbor) {
    inside(namespace, || TcpStream::connect_timeout(&neighbor.address(), Duration::from_secs(30))).unwrap();
}

#[track_caller]
fn assert_does_not_reach(namespace: &Path, neighbor: &Neighbor) {
    // Between namespaces, the kernel completes a handshake within the system call.
    inside(namespace, || TcpStream::connect_timeout(&neighbor.address(), Duration::from_millis(200)))
        .unwrap_err();
}

/// Returns everything that Berth may change on the host, according to the standard tools.
fn read_host() -> String {
    shell(
        "cd /proc/sys/net/ipv4; grep . ip_forward conf/all/* conf/default/forwarding conf/to-*/forwarding
         for link in to-left to-right; do ip -o link show $link | grep -o 'group [a-z0-9]*'; done
         ip -4 rule; ip -4 route show table local dev lo
         { iptables-save; ip6tables-save; } | grep -e '^-A' -e BERTH || true",
    )
}

fn start_agent(owner: &str) -> Networks {
    Networks::new(owner, Firewall::new(owner, Vec::new(), Vec::new())).unwrap()
}

#[test]
fn host_forwards_only_for_tasks_even_after_its_firewall_is_flushed() {
    with_neighbors("0", |left, right| {
        let agent = start_agent("test");
        let task = agent.acquire("a", "t", None).unwrap();
        assert_reaches(&task, &left);
        assert_reaches(&task, &right);
        assert_does_not_reach(&left.namespace, &right);
        assert_eq!(fs::read_to_string(IP_FORWARD).unwrap(), "0\n");

        shell("iptables -F");
        assert_does_not_reach(&left.namespace, &right);

        // The operator's own routing rules come before the routing guard, so this takes the firewall's.
        shell("iptables -A FORWARD -j ACCEPT");
        agent.firewall.reconcile().unwrap();
        shell("ip route add 10.0.1.0/24 dev to-left table 7; ip route add 10.0.2.0/24 dev to-right table 7");
        shell("ip rule add priority 1000 lookup 7");
        assert_does_not_reach(&left.namespace, &right);
        assert_reaches(&task, &right);
    });
}

#[test]
fn repairs_cover_a_new_uplink_a_reset_of_forwarding_and_a_deleted_guard() {
    with_neighbors("0", |left, right| {
        let agent = start_agent("test");
        let task = agent.acquire("a", "t", None).unwrap();
        let vpn = Neighbor::new("vpn", 3);
        shell(&format!("echo 1 > {IP_FORWARD}; echo 0 > {IP_FORWARD}; ip rule del priority 32765"));

        agent.firewall.reconcile().unwrap();
        for neighbor in [&left, &right, &vpn] {
            assert_reaches(&task, neighbor);
        }
        shell("iptables -F");
        assert_does_not_reach(&left.namespace, &vpn);

        shell("ip link del to-vpn");
        agent.firewall.reconcile().unwrap();
        assert!(!read_host().contains("to-vpn"));
    });
}

#[test]
fn host_that_already_forwards_keeps_doing_so() {
    for settings in ["ip_forward", "conf/to-left/forwarding conf/to-right/forwarding"] {
        with_neighbors("0", |left, right| {
            shell(&format!("cd /proc/sys/net/ipv4; echo 1 | tee {settings}"));
            let before = read_host();

            let agent = start_agent("test");
            assert_reaches(&agent.acquire("a", "t", None).unwrap(), &right);
            assert_reaches(&left.namespace, &right);

            drop(agent);
            remove("test");
            assert_eq!(read_host(), before);
            assert_reaches(&left.namespace, &right);
        });
    }
}

#[test]
fn container_engine_that_starts_later_works_with_and_without_an_agent() {
    with_neighbors("0", |left, right| {
        let agent = start_agent("test");

        // This is what Docker does on a host that does not forward.
        let container = Neighbor::new("engine", 3);
        shell(&format!(
            "echo 1 > {IP_FORWARD}; iptables -P FORWARD DROP; iptables -I FORWARD -i to-engine -j ACCEPT
             iptables -I FORWARD -o to-engine -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT"
        ));
        assert_reaches(&container.namespace, &right);

        agent.firewall.reconcile().unwrap();
        assert_reaches(&agent.acquire("a", "t", None).unwrap(), &right);
        assert!(!read_host().contains("32765"));

        drop(agent);
        remove("test");
        assert_reaches(&container.namespace, &right);
        assert_does_not_reach(&left.namespace, &right);
    });
}

#[test]
fn host_is_restored_once_no_agent_and_no_task_needs_it() {
    with_neighbors("0", |left, right| {
        shell("iptables -A INPUT -p tcp --dport 9 -m comment --comment 'berth: mine' -j DROP");
        let before = read_host();
        let (first, second) = (start_agent("first"), start_agent("second"));
        services::route_virtual_ips().unwrap();

        // The second agent has no task yet.
        drop(first);
        remove("first");
        let task = File::open(second.acquire("a", "t", None).unwrap()).unwrap();
        let task_path = namespaces::path_of(&task);
        assert_reaches(&task_path, &left);

        // Its task outlives it.
        drop(second);
        remove("first");
        assert_reaches(&task_path, &right);

        // The crashed agent's names remain, but no longer count once its task has ended.
        drop(task);
        wait_for("the kernel to free the namespaces", || !ip("link").contains(VETH_PREFIX));
        remove("first");
        assert_eq!(read_host(), before);
    });
}

#[test]
fn probe_reports_the_operators_firewall_with_a_remedy_that_works() {
    if !berth_test_support::require(run_tool("nft", &["--version"], "").is_ok(), "nft: pass --install") {
        return;
    }

    for (policy, rule) in [("accept", "ct state new reject"), ("drop", "iifname \"berth*\" accept")] {
        with_neighbors("0", |left, right| {
            let agent = start_agent("test");
            let task = agent.acquire("a", "t", None).unwrap();
            let probe = Probe::create("test").unwrap();
            assert!(probe.find_obstacle(&agent.firewall).unwrap().is_none());

            shell(&format!(
                "nft 'add table inet mine; add chain inet mine pass {{ type filter hook forward priority 10; \
                 policy {policy}; }}; add rule inet mine pass {rule}'"
            ));
            assert_does_not_reach(&task, &right);
            let report = probe.find_obstacle(&agent.firewall).unwrap().unwrap().to_string();

            shell(report.split('`').nth(1).unwrap());
            assert!(probe.find_obstacle(&agent.firewall).unwrap().is_none());
            assert_reaches(&task, &right);
            assert_does_not_reach(&left.namespace, &right);
        });
    }
}

#[test]
fn interface_in_the_operators_link_group_is_reported_and_left_alone() {
    with_neighbors("0", |left, _right| {
        shell("ip link set to-left group 5");
        let agent = start_agent("test");
        let probe = Probe::create("test").unwrap();
        let report = probe.find_obstacle(&agent.firewall).unwrap().unwrap().to_string();
        assert!(
            report.contains("net.ipv4.conf.to-left.forwarding")
                && ip("link show to-left").contains("group 5")
        );

        shell("echo 1 > /proc/sys/net/ipv4/conf/to-left/forwarding");
        assert!(probe.find_obstacle(&agent.firewall).unwrap().is_none());
        assert_reaches(&agent.acquire("a", "t", None).unwrap(), &left);
    });
}
