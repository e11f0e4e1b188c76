//! Converts between protobuf messages and the values in [`crate::protocol`].

use berth_proto::agent as wire;
use berth_proto::convert::{assignment, facts, health, report};
use berth_types::assignment::TenantKey;
use berth_types::id::{AttemptHandle, ClusterId, EntryId, NodeEpoch, TenantId};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::clock::BootTime;
use crate::protocol::{
    Assignment, Desired, ElectionStatus, Fence, FromAgent, Hello, Intent, LeaderMessage, RefusalCode,
    Rejection, ToAgent,
};

/// A malformed message from the leader.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the message has no {0}")]
    Missing(&'static str),
    /// The field has a value that this agent does not recognize.
    #[error("the message has an invalid {0}")]
    Invalid(&'static str),
    #[error("malformed assignment: {0}")]
    Assignment(berth_proto::convert::Error),
}

/// Decodes a message from the leader.
///
/// # Errors
/// Returns an error if the message is malformed. The caller must close the session.
pub fn from_leader(message: wire::ToAgent) -> Result<ToAgent, Error> {
    use wire::to_agent::Message;
    let fence = message.fence;
    let payload = match message.message.ok_or(Error::Missing("content"))? {
        Message::Rejected(refused) => return rejection(refused).map(ToAgent::Rejected),
        Message::Welcome(welcome) => LeaderMessage::Welcome {
            lease: Millis(welcome.lease_ms),
            heartbeat: Millis(welcome.heartbeat_ms),
            reported: welcome.reported,
            maintenance: Millis(welcome.maintenance_ms),
            servers: welcome.servers,
        },
        Message::Desired(part) => LeaderMessage::Desired(desired(part)?),
        Message::HeartbeatAck(ack) => LeaderMessage::HeartbeatAck {
            boot: BootTime(ack.boot_ms),
            lease: Millis(ack.lease_ms),
            maintenance: Millis(ack.maintenance_ms),
            servers: ack.servers,
            idle_interval: Millis(ack.idle_delay_ms),
        },
        Message::ReportsAck(ack) => LeaderMessage::ReportsAck { up_to: ack.up_to },
        Message::EraseTenants(erase) => {
            let key = |tenant: wire::ErasedTenant| TenantKey { name: tenant.name, id: TenantId(tenant.id) };
            LeaderMessage::EraseTenants {
                tenants: erase.tenants.into_iter().map(key).collect(),
                through: erase.through,
            }
        }
    };
    let fence = fence.ok_or(Error::Missing("fence"))?;
    let fence = Fence {
        cluster: ClusterId(id(&fence.cluster_id).ok_or(Error::Invalid("cluster id"))?),
        cluster_epoch: fence.cluster_epoch,
        term: fence.term,
        epoch: NodeEpoch(fence.node_epoch),
    };
    Ok(ToAgent::Fenced(fence, payload))
}

fn id(bytes: &[u8]) -> Option<u128> {
    bytes.try_into().ok().map(u128::from_be_bytes)
}

fn desired(part: wire::DesiredState) -> Result<Desired, Error> {
    let generation = part.generation.ok_or(Error::Missing("generation"))?;
    Ok(Desired {
        generation: EntryId { term: generation.term, index: generation.index },
        full: part.full,
        more: part.more,
        set: part
            .set
            .into_iter()
            .map(decode_assignment)
            .collect::<Result<_, _>>()
            .map_err(Error::Assignment)?,
        forget: part.forget.into_iter().map(AttemptHandle).collect(),
        volumes: part.volumes,
    })
}

/// Decodes an assignment. If this release does not support its launch spec, returns a stop assignment
/// instead, which reports the cause to the leader.
fn decode_assignment(order: wire::Assignment) -> Result<Assignment, berth_proto::convert::Error> {
    let attempt = AttemptHandle(order.attempt);
    let name = order.name.clone();
    let starts = matches!(order.intent, Some(wire::assignment::Intent::Start(_)));
    match assignment::from_proto(order) {
        Err(error) if starts && error.path == "start" => {
            let cause = "the node's agent is too old for this task: upgrade it";
            let intent = Intent::Stop { grace: Millis(0), reason: EndReason::StartFailed(cause.into()) };
            Ok(Assignment { attempt, name, intent })
        }
        result => result,
    }
}

fn rejection(refused: wire::Rejected) -> Result<Rejection, Error> {
    let code = RefusalCode::try_from(refused.code).map_err(|_| Error::Invalid("code"))?;
    if code == RefusalCode::Unspecified {
        return Err(Error::Missing("code"));
    }
    Ok(Rejection {
        code,
        message: refused.message,
        leader: (!refused.leader_address.is_empty()).then_some(refused.leader_address),
        retry_after: Millis(refused.retry_after_ms),
        election: ElectionStatus {
            member: refused.member,
            members: refused.members,
            leaderless: refused.leaderless,
        },
    })
}

/// Encodes a message for the leader.
pub fn to_leader(message: &FromAgent) -> wire::FromAgent {
    use wire::from_agent::Message;
    let message = match message {
        FromAgent::Hello(payload) => Message::Hello(hello(payload)),
        FromAgent::Heartbeat { boot, applied, time, maintenance: hold } => {
            Message::Heartbeat(wire::Heartbeat {
                boot_ms: boot.0,
                applied: Some(wire::Generation { term: applied.term, index: applied.index }),
                time_ms: time.0,
                maintenance_ms: hold.0,
            })
        }
        FromAgent::Reports { epoch, reports } => Message::Reports(wire::Reports {
            epoch: epoch.0,
            reports: reports.iter().map(report::to_proto).collect(),
        }),
        FromAgent::Health(attempts) => Message::Health(wire::HealthReport {
            attempts: attempts.iter().map(|(attempt, status)| health::to_proto(*attempt, status)).collect(),
        }),
        FromAgent::TenantsErased { through } => {
            Message::TenantsErased(wire::TenantsErased { through: *through })
        }
        FromAgent::FactsChanged(changed) => {
            Message::FactsChanged(wire::FactsChanged { facts: Some(facts::to_proto_bounded(changed)) })
        }
    };
    wire::FromAgent { message: Some(message) }
}

fn hello(hello: &Hello) -> wire::Hello {
    let cluster = hello.fence.cluster.map(|cluster| cluster.0.to_be_bytes().to_vec());
    wire::Hello {
        cluster_id: cluster.unwrap_or_default().into(),
        node: hello.node.clone(),
        journal: hello.journal.0.to_be_bytes().to_vec().into(),
        epoch: hello.fence.epoch.0,
        incarnation: hello.incarnation.to_be_bytes().to_vec().into(),
        facts: Some(facts::to_proto_bounded(&hello.facts)),
        term: hello.fence.term,
        cluster_epoch: hello.fence.cluster_epoch,
        version: hello.version.clone(),
        reported: hello.reported,
    }
}
