//! Interfaces, IPv4 addresses, routes and routing rules, configured through rtnetlink(7).
//!
//! Each function acts on the network namespace of the calling thread. No socket is kept open, because it would stay in
//! the namespace in which it was created, and prevent that namespace's reuse.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;

use ipnet::Ipv4Net;
use netlink_bindings::rt_addr::{self, Ifaddrmsg};
use netlink_bindings::rt_link::{self, Ifinfomsg, PushLinkAttrs};
use netlink_bindings::rt_route::{self, Rtmsg};
use netlink_bindings::rt_rule::{self, FibRuleHdr, FibRulePortRange, FrAct, PushFibRuleAttrs};
use netlink_bindings::traits::{NetlinkRequest, Pusher};
use netlink_bindings::utils::{finalize_nested_header, push_nested_header, write_header};
use netlink_socket2::{NetlinkSocket, ReplyError};
use nix::libc;
use nix::net::if_::if_nametoindex;

// `libc` lacks these constants, or gives them a wider type than netlink does.
pub(super) const AF_INET: u8 = 2;
const IPPROTO_TCP: u8 = 6;
const IN6_ADDR_GEN_MODE_NONE: u8 = 1;
const VETH_INFO_PEER: u16 = 1;

/// Creates a veth pair, with `name` in this namespace and `peer` in `peer_namespace`.
pub(super) fn add_veth(name: &str, peer: &str, peer_namespace: &File) -> io::Result<()> {
    let header = Ifinfomsg::default();
    let mut request = rt_link::Request::new().set_create().set_excl().op_newlink_do(&header);
    let mut info = request.encode().push_ifname_bytes(name.as_bytes()).nested_linkinfo().push_kind(c"veth");

    // The bindings have no type for the peer, which is a link message of its own.
    let buffer = info.as_vec_mut();
    let data_start = push_nested_header(buffer, libc::IFLA_INFO_DATA);
    let peer_start = write_header(buffer, VETH_INFO_PEER);
    buffer.extend(header.as_slice());
    PushLinkAttrs::new(&mut *buffer)
        .push_ifname_bytes(peer.as_bytes())
        .push_net_ns_fd(peer_namespace.as_raw_fd().cast_unsigned());

    // The lengths in the headers are known only now.
    finalize_nested_header(buffer, peer_start);
    finalize_nested_header(buffer, data_start);
    info.end_nested();

    send(&request, &format!("create the veth interface {name}"))
}

/// What the kernel says about a network interface.
#[derive(Debug)]
pub(super) struct Interface {
    pub(super) name: String,
    pub(super) index: u32,
    pub(super) group: u32,
    /// The index of the bridge or bond of which the interface is a port.
    pub(super) bridge: Option<u32>,
    pub(super) is_up: bool,
    pub(super) is_loopback: bool,
}

pub(super) fn list_interfaces() -> io::Result<Vec<Interface>> {
    let list = || {
        let request = rt_link::Request::new().op_getlink_dump(&Ifinfomsg::default());
        let mut socket = NetlinkSocket::new();
        let mut replies = socket.request(&request)?;

        let mut interfaces = Vec::new();
        while let Some((header, link)) = replies.recv().transpose()? {
            let Ok(name) = link.get_ifname() else { continue };
            interfaces.push(Interface {
                name: name.to_string_lossy().into_owned(),
                index: header.ifi_index.cast_unsigned(),
                group: link.get_group().unwrap_or_default(),
                bridge: link.get_master().ok(),
                is_up: header.ifi_flags & libc::IFF_UP.cast_unsigned() != 0,
                is_loopback: header.ifi_flags & libc::IFF_LOOPBACK.cast_unsigned() != 0,
            });
        }
        Ok(interfaces)
    };

    list().map_err(|error| explain(&error, "list the network interfaces"))
}

/// A handle with which to change a network interface.
pub(super) struct Link<'a> {
    name: &'a str,
    index: u32,
}

