//! Tests of task networks, each on a simulated host that has its own network namespace.

mod host;

use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use berth_test_support::Capability;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use serde_json::Value;

use super::*;

fn new_pool() -> Networks {
    Networks::new("test", Firewall::new("test", Vec::new(), Vec::new())).unwrap()
}

fn wait_for(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

/// Runs `work` with an empty network namespace and an empty `/run`.
fn on_new_host<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let isolated = || {
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).unwrap();
        mount(none, "/", none, MsFlags::MS_PRIVATE | MsFlags::MS_REC, none).unwrap();
        mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::empty(), none).unwrap();
        ip("link set lo up");
        work()
    };
    thread::scope(|scope| scope.spawn(isolated).join().unwrap())
}

fn ip(arguments: &str) -> String {
    run_tool("ip", &Vec::from_iter(arguments.split_whitespace()), "").unwrap()
}

/// Returns the interfaces, routes and rules of the host and of the namespace `task`, according to `ip`.
fn read_configuration() -> BTreeSet<String> {
    let mut entries = BTreeSet::new();
    for namespace in ["", "-n task"] {
        for query in ["link", "address", "-4 route show table all", "-4 rule"] {
            let output = ip(&format!("-json -details {namespace} {query}"));
            for mut entry in serde_json::from_str::<Vec<Value>>(&output).unwrap() {
                // MAC addresses are random, and the kernel updates the operational state asynchronously.
                entry["address"].take();
                entry["operstate"].take();
                if let Some(flags) = entry["flags"].as_array_mut() {
                    flags.retain(|flag| !matches!(flag.as_str(), Some("NO-CARRIER" | "linkdown")));
                }
                assert!(entries.insert(format!("{namespace} {query}: {entry}")), "duplicate: {entry}");
            }
        }
    }
    entries
}

#[test]
fn configures_the_same_network_as_iproute2() {
    if !Capability::Networks.require() {
        return;
    }
    let actual = on_new_host(|| {
        let kept = Ipv4Addr::new(169, 254, 169, 254);
        let old = BTreeSet::from([kept, Ipv4Addr::new(168, 63, 129, 16)]);
        let new = BTreeSet::from([kept]);
        set_up("test", 7, &namespaces::create("task").unwrap()).unwrap();
        routing::change_endpoints("task", &BTreeSet::new(), &old).unwrap();
        routing::change_endpoints("task", &old, &new).unwrap();
        routing::reconcile_host(&old).unwrap();

        // Reconciling must restore a deleted rule, keep a foreign one, and be safe to repeat.
        ip("rule del priority 191");
        ip("rule add priority 190 iif other to 192.0.2.1 lookup main");
        for _ in 0..2 {
            routing::reconcile_host(&new).unwrap();
            routing::revoke_endpoints(&new).unwrap();
            services::route_virtual_ips().unwrap();
        }
        read_configuration()
    });

    let expected = on_new_host(|| {
        let veth = format!("{}0007", interface_prefix("test"));
        let commands = format!(
            "netns add task
             link add {veth} type veth peer name eth0 netns task
             link set {veth} addrgenmode none
             address add 169.254.1.1/32 dev {veth}
             link set {veth} up
             route add 198.18.0.7/32 dev {veth}
             route add local 198.19.0.0/16 dev lo
             rule add priority 190 iif other to 192.0.2.1 lookup main
             rule add priority 190 iif berth-docker to 169.254.169.254 lookup main
             rule add priority 191 iif berth-docker to 198.18.0.0/16 prohibit
             rule add priority 191 from 198.18.0.0/16 to 198.18.0.0/16 prohibit
             -n task link set lo up
             -n task link set eth0 addrgenmode none
             -n task address add 198.18.0.7/32 dev eth0
             -n task link set eth0 up
             -n task route add 169.254.1.1 dev eth0 scope link
             -n task route add default via 169.254.1.1 dev eth0
             -n task rule add priority 190 to 169.254.1.1 lookup main
             -n task rule add priority 190 to 169.254.169.254 lookup main"
        );

        for command in commands.lines() {
            ip(command);
        }
        for endpoint in firewall::CLOUD_ENDPOINTS {
            let rule = format!("priority 191 to {endpoint} ipproto 6 dport 54-32767 prohibit");
            ip(&format!("rule add iif berth-docker {rule}"));
            ip(&format!("-n task rule add {rule}"));
        }
        read_configuration()
    });

    assert!(actual == expected, "these entries differ: {:#?}", &actual ^ &expected);
}

