//! Deletion of connection tracking entries through ctnetlink, like `conntrack -D` (conntrack(8)).
//!
//! An entry outlives the task that caused it for as long as its peer keeps sending, and NAT delivers those packets to
//! whichever task has the address by then.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

use netlink_bindings::conntrack::{IterableTupleAttrs, Nfgenmsg, PushConntrackAttrs, Request};
use netlink_bindings::traits::{NetlinkRequest, Protocol, Pusher};
use netlink_socket2::{NetlinkSocket, ReplyError};

use super::netlink::{AF_INET, explain};

const NETLINK_NETFILTER: u16 = 12;
/// `IPCTNL_MSG_CT_DELETE` in the subsystem `NFNL_SUBSYS_CTNETLINK`.
const CT_DELETE: u16 = 0x0102;

/// Deletes the entries in the calling thread's namespace that have one of these addresses, in either direction.
pub(super) fn delete_entries(addresses: &BTreeSet<Ipv4Addr>) -> io::Result<()> {
    let mut socket = NetlinkSocket::new();
    let deletions = list_deletions(&mut socket, addresses)
        .map_err(|error| explain(&error, "list the tracked connections"))?;

    for deletion in deletions {
        // An entry can expire after it was listed.
        if let Err(error) = socket.request(&deletion)?.recv_ack()
            && error.as_io_error().kind() != io::ErrorKind::NotFound
        {
            return Err(explain(&error, "delete a tracked connection"));
        }
    }
    Ok(())
}

fn list_deletions(
    socket: &mut NetlinkSocket,
    addresses: &BTreeSet<Ipv4Addr>,
) -> Result<Vec<Deletion>, ReplyError> {
    let request = Request::new().op_get_dump(&header());
    let mut replies = socket.request(&request)?;
    let mut deletions = Vec::new();
    while let Some((_, entry)) = replies.recv().transpose()? {
        if let (Ok(original), Ok(reply)) = (entry.get_tuple_orig(), entry.get_tuple_reply())
            && (has_address(&original, addresses) || has_address(&reply, addresses))
        {
            deletions.push(Deletion::new(&original, entry.get_zone().ok()));
        }
    }
    Ok(deletions)
}

fn has_address(tuple: &IterableTupleAttrs<'_>, addresses: &BTreeSet<Ipv4Addr>) -> bool {
    let Ok(ends) = tuple.get_tuple_ip() else { return false };
    [ends.get_ip_v4_src(), ends.get_ip_v4_dst()].iter().flatten().any(|end| addresses.contains(end))
}

fn header() -> Nfgenmsg {
    Nfgenmsg { nfgen_family: AF_INET, ..Nfgenmsg::default() }
}

/// A request to delete one entry, which the bindings lack. Without a tuple, it would flush the whole table.
struct Deletion(Vec<u8>);

impl Deletion {
    fn new(original: &IterableTupleAttrs<'_>, zone: Option<u16>) -> Deletion {
        let mut payload = header().as_slice().to_vec();
        let mut tuple = PushConntrackAttrs::new(&mut payload).nested_tuple_orig();
        tuple.as_vec_mut().extend_from_slice(original.get_buf());
        tuple.end_nested();
        if let Some(zone) = zone {
            PushConntrackAttrs::new(&mut payload).push_zone(zone);
        }
        Deletion(payload)
    }
}

impl NetlinkRequest for Deletion {
    type ReplyType<'buf> = ();

    fn protocol(&self) -> Protocol {
        Protocol::Raw { protonum: NETLINK_NETFILTER, request_type: CT_DELETE }
    }

    fn flags(&self) -> u16 {
        0
    }

    fn payload(&self) -> &[u8] {
        &self.0
    }

    fn decode_reply(_: &[u8]) -> Self::ReplyType<'_> {}
}