impl<'a> Link<'a> {
    pub(super) fn find(name: &'a str) -> io::Result<Link<'a>> {
        let index = if_nametoindex(name)
            .map_err(|errno| io::Error::other(format!("cannot find the interface {name}: {errno}")))?;
        Ok(Link { name, index })
    }

    pub(super) fn of(interface: &'a Interface) -> Link<'a> {
        Link { name: &interface.name, index: interface.index }
    }

    /// Moves the interface to a link group. Does nothing if it has disappeared.
    pub(super) fn set_group(&self, group: u32) -> io::Result<()> {
        let mut request = rt_link::Request::new().op_setlink_do(&self.header());
        request.encode().push_group(group);
        send_unless(libc::ENODEV, &request, &format!("set the link group of {}", self.name)).map(drop)
    }

    /// Keeps the interface from getting a link-local IPv6 address when it comes up.
    pub(super) fn disable_address_generation(&self) -> io::Result<()> {
        let mut request = rt_link::Request::new().op_setlink_do(&self.header());
        request.encode().nested_af_spec().nested_inet6().push_addr_gen_mode(IN6_ADDR_GEN_MODE_NONE);
        send(&request, &format!("disable IPv6 address generation on {}", self.name))
    }

    pub(super) fn bring_up(&self) -> io::Result<()> {
        let up = libc::IFF_UP.cast_unsigned();
        let header = Ifinfomsg { ifi_flags: up, ifi_change: up, ..self.header() };
        send(&rt_link::Request::new().op_setlink_do(&header), &format!("bring up {}", self.name))
    }

    /// Adds an address with a prefix length of 32.
    pub(super) fn add_address(&self, address: Ipv4Addr) -> io::Result<()> {
        let header = Ifaddrmsg {
            ifa_family: AF_INET,
            ifa_prefixlen: 32,
            ifa_index: self.index,
            ..Ifaddrmsg::default()
        };

        let mut request = rt_addr::Request::new().set_create().set_excl().op_newaddr_do(&header);
        request.encode().push_local(address.into());
        send(&request, &format!("add the address {address} to {}", self.name))
    }

    /// Adds a route through this interface to the main table.
    pub(super) fn add_route(&self, destination: Ipv4Net, gateway: Option<Ipv4Addr>) -> io::Result<()> {
        let header = Rtmsg {
            rtm_table: libc::RT_TABLE_MAIN,
            rtm_type: libc::RTN_UNICAST,
            rtm_scope: if gateway.is_some() { libc::RT_SCOPE_UNIVERSE } else { libc::RT_SCOPE_LINK },
            ..route_header(destination)
        };

        let mut request = rt_route::Request::new().set_create().set_excl().op_newroute_do(&header);
        request.encode().push_dst(destination.addr().into()).push_oif(self.index);
        if let Some(gateway) = gateway {
            request.encode().push_gateway(gateway.into());
        }
        send(&request, &format!("add a route to {destination} through {}", self.name))
    }

    /// Adds or replaces a route that makes all addresses in `destination` local.
    pub(super) fn replace_local_route(&self, destination: Ipv4Net) -> io::Result<()> {
        let header = local_route_header(destination);
        let mut request = rt_route::Request::new().set_create().set_replace().op_newroute_do(&header);
        request.encode().push_dst(destination.addr().into()).push_oif(self.index);
        send(&request, &format!("add a local route to {destination}"))
    }

    /// Reverses [`Link::replace_local_route`]. Does nothing if there is no such route.
    pub(super) fn delete_local_route(&self, destination: Ipv4Net) -> io::Result<()> {
        let mut request = rt_route::Request::new().op_delroute_do(&local_route_header(destination));
        request.encode().push_dst(destination.addr().into()).push_oif(self.index);
        send_unless(libc::ESRCH, &request, &format!("delete the local route to {destination}")).map(drop)
    }

    fn header(&self) -> Ifinfomsg {
        Ifinfomsg { ifi_index: self.index.cast_signed(), ..Ifinfomsg::default() }
    }
}

fn local_route_header(destination: Ipv4Net) -> Rtmsg {
    Rtmsg {
        rtm_table: libc::RT_TABLE_LOCAL,
        rtm_type: libc::RTN_LOCAL,
        rtm_scope: libc::RT_SCOPE_HOST,
        ..route_header(destination)
    }
}

fn route_header(destination: Ipv4Net) -> Rtmsg {
    Rtmsg {
        rtm_family: AF_INET,
        rtm_dst_len: destination.prefix_len(),
        rtm_protocol: libc::RTPROT_BOOT,
        ..Rtmsg::default()
    }
}

/// A routing rule. See ip-rule(8).
pub(super) struct Rule<'a> {
    pub(super) priority: u32,
    pub(super) action: Action,
    pub(super) destination: Ipv4Net,
    pub(super) source: Option<Ipv4Net>,
    pub(super) input_interface: Option<&'a str>,
    /// The first and the last destination port.
    pub(super) tcp_ports: Option<(u16, u16)>,
    /// The rule ignores the routes through the interfaces in this link group.
    pub(super) suppressed_group: Option<u32>,
}

pub(super) enum Action {
    LookUpMainTable,
    /// Answers with an ICMP error.
    Prohibit,
    Discard,
}

impl Rule<'_> {
    pub(super) fn new(priority: u32, action: Action, destination: Ipv4Net) -> Self {
        Rule {
            priority,
            action,
            destination,
            source: None,
            input_interface: None,
            tcp_ports: None,
            suppressed_group: None,
        }
    }

