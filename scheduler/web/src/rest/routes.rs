//! The route table, which maps REST paths to gRPC methods.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::http::Method;
use berth_json::DESCRIPTORS;
use percent_encoding::percent_decode_str;
use prost_reflect::MethodDescriptor;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Reply {
    /// The method's response message, rendered as JSON.
    Message,
    /// A new token, including its secret.
    Token,
    /// A stream of log lines. See `crate::rest::logs`.
    Log,
    /// A directory listing or the contents of a file. See `crate::rest::files`.
    Files,
    /// Prometheus targets. See `crate::rest::prometheus`.
    Targets,
    /// Metrics in the Prometheus text format.
    Metrics,
}

#[derive(Debug)]
pub(crate) struct Route {
    /// The HTTP method. `GET` routes are always read-only.
    pub(crate) verb: Method,
    /// Path pattern. A segment in braces sets the request field of that name.
    pub(crate) path: &'static str,
    /// The gRPC method, such as `Jobs/List`.
    pub(crate) method: &'static str,
    pub(crate) reply: Reply,
}

const fn route(verb: Method, path: &'static str, method: &'static str) -> Route {
    Route { verb, path, method, reply: Reply::Message }
}

pub(crate) static ROUTES: &[Route] = &[
    route(Method::GET, "/v1/whoami", "Tokens/WhoAmI"),
    // Jobs
    route(Method::GET, "/v1/jobs", "Jobs/List"),
    route(Method::POST, "/v1/jobs/validate", "Jobs/Validate"),
    route(Method::POST, "/v1/jobs/plan", "Placement/Plan"),
    route(Method::GET, "/v1/jobs/{tenant}/{job}", "Jobs/Get"),
    route(Method::POST, "/v1/jobs/{tenant}/{job}", "Jobs/Submit"),
    route(Method::DELETE, "/v1/jobs/{tenant}/{job}", "Jobs/Delete"),
    route(Method::GET, "/v1/jobs/{tenant}/{job}/versions", "Jobs/ListVersions"),
    route(Method::GET, "/v1/jobs/{tenant}/{job}/versions/{version}", "Jobs/GetVersion"),
    route(Method::POST, "/v1/jobs/{tenant}/{job}/rollback", "Jobs/Rollback"),
    route(Method::GET, "/v1/jobs/{tenant}/{job}/instances", "Jobs/ListInstances"),
    route(Method::POST, "/v1/jobs/{tenant}/{job}/stop", "Jobs/Stop"),
    route(Method::POST, "/v1/jobs/{tenant}/{job}/dismiss", "Jobs/Dismiss"),
    route(Method::PUT, "/v1/jobs/{tenant}/{job}/pause", "Jobs/Pause"),
    route(Method::GET, "/v1/blobs/{tenant}/{digest}", "Blobs/Read"),
    // Services
    route(Method::GET, "/v1/services", "Services/List"),
    route(Method::GET, "/v1/services/{tenant}/{name}", "Services/Get"),
    route(Method::GET, "/v1/services/{tenant}/{name}/usage", "History/GetServiceUsage"),
    route(Method::POST, "/v1/services/{tenant}/{name}/scale", "Services/Scale"),
    route(Method::POST, "/v1/services/{tenant}/{name}/restart", "Services/Restart"),
    route(Method::POST, "/v1/services/{tenant}/{name}/promote", "Services/Promote"),
    route(Method::POST, "/v1/services/{tenant}/{name}/rollback", "Services/Rollback"),
    // Runs
    route(Method::GET, "/v1/runs", "Runs/List"),
    route(Method::GET, "/v1/runs/{run}", "Runs/Get"),
    route(Method::GET, "/v1/runs/{run}/tasks", "Runs/ListTasks"),
    Route { verb: Method::GET, path: "/v1/runs/{run}/logs", method: "Logs/Read", reply: Reply::Log },
    route(Method::GET, "/v1/runs/{run}/why", "Placement/Why"),
    route(Method::POST, "/v1/runs/{run}/cancel", "Runs/Cancel"),
    route(Method::POST, "/v1/runs/{run}/retry", "Runs/Retry"),
    route(Method::POST, "/v1/runs/{run}/tasks/{task}/mark", "Runs/MarkTask"),
    route(Method::POST, "/v1/runs/{run}/tasks/{task}/approve", "Runs/Approve"),
    route(Method::POST, "/v1/runs/{run}/tasks/{task}/reject", "Runs/Reject"),
    // Batches, lineage and events
    route(Method::POST, "/v1/jobs/{tenant}/{job}/backfills", "Batches/Backfill"),
    route(Method::GET, "/v1/jobs/{tenant}/{job}/repair", "Batches/PlanRepair"),
    route(Method::POST, "/v1/jobs/{tenant}/{job}/repair", "Batches/Repair"),
    route(Method::GET, "/v1/batches", "Batches/List"),
    route(Method::GET, "/v1/batches/{id}", "Batches/Get"),
    route(Method::POST, "/v1/batches/{id}/{action}", "Batches/Control"),
    route(Method::GET, "/v1/datasets", "Lineage/ListDatasets"),
    route(Method::GET, "/v1/lineage", "Lineage/Trace"),
    route(Method::POST, "/v1/jobs/{tenant}/{job}/accept", "Lineage/Accept"),
    route(Method::POST, "/v1/events/{tenant}/{name}", "Events/Emit"),
    route(Method::GET, "/v1/jobs/{tenant}/{job}/events", "Events/List"),
    // Search, inspection of tasks, and history
    route(Method::GET, "/v1/search", "Search/Find"),
    Route {
        verb: Method::GET,
        path: "/v1/metrics/targets",
        method: "Tasks/ListScrapeTargets",
        reply: Reply::Targets,
    },
    Route {
        verb: Method::GET,
        path: "/v1/runs/{run}/metrics",
        method: "Tasks/Scrape",
        reply: Reply::Metrics,
    },
    route(Method::GET, "/v1/usage", "Tasks/Usage"),
    route(Method::GET, "/v1/runs/{run}/command", "Tasks/GetCommand"),
    Route { verb: Method::POST, path: "/v1/files", method: "Tasks/ReadFiles", reply: Reply::Files },
    route(Method::GET, "/v1/jobs/{tenant}/{job}/grid", "History/GetGrid"),
    route(Method::GET, "/v1/runs/{run}/usage", "History/GetTaskUsage"),
    route(Method::GET, "/v1/nodes/{name}/usage", "History/GetNodeUsage"),
    route(Method::GET, "/v1/tenants/{name}/usage", "History/GetTenantUsage"),
    // Pools and nodes
    route(Method::GET, "/v1/pools", "Pools/List"),
    route(Method::POST, "/v1/pools", "Pools/Apply"),
    route(Method::GET, "/v1/pools/{name}", "Pools/Get"),
    route(Method::DELETE, "/v1/pools/{name}", "Pools/Delete"),
    route(Method::GET, "/v1/nodes", "Nodes/List"),
    route(Method::GET, "/v1/nodes/{name}", "Nodes/Get"),
    route(Method::DELETE, "/v1/nodes/{name}", "Nodes/Remove"),
    route(Method::POST, "/v1/nodes/{name}/drain", "Nodes/Drain"),
    route(Method::POST, "/v1/nodes/{name}/undrain", "Nodes/Undrain"),
    route(Method::POST, "/v1/nodes/{name}/admit", "Nodes/Admit"),
    route(Method::POST, "/v1/nodes/{name}/revoke", "Nodes/Revoke"),
    route(Method::PUT, "/v1/nodes/{name}/binding", "Nodes/Bind"),
    // Tenants and what they own
    route(Method::GET, "/v1/tenants", "Tenants/List"),
    route(Method::POST, "/v1/tenants", "Tenants/Apply"),
    route(Method::DELETE, "/v1/tenants/{name}", "Tenants/Delete"),
    route(Method::POST, "/v1/tenants/{name}/erase", "Tenants/Erase"),
    route(Method::POST, "/v1/tenants/{name}/release", "Tenants/ReleaseName"),
    route(Method::GET, "/v1/erasures", "Tenants/ListErasures"),
    route(Method::GET, "/v1/erasures/{name}", "Tenants/GetErasure"),
    route(Method::GET, "/v1/tenant-usage", "Tenants/Usage"),
    route(Method::GET, "/v1/tenants/{name}", "Tenants/Get"),
    route(Method::GET, "/v1/queue", "Tenants/ListQueue"),
    route(Method::GET, "/v1/calendars", "Calendars/List"),
    route(Method::GET, "/v1/calendars/{tenant}/{name}", "Calendars/Get"),
    route(Method::PUT, "/v1/calendars/{tenant}/{name}", "Calendars/Set"),
    route(Method::DELETE, "/v1/calendars/{tenant}/{name}", "Calendars/Delete"),
    route(Method::GET, "/v1/volumes", "Tenants/ListVolumes"),
    route(Method::DELETE, "/v1/volumes/{tenant}/{name}", "Tenants/DeleteVolume"),
    route(Method::GET, "/v1/semaphores", "Semaphores/List"),
    route(Method::PUT, "/v1/semaphores/{tenant}/{name}", "Semaphores/Set"),
    route(Method::DELETE, "/v1/semaphores/{tenant}/{name}", "Semaphores/Delete"),
    route(Method::GET, "/v1/variables", "Variables/List"),
    route(Method::PUT, "/v1/variables/{tenant}/{name}", "Variables/Set"),
    route(Method::DELETE, "/v1/variables/{tenant}/{name}", "Variables/Delete"),
    // Credentials
    route(Method::GET, "/v1/secrets", "Secrets/List"),
    route(Method::PUT, "/v1/secrets/{tenant}/{name}", "Secrets/Set"),
    route(Method::DELETE, "/v1/secrets/{tenant}/{name}", "Secrets/Delete"),
    route(Method::PUT, "/v1/connections/{tenant}/{name}", "Secrets/SetConnection"),
    route(Method::GET, "/v1/connection-kinds", "Secrets/ListConnectionKinds"),
    Route { verb: Method::POST, path: "/v1/tokens", method: "Tokens/Create", reply: Reply::Token },
    route(Method::GET, "/v1/tokens", "Tokens/List"),
    route(Method::DELETE, "/v1/tokens/{name}", "Tokens/Revoke"),
    // Notifications
    route(Method::GET, "/v1/notifications", "Notifications/List"),
    route(Method::GET, "/v1/notifications/{id}", "Notifications/Get"),
    route(Method::POST, "/v1/notifications/retry", "Notifications/Retry"),
    route(Method::POST, "/v1/channels/{channel}/test", "Notifications/Test"),
    // Cluster administration
    route(Method::GET, "/v1/audit", "Audit/List"),
    route(Method::GET, "/v1/status", "Operator/Status"),
    route(Method::GET, "/v1/members", "Operator/Members"),
    route(Method::DELETE, "/v1/members/{id}", "Operator/RemoveMember"),
    route(Method::GET, "/v1/standbys", "Operator/Standbys"),
    route(Method::POST, "/v1/standbys/switch-over", "Operator/SwitchOver"),
    route(Method::GET, "/v1/metrics", "Operator/Metrics"),
    route(Method::PUT, "/v1/cluster/leader", "Recovery/TransferLeader"),
    route(Method::PUT, "/v1/cluster/maintenance", "Operator/SetMaintenance"),
    route(Method::PUT, "/v1/cluster/stop-after", "Operator/SetStopAfter"),
    route(Method::PATCH, "/v1/cluster/retention", "Operator/SetRetention"),
    route(Method::PUT, "/v1/cluster/blob-space", "Operator/SetBlobSpace"),
    route(Method::PUT, "/v1/cluster/state-memory", "Operator/SetStateMemory"),
    route(Method::PUT, "/v1/cluster/user-ids", "Operator/SetUserIds"),
    route(Method::POST, "/v1/cluster/reset-clock", "Operator/ResetClock"),
    route(Method::POST, "/v1/cluster/require-auth", "Operator/RequireAuth"),
    route(Method::GET, "/v1/cluster/resume", "Recovery/PlanResume"),
    route(Method::POST, "/v1/cluster/resume", "Recovery/Resume"),
    route(Method::PUT, "/v1/cluster/fence-after", "Recovery/SetFenceAfter"),
    route(Method::GET, "/v1/upgrade", "Upgrades/Status"),
    route(Method::POST, "/v1/upgrade/finalize", "Upgrades/Finalize"),
];

