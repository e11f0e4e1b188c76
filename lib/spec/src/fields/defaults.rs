//! Field definitions for a job's `defaults`. `crate::defaults` copies them into the tasks.

use super::task::Grace;
use super::{ContainerFields, PythonFields, ResourceFields, RetryFields, RightsFields, Timeout};
use crate::reader::object::object;
use crate::shape::OnDisconnectShape;
use crate::shape::collection::OneOrMore;
use crate::shape::connections::Connections;
use crate::shape::control::Semaphores;
use crate::shape::program::{Env, FileMap, VolumeList};
use crate::shape::task::ConstraintText;
use crate::shape::text::{NetworkWord, StopScopeWord, StopSignalWord};

object! {
    /// Default values of task fields, for the tasks that run on a node. A task's own value replaces the default,
    /// except where the two are merged key by key. `services` inherit all but `retry`, `timeout` and `semaphores`.
    DefaultsFields, "defaults" {
        /// Environment variables. Merged.
        optional env: Env, with Variables;
        /// Connections to pass as environment variables, for `exec`, `container` and `transfer` tasks.
        optional connections: Connections;
        /// Resource requests and limits, for `exec`, `container` and `transfer` tasks. Merged.
        optional resources: ResourceFields;
        /// Retry policy, except for `wait` tasks.
        optional retry: RetryFields, aka "retries";
        /// Maximum duration of each attempt, except for `wait` tasks.
        optional timeout: Timeout, aka "execution_timeout";
        /// Semaphores that each attempt holds, except for `wait` tasks.
        optional semaphores: Semaphores, aka "pool";
        /// Container settings, such as `image`, for `container` tasks. Merged.
        optional container: ContainerFields, aka "image", aka "docker";
        /// Settings such as `requirements` and `index`, for `python` tasks. Merged. These tasks also inherit the
        /// defaults for `exec` tasks.
        optional python: PythonFields;
        /// Files to create, for `exec` and `container` tasks. Merged.
        optional files: FileMap, with Variables;
        /// Additional privileges, for `exec` and `container` tasks.
        optional security: RightsFields;
        /// Grace period between the stop signal and SIGKILL.
        optional stop_grace: Grace;
        /// Stop signal, for `exec` and `container` tasks.
        optional stop_signal: StopSignalWord;
        /// Processes that receive the stop signal, for `exec` and `container` tasks.
        optional stop_scope: StopScopeWord;
        /// Network access.
        optional network: NetworkWord;
        /// Behavior while the node is disconnected from the servers.
        optional on_disconnect: OnDisconnectShape;
        /// Placement constraints.
        optional constraints: OneOrMore<ConstraintText>;
        /// Persistent volumes to mount.
        optional volumes: VolumeList;
    }
}