#[test]
fn deletes_namespaces_in_any_state() {
    if !Capability::Networks.require() {
        return;
    }
    on_new_host(|| {
        namespaces::create("created").unwrap();
        namespaces::create("created").unwrap_err();
        let attached = namespaces::attach("attached", std::process::id().cast_signed()).unwrap();
        inside(&attached, || Ok(())).unwrap();
        namespaces::attach("exited", i32::MAX).unwrap_err();

        File::create(namespaces::path("interrupted")).unwrap();
        ip("netns add other");
        delete(&["missing", "interrupted", "created", "attached"].map(str::to_owned));
        assert_eq!(ip("netns list").trim(), "other");
    });
}

#[test]
fn reports_why_the_kernel_rejected_a_request() {
    if !Capability::Networks.require() {
        return;
    }
    on_new_host(|| {
        set_up("test", 7, &namespaces::create("task").unwrap()).unwrap();
        let add = || Link::find("eth0")?.add_route(RANGE, Some(Ipv4Addr::new(192, 0, 2, 1)));
        let error = inside(&namespaces::path("task"), add).unwrap_err().to_string();
        assert!(error.starts_with("cannot add a route to 198.18.0.0/16 through eth0: "), "{error}");
        assert!(error.ends_with("invalid gateway"), "{error}");
    });
}

#[test]
fn reuses_a_namespace_only_within_a_tenant_and_without_sockets_or_packets() {
    if !Capability::Networks.require() {
        return;
    }
    on_new_host(|| {
        let networks = new_pool();
        let first = networks.acquire("a", "t", None).unwrap();
        assert_eq!(networks.acquire("a", "t", None).unwrap(), first);
        networks.acquire("a", "other", None).unwrap_err();
        wait_for("the netlink sockets to be freed", || !networks.state().used["a"].has_sockets());
        networks.release("a");
        assert_ne!(networks.acquire("b", "other", None).unwrap(), first);
        assert_eq!(networks.acquire("c", "t", None).unwrap(), first);

        let _socket = inside(&first, || TcpListener::bind("127.0.0.1:0")).unwrap();
        networks.release("c");
        let second = networks.acquire("d", "t", None).unwrap();
        assert!(!first.is_symlink());

        inside(&second, || TcpStream::connect("127.0.0.1:1")).unwrap_err();
        networks.release("d");
        assert!(!second.is_symlink());
    });
}

#[test]
fn pool_is_bounded_and_has_no_mounts() {
    if !Capability::Networks.require() {
        return;
    }
    on_new_host(|| {
        let networks = new_pool();
        let count_mounts =
            || fs::read_to_string("/proc/thread-self/mounts").unwrap().matches("berth.test.").count();
        for tenant in 0..2 * RELEASED_MAX {
            networks.acquire("a", &tenant.to_string(), None).unwrap();
            networks.release("a");
        }
        assert!(names().unwrap().len() < RELEASED_MAX + BATCH_MAX);
        assert_eq!(count_mounts(), 0);
    });
}

#[test]
fn stale_link_reserves_its_address_until_released() {
    if !Capability::Networks.require() {
        return;
    }
    on_new_host(|| {
        let running = new_pool().acquire("a", "t", None).unwrap();
        let restarted = new_pool();
        let gone = namespaces::path("berth.test.999");
        restarted.recover([("a".to_owned(), running.clone()), ("b".to_owned(), gone)].into());
        assert_eq!(names().unwrap(), ["berth.test.1"]);

        restarted.acquire("a", "t", None).unwrap_err();
        assert_ne!(restarted.acquire("b", "t", None).unwrap(), running);
        restarted.release("a");
        assert!(!running.is_symlink());
    });
}

#[test]
fn deletes_the_tracked_connections_of_allocated_addresses_only() {
    if !Capability::Networks.require() {
        return;
    }
    on_new_host(|| {
        // Only the first packet of a tracked connection passes the `nat` table.
        let rules = "*raw\n-A OUTPUT -p udp --sport 6001 -j CT --zone 7\nCOMMIT\n\
                     *nat\n-A OUTPUT -p udp --dport 9 -j DNAT --to-destination :7000\nCOMMIT\n";
        run_tool("iptables-restore", &["-w"], rules).unwrap();
        ip("route add local 198.18.0.0/16 dev lo");
        let _server = UdpSocket::bind("0.0.0.0:7000").unwrap();
        let count_new_connections = |from: u32, to: u32| {
            run_tool("iptables", &["-w", "-t", "nat", "-Z"], "").unwrap();
            for port in [6000, 6001] {
                UdpSocket::bind((address(from), port)).unwrap().send_to(b"x", (address(to), 9)).unwrap();
            }
            let rule = run_tool("iptables", &["-w", "-t", "nat", "-nvL", "OUTPUT", "1"], "").unwrap();
            rule.split_whitespace().next().unwrap().parse::<u32>().unwrap()
        };
        let flows = [(1, 8), (8, 2), (8, 9)];

        assert_eq!(flows.map(|(from, to)| count_new_connections(from, to)), [2, 2, 2]);
        assert_eq!(allocate_numbers(2).unwrap(), [1, 2]);
        assert_eq!(flows.map(|(from, to)| count_new_connections(from, to)), [2, 2, 0]);
    });
}

