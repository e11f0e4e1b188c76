//! What the erasure of a tenant deletes, and how far it has come.

use berth_client::api::{EraseTenantReply, ErasureState, ErasureView, TenantContents};
use berth_client::time;
use berth_spec::escape;
use berth_types::name::pluralize;

use crate::output::table::{Table, key_values};
use crate::output::units;

/// Maximum number of hosts named in a line of progress.
const HOSTS_MAX: usize = 5;

pub(crate) fn preview(preview: &EraseTenantReply) -> String {
    key_values([
        ("tenants", preview.tenants.join(", ")),
        ("contents", contents(preview.contents.as_ref())),
        ("also", "all other records, logs, search entries, and files on nodes".to_owned()),
        ("remains", "audit events, usage, backups, host paths and external stores".to_owned()),
    ])
}

pub(crate) fn status(erasure: &ErasureView) -> String {
    format!("{}: {}\n", escape(&erasure.name), escape(&progress(erasure)))
}

pub(crate) fn show(erasure: &ErasureView) -> String {
    key_values([
        ("deleted tenant", erasure.name.clone()),
        ("id", erasure.id.clone()),
        ("parent", erasure.parent.clone()),
        ("requested", units::timestamp(time::timestamp_ms(erasure.requested_at))),
        ("name", reservation(erasure).to_owned()),
        ("progress", progress(erasure)),
        ("if it is stuck", remedy(erasure).unwrap_or_default().to_owned()),
    ])
}

pub(crate) fn list(erasures: &[ErasureView]) -> String {
    let mut table = Table::new(["TENANT", "ID", "REQUESTED", "NAME", "PROGRESS"]);
    for erasure in erasures {
        table.row([
            erasure.name.clone(),
            erasure.id.clone(),
            units::timestamp(time::timestamp_ms(erasure.requested_at)),
            reservation(erasure).to_owned(),
            progress(erasure),
        ]);
    }
    table.render()
}

pub(crate) fn progress(erasure: &ErasureView) -> String {
    match erasure.state() {
        ErasureState::Unspecified => "unknown".to_owned(),
        ErasureState::DeletingRecords => {
            format!("stopping work and deleting records ({} left)", contents(erasure.remaining.as_ref()))
        }
        ErasureState::DeletingFiles => {
            format!("deleting files; waiting for {}{}", pending_hosts(erasure), remaining_files(erasure))
        }
        ErasureState::Complete => "erased".to_owned(),
    }
}

/// Returns what an operator can do if the erasure does not advance, or `None` if it is not in progress.
pub(crate) fn remedy(erasure: &ErasureView) -> Option<&'static str> {
    match erasure.state() {
        ErasureState::Unspecified | ErasureState::Complete => None,
        ErasureState::DeletingRecords => Some("check the agents' logs for tasks that cannot be killed"),
        ErasureState::DeletingFiles => Some(
            "start these hosts, or check their logs for files that they cannot delete; if one is gone for good, \
             wipe its disk and remove it from the cluster",
        ),
    }
}

fn reservation(erasure: &ErasureView) -> &'static str {
    if erasure.name_reserved { "reserved" } else { "released" }
}

/// Says what the hosts that have not confirmed may still have.
fn remaining_files(erasure: &ErasureView) -> String {
    let places = [
        (!erasure.pending_servers.is_empty())
            .then_some("Raft logs, snapshots, task logs and blobs on servers"),
        (!erasure.pending_nodes.is_empty()).then_some("volumes, run directories, logs and images on nodes"),
    ];
    let places = Vec::from_iter(places.into_iter().flatten());
    if places.is_empty() { String::new() } else { format!(" ({})", places.join("; ")) }
}

fn pending_hosts(erasure: &ErasureView) -> String {
    let servers = erasure.pending_servers.iter().map(|id| format!("server {id}"));
    let nodes = erasure.pending_nodes.iter().map(|name| format!("node {name}"));
    let hosts: Vec<String> = servers.chain(nodes).collect();

    match hosts.len() {
        0 => "servers or nodes".to_owned(),
        1..=HOSTS_MAX => hosts.join(", "),
        all => format!("{} and {} more", hosts[..HOSTS_MAX].join(", "), all - HOSTS_MAX),
    }
}

fn contents(contents: Option<&TenantContents>) -> String {
    let contents = contents.copied().unwrap_or_default();
    let counts = [
        (contents.active_runs, "active run"),
        (contents.finished_runs, "finished run"),
        (contents.volumes, "volume"),
        (contents.secrets, "secret"),
        (contents.variables, "variable"),
        (contents.tokens, "token"),
    ];

    let mut parts = vec![pluralize(contents.jobs, "job")];
    for (count, noun) in counts {
        if count > 0 {
            parts.push(pluralize(count, noun));
        }
    }
    if contents.blobs > 0 {
        parts.push(format!("{} of uploads and outputs", units::bytes(contents.blob_bytes)));
    }
    parts.join(", ")
}