    /// Adds the rule after the others of its priority. Returns false if the kernel has it already.
    pub(super) fn add_if_missing(&self) -> io::Result<bool> {
        let mut request = rt_rule::Request::new().set_create().set_excl().op_newrule_do(&self.header());
        self.encode(request.encode());
        send_unless(libc::EEXIST, &request, &format!("add the routing rule for {}", self.destination))
    }

    pub(super) fn delete_if_present(&self) -> io::Result<()> {
        let mut request = rt_rule::Request::new().op_delrule_do(&self.header());
        self.encode(request.encode());
        let operation = format!("delete the routing rule for {}", self.destination);
        send_unless(libc::ENOENT, &request, &operation).map(drop)
    }

    fn header(&self) -> FibRuleHdr {
        let (action, table) = match self.action {
            Action::LookUpMainTable => (FrAct::ToTbl, libc::RT_TABLE_MAIN),
            Action::Prohibit => (FrAct::Prohibit, libc::RT_TABLE_UNSPEC),
            Action::Discard => (FrAct::Blackhole, libc::RT_TABLE_UNSPEC),
        };
        FibRuleHdr {
            family: AF_INET,
            dst_len: self.destination.prefix_len(),
            src_len: self.source.map_or(0, |source| source.prefix_len()),
            action: action as u8,
            table,
            ..FibRuleHdr::default()
        }
    }

    fn encode(&self, mut attributes: PushFibRuleAttrs<impl Pusher>) {
        if let Some(source) = self.source {
            attributes = attributes.push_src(source.addr().into());
        }
        if let Some(name) = self.input_interface {
            attributes = attributes.push_iifname_bytes(name.as_bytes());
        }
        if let Some((start, end)) = self.tcp_ports {
            attributes =
                attributes.push_ip_proto(IPPROTO_TCP).push_dport_range(FibRulePortRange { start, end });
        }
        if let Some(group) = self.suppressed_group {
            attributes = attributes.push_suppress_ifgroup(group);
        }
        attributes.push_priority(self.priority).push_dst(self.destination.addr().into());
    }
}

/// The parts of an installed routing rule by which Berth recognizes its own.
pub(super) struct ListedRule {
    pub(super) input_interface: String,
    /// The destination, if it is a single address.
    pub(super) address: Option<Ipv4Addr>,
    pub(super) suppressed_group: Option<u32>,
}

/// Returns the rules that have this priority and select an input interface.
pub(super) fn list_rules(priority: u32) -> io::Result<Vec<ListedRule>> {
    let list = || {
        let header = FibRuleHdr { family: AF_INET, ..FibRuleHdr::default() };
        let request = rt_rule::Request::new().op_getrule_dump(&header);
        let mut socket = NetlinkSocket::new();
        let mut replies = socket.request(&request)?;

        let mut rules = Vec::new();
        while let Some((header, rule)) = replies.recv().transpose()? {
            let (Ok(found), Ok(interface)) = (rule.get_priority(), rule.get_iifname()) else { continue };
            if found != priority {
                continue;
            }

            let address = match rule.get_dst() {
                Ok(IpAddr::V4(address)) if header.dst_len == 32 => Some(address),
                Ok(_) | Err(_) => None,
            };
            rules.push(ListedRule {
                input_interface: interface.to_string_lossy().into_owned(),
                address,
                suppressed_group: rule.get_suppress_ifgroup().ok(),
            });
        }
        Ok(rules)
    };

    list().map_err(|error| explain(&error, "list the routing rules"))
}

/// Sends a request and waits for the kernel's acknowledgement.
fn send(request: &impl NetlinkRequest, operation: &str) -> io::Result<()> {
    let exchange = || NetlinkSocket::new().request(request)?.recv_ack();
    exchange().map_err(|error| explain(&error, operation))
}

/// Like [`send`], but returns false if the kernel answers with the error number that means there was nothing to do.
fn send_unless(ignored_errno: i32, request: &impl NetlinkRequest, operation: &str) -> io::Result<bool> {
    let exchange = || NetlinkSocket::new().request(request)?.recv_ack();
    match exchange() {
        Ok(()) => Ok(true),
        Err(error) if error.as_io_error().raw_os_error() == Some(ignored_errno) => Ok(false),
        Err(error) => Err(explain(&error, operation)),
    }
}

/// Names the failed operation, and adds the kernel's explanation if it gave one.
pub(super) fn explain(error: &ReplyError, operation: &str) -> io::Error {
    let cause = error.as_io_error();
    let explanation = error.ext_ack().and_then(|attributes| attributes.get_msg().ok());
    let detail = match explanation {
        Some(text) => format!(": {}", text.to_string_lossy()),
        None => String::new(),
    };

    io::Error::new(cause.kind(), format!("cannot {operation}: {cause}{detail}"))
}