#[test]
fn rotation_continues_after_the_last_number_and_wraps() {
    if !Capability::Networks.require() {
        return;
    }
    on_new_host(|| {
        fs::write(LAST_NUMBER, "65533").unwrap();
        assert_eq!(rotate_numbers(2).unwrap(), [65_534, 1]);
        assert_eq!(rotate_numbers(2).unwrap(), [2, 3]);
    });
}

#[test]
fn tasks_reach_a_name_server_on_the_loopback_interface_and_no_other_port() {
    if !Capability::Networks.require() {
        return;
    }
    on_new_host(|| {
        fs::write("/run/resolv.conf", "search example.com\nnameserver 127.0.0.1\n").unwrap();
        // The host's file can be a link into the `/run` that this test has replaced.
        if let Ok(target) = fs::read_link("/etc/resolv.conf").map(|target| Path::new("/etc").join(target))
            && !target.exists()
        {
            fs::create_dir_all(target.parent().unwrap()).unwrap();
            File::create(target).unwrap();
        }
        mount(Some("/run/resolv.conf"), "/etc/resolv.conf", None::<&str>, MsFlags::MS_BIND, None::<&str>)
            .unwrap();
        let udp_server = UdpSocket::bind("127.0.0.1:53").unwrap();
        let tcp_server = TcpListener::bind("127.0.0.1:53").unwrap();
        let _other = TcpListener::bind("127.0.0.1:54").unwrap();

        let networks = new_pool();
        let task = networks.acquire("a.1", "t", None).unwrap();
        let text = fs::read_to_string(networks.name_servers().unwrap().unwrap()).unwrap();
        assert_eq!(text, "search example.com\nnameserver 169.254.1.1\n");

        let client = inside(&task, || UdpSocket::bind("0.0.0.0:0")).unwrap();
        for socket in [&client, &udp_server] {
            socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        }
        let mut message = [0; 5];
        client.connect((GATEWAY, 53)).unwrap();
        client.send(b"query").unwrap();
        let (_, sender) = udp_server.recv_from(&mut message).unwrap();
        assert!(sender.ip().is_loopback() && message == *b"query");
        udp_server.send_to(b"reply", sender).unwrap();
        client.recv(&mut message).unwrap();
        assert_eq!(message, *b"reply");

        let stream = inside(&task, || TcpStream::connect((GATEWAY, 53))).unwrap();
        tcp_server.accept().unwrap().0.write_all(b"reply").unwrap();
        assert_eq!(io::read_to_string(stream).unwrap(), "reply");

        for address in [GATEWAY, Ipv4Addr::LOCALHOST] {
            inside(&task, || TcpStream::connect((address, 54))).unwrap_err();
        }
    });
}

#[test]
fn drops_packets_with_forged_source_addresses() {
    if !Capability::Networks.require() {
        return;
    }
    let first_sender = thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let namespace = File::open("/proc/thread-self/ns/net").unwrap();
        let task = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
        // The second namespace stands in for the host.
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        Firewall::new("test", Vec::new(), Vec::new()).install().unwrap();
        connect("test", 1, Path::new(&task), "eth0", ANYWHERE).unwrap();
        let server = UdpSocket::bind("0.0.0.0:53").unwrap();
        server.set_read_timeout(Some(Duration::from_secs(30))).unwrap();

        let send = || {
            Link::find("eth0")?.add_address(address(2))?;
            for source in [2, 1] {
                UdpSocket::bind((address(source), 0))?.send_to(b"x", (GATEWAY, 53))?;
            }
            Ok(())
        };
        inside(Path::new(&task), send).unwrap();

        server.recv_from(&mut [0]).unwrap().1.ip()
    });
    assert_eq!(first_sender.join().unwrap(), address(1));
}
