//! The gRPC router: all services for clients and agents, behind the auth middleware.

use std::sync::Arc;
use std::time::Duration;

use berth_daemon::metrics::{Health, Status};
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_proto::agent::agents_server::AgentsServer;
use berth_proto::agent::attempt_blobs_server::AttemptBlobsServer;
use berth_proto::agent::locks_server::LocksServer;
use berth_proto::convert::report::MESSAGE_BYTES_MAX;
use berth_proto::internal::join_server::JoinServer;
use berth_proto::internal::log_segments_server::LogSegmentsServer;
use berth_proto::internal::sso_server::SsoServer;
use berth_proto::v1::audit_server::AuditServer;
use berth_proto::v1::batches_server::BatchesServer;
use berth_proto::v1::blobs_server::BlobsServer;
use berth_proto::v1::calendars_server::CalendarsServer;
use berth_proto::v1::events_server::EventsServer;
use berth_proto::v1::history_server::HistoryServer;
use berth_proto::v1::jobs_server::JobsServer;
use berth_proto::v1::keys_server::KeysServer;
use berth_proto::v1::lineage_server::LineageServer;
use berth_proto::v1::logs_server::LogsServer;
use berth_proto::v1::nodes_server::NodesServer;
use berth_proto::v1::notifications_server::NotificationsServer;
use berth_proto::v1::operator_server::OperatorServer;
use berth_proto::v1::placement_server::PlacementServer;
use berth_proto::v1::pools_server::PoolsServer;
use berth_proto::v1::recovery_server::RecoveryServer;
use berth_proto::v1::runs_server::RunsServer;
use berth_proto::v1::search_server::SearchServer;
use berth_proto::v1::secrets_server::SecretsServer;
use berth_proto::v1::semaphores_server::SemaphoresServer;
use berth_proto::v1::services_server::ServicesServer;
use berth_proto::v1::tasks_server::TasksServer;
use berth_proto::v1::tenants_server::TenantsServer;
use berth_proto::v1::tokens_server::TokensServer;
use berth_proto::v1::upgrades_server::UpgradesServer;
use berth_proto::v1::variables_server::VariablesServer;
use berth_raft::node::NodeHandle;
use tonic::transport::server::Router;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tower_layer::Stack;

use crate::api::{Api, RequestSpanLayer, SharesLayer, Subsystems};
use crate::auth::{AccessLayer, EpochLayer, LeaderProxyLayer, PUBLIC_MESSAGE_BYTES_MAX};

/// The router with its middleware stack.
pub(super) type ApiRouter = Router<
    Stack<
        LeaderProxyLayer,
        Stack<
            SharesLayer,
            Stack<AccessLayer, Stack<EpochLayer, Stack<RequestSpanLayer, tower_layer::Identity>>>,
        >,
    >,
>;

/// Maximum size of a message to the `Tasks` service, in bytes. A server buffers several for each `exec` stream.
const TASKS_MESSAGE_BYTES_MAX: usize = 256 << 10;

/// Maximum number of streams on one connection. It is several times a tenant's share of requests, because a gateway
/// carries those of all tenants on one connection.
const STREAMS_PER_CONNECTION_MAX: u32 = 8_192;