impl Route {
    pub(crate) fn descriptor(&self) -> MethodDescriptor {
        let found = self.method.split_once('/').and_then(|(service, name)| {
            let service = DESCRIPTORS.get_service_by_name(&format!("berth.v1.{service}"))?;
            service.methods().find(|method| method.name() == name)
        });
        found.expect("every route names an existing method (checked by the OpenAPI tests)")
    }

    /// Returns the names and percent-decoded values of the parameters in a path that matches this route.
    /// Invalid UTF-8 is replaced.
    pub(super) fn parameters(&self, path: &str) -> impl Iterator<Item = (String, String)> {
        self.path.split('/').zip(path.split('/')).filter_map(|(pattern, segment)| {
            let name = pattern.strip_prefix('{')?.strip_suffix('}')?;
            Some((name.to_owned(), percent_decode_str(segment).decode_utf8_lossy().into_owned()))
        })
    }
}

/// The routes, grouped by path pattern.
pub(super) fn by_path() -> &'static BTreeMap<&'static str, Vec<&'static Route>> {
    static GROUPS: LazyLock<BTreeMap<&str, Vec<&Route>>> = LazyLock::new(|| {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for route in ROUTES {
            groups.entry(route.path).or_default().push(route);
        }
        groups
    });
    &GROUPS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_has_a_route_or_is_documented_as_grpc_only() {
        let page = include_str!("../../../../docs/guides/web-ui.md");
        for service in DESCRIPTORS.services().filter(|service| service.package_name() == "berth.v1") {
            for name in service.methods().map(|method| format!("{}/{}", service.name(), method.name())) {
                let has_route = ROUTES.iter().any(|route| route.method == name);
                let is_grpc_only = page.contains(&format!("`{name}`"));
                assert_ne!(has_route, is_grpc_only, "{name}: see the table in docs/guides/web-ui.md");
            }
        }
    }
}
