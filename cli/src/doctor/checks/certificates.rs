//! Checks of certificates, CA rotations and node bindings.
//!
//! These are part of `berth operator doctor`. Servers and agents renew their certificates from the cluster's
//! CA automatically, so one that is close to expiry means that renewal is failing. The operator may also
//! supply a certificate for gRPC clients, and has to renew that. An expiry metric of 0 means that the server
//! reported none.

use berth_client::api::NodeView;
use berth_client::time;

use super::format_names;
use crate::doctor::Finding;
use crate::doctor::survey::{Server, Survey};
use crate::output::units;

/// The threshold of the alert `BerthCertificateExpiring`. Renewal starts nine days earlier.
const EXPIRES_SOON_MS: u64 = 21 * 24 * 3_600_000;
/// How long before its expiry the operator's certificate is reported. Berth does not renew that one.
const GRPC_EXPIRES_SOON_MS: u64 = 7 * 24 * 3_600_000;

pub(super) fn check(survey: &Survey, now_ms: u64, findings: &mut Vec<Finding>) {
    findings.extend(survey.servers.iter().filter_map(server_expiry));
    findings.extend(survey.servers.iter().filter_map(grpc_expiry));

    if survey.servers.iter().any(|server| server.metric("berth_scheduler_trusted_authorities") > 1) {
        let remedy = "once `berth operator keys status` lists no nodes, run `berth operator keys retire-ca`";
        findings.push(Finding::note("ca_not_retired", "a previous CA is still trusted", remedy));
    }

    let nodes = survey.nodes.as_deref().unwrap_or_default();
    node_expiry(nodes, now_ms, findings);
    findings.extend(unbound_nodes(nodes));
}

fn server_expiry(server: &Server) -> Option<Finding> {
    let id = server.status.member_id;
    let now_ms = time::timestamp_ms(server.status.time);
    let expires_ms =
        server.metric("berth_scheduler_certificate_expiry_timestamp_seconds").saturating_mul(1000);
    if expires_ms == 0 || expires_ms.saturating_sub(now_ms) >= EXPIRES_SOON_MS {
        return None;
    }

    let when = units::relative(now_ms, expires_ms);
    let text = format!("server {id} cannot renew its certificate, which expires {when}");
    let remedy = "check its log, and that it can write to its `keys` directory";
    Some(Finding::problem("certificate_expiring", text, remedy))
}

/// Reports the operator's certificate if it has not been renewed, or if the server cannot load the new one.
fn grpc_expiry(server: &Server) -> Option<Finding> {
    let now_ms = time::timestamp_ms(server.status.time);
    let expires_ms =
        server.metric("berth_scheduler_grpc_certificate_expiry_timestamp_seconds").saturating_mul(1000);
    if expires_ms == 0 || expires_ms.saturating_sub(now_ms) >= GRPC_EXPIRES_SOON_MS {
        return None;
    }

    let id = server.status.member_id;
    let verb = if expires_ms > now_ms { "expires" } else { "expired" };
    let text = format!("the gRPC certificate of server {id} {verb} {}", units::relative(now_ms, expires_ms));
    let remedy = "renew the file in `server.grpc_certificate`; if it is already new, check the server's log";
    Some(Finding::problem("grpc_certificate_expiring", text, remedy))
}

fn node_expiry(nodes: &[NodeView], now_ms: u64, findings: &mut Vec<Finding>) {
    let expiries = nodes.iter().filter_map(|node| {
        let certificate = node.certificate.as_ref().filter(|certificate| !certificate.revoked)?;
        Some((time::timestamp_ms(certificate.expires_at), &node.name))
    });
    let soon = expiries.filter(|(expires_ms, _)| expires_ms.saturating_sub(now_ms) < EXPIRES_SOON_MS);
    let (expired, mut expiring): (Vec<_>, Vec<_>) = soon.partition(|(expires_ms, _)| *expires_ms <= now_ms);

    if let Some(names) = format_names("node", expired.iter().map(|(_, name)| name)) {
        let remedy = "restart the agent with a new join token from `berth operator join-token agent`";
        findings.push(Finding::problem(
            "certificate_expired",
            format!("expired certificate on {names}"),
            remedy,
        ));
    }

    expiring.sort_unstable();
    if let Some((first_ms, _)) = expiring.first()
        && let Some(names) = format_names("node", expiring.iter().map(|(_, name)| name))
    {
        let text = format!(
            "certificate not renewed on {names}; the first expires {}",
            units::relative(now_ms, *first_ms)
        );
        let remedy = "start the agent, which renews it; if the agent is running, check its log";
        findings.push(Finding::problem("certificate_expiring", text, remedy));
    }
}

/// Reports the nodes without a binding, if others have one.
///
/// A binding fixes a node's pool, attributes and tenants on the servers, instead of trusting its agent. That
/// protects little while an unbound node can claim the same attributes and receive the same tasks.
fn unbound_nodes(nodes: &[NodeView]) -> Option<Finding> {
    if nodes.iter().all(|node| node.binding.is_none()) {
        return None;
    }

    let unbound = nodes.iter().filter(|node| node.binding.is_none());
    let names = format_names("node", unbound.map(|node| &node.name))?;
    let text = format!("{names} can claim any pool or attribute, and run the tasks of any tenant");
    Some(Finding::note("node_unbound", text, "restrict a node with `berth node bind`"))
}