/// How often the server pings a connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a ping may go unanswered before the connection is closed.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn routes(
    subsystems: Subsystems,
    health: &Health,
    access: AccessLayer,
    leader_proxy: LeaderProxyLayer,
) -> ApiRouter {
    let Subsystems { log, tasks, .. } = &subsystems;
    let (reporter, health_service) = tonic_health::server::health_reporter();
    watch_health(tasks, log.node(), health.clone(), reporter);

    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(berth_proto::API_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let reflection_v1 = reflection().build_v1().expect("the services were generated from these descriptors");
    // Some clients, such as Python's, know only this version.
    let reflection_v1alpha = reflection().build_v1alpha().expect("the descriptors are the same");

    let epoch = EpochLayer::new(subsystems.keys.clone());
    let shares = SharesLayer::new(log.views(), tasks.clone());
    let api = Arc::new(Api::new(subsystems));
    tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        // With the default of 20, one tenant's cancelled requests could close the connection that a gateway uses for all.
        .http2_max_pending_accept_reset_streams(Some(STREAMS_PER_CONNECTION_MAX as usize))
        .layer(RequestSpanLayer)
        .layer(epoch)
        .layer(access)
        .layer(shares)
        .layer(leader_proxy)
        .add_service(health_service.max_decoding_message_size(PUBLIC_MESSAGE_BYTES_MAX))
        .add_service(reflection_v1.max_decoding_message_size(PUBLIC_MESSAGE_BYTES_MAX))
        .add_service(reflection_v1alpha.max_decoding_message_size(PUBLIC_MESSAGE_BYTES_MAX))
        .add_service(JobsServer::from_arc(Arc::clone(&api)))
        .add_service(RunsServer::from_arc(Arc::clone(&api)))
        .add_service(BatchesServer::from_arc(Arc::clone(&api)))
        .add_service(HistoryServer::from_arc(Arc::clone(&api)))
        .add_service(LineageServer::from_arc(Arc::clone(&api)))
        .add_service(
            EventsServer::from_arc(Arc::clone(&api)).max_decoding_message_size(PUBLIC_MESSAGE_BYTES_MAX),
        )
        .add_service(TenantsServer::from_arc(Arc::clone(&api)))
        .add_service(TokensServer::from_arc(Arc::clone(&api)))
        .add_service(
            SsoServer::from_arc(Arc::clone(&api)).max_decoding_message_size(PUBLIC_MESSAGE_BYTES_MAX),
        )
        .add_service(AuditServer::from_arc(Arc::clone(&api)))
        .add_service(CalendarsServer::from_arc(Arc::clone(&api)))
        .add_service(SecretsServer::from_arc(Arc::clone(&api)))
        .add_service(VariablesServer::from_arc(Arc::clone(&api)))
        .add_service(SemaphoresServer::from_arc(Arc::clone(&api)))
        .add_service(ServicesServer::from_arc(Arc::clone(&api)))
        .add_service(NotificationsServer::from_arc(Arc::clone(&api)))
        .add_service(NodesServer::from_arc(Arc::clone(&api)))
        .add_service(PlacementServer::from_arc(Arc::clone(&api)))
        .add_service(PoolsServer::from_arc(Arc::clone(&api)))
        .add_service(LogsServer::from_arc(Arc::clone(&api)))
        .add_service(LogSegmentsServer::from_arc(Arc::clone(&api)))
        .add_service(SearchServer::from_arc(Arc::clone(&api)))
        .add_service(UpgradesServer::from_arc(Arc::clone(&api)))
        .add_service(
            TasksServer::from_arc(Arc::clone(&api)).max_decoding_message_size(TASKS_MESSAGE_BYTES_MAX),
        )
        .add_service(OperatorServer::from_arc(Arc::clone(&api)))
        .add_service(RecoveryServer::from_arc(Arc::clone(&api)))
        .add_service(JoinServer::from_arc(Arc::clone(&api)))
        .add_service(KeysServer::from_arc(Arc::clone(&api)))
        .add_service(BlobsServer::from_arc(Arc::clone(&api)))
        .add_service(AttemptBlobsServer::from_arc(Arc::clone(&api)))
        .add_service(LocksServer::from_arc(Arc::clone(&api)))
        .add_service(AgentsServer::from_arc(api).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Reports the server as ready while it knows a leader, to both the readiness check and the gRPC health
/// service.
fn watch_health(
    tasks: &Tasks,
    handle: &NodeHandle<Arc<berth_types::command::reply::Applied>>,
    health: Health,
    reporter: HealthReporter,
) {
    let mut status = handle.status();
    tasks.spawn_until_stop("health", OnFailure::Log, async move {
        loop {
            let (leader, is_forming) = {
                let status = status.borrow_and_update();
                // A server that has just been admitted knows no members until its first snapshot.
                (
                    status.leader,
                    status.membership.is_forming() || status.membership.members().next().is_none(),
                )
            };
            let (readiness, serving) = match leader {
                Some(_) if is_forming => (
                    Status::NotReady("not all servers have joined yet".to_owned()),
                    ServingStatus::NotServing,
                ),
                Some(_) => (Status::Ready, ServingStatus::Serving),
                None => (Status::NotReady("no leader is known".to_owned()), ServingStatus::NotServing),
            };
            health.report("raft", readiness);
            reporter.set_service_status("", serving).await;
            if status.changed().await.is_err() {
                return;
            }
        }
    });
}
