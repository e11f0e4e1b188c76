//! Errors that prevent a container from starting, and whether the task or the node caused them.

use std::io;

use berth_shim::fault;
use berth_shim::launch::run_dir;
use berth_shim::record::FailureSource;

use crate::container::{self, ports};
use crate::docker::container::{endpoint, image_files, mount_points, permissions, program, volumes};
use crate::docker::{engine, images};
use crate::secrets::SecretError;
use crate::{devices, discovery, networks};

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("the attempt was already started")]
    StartedBefore,
    #[error("{0}")]
    Container(#[from] container::Error),
    #[error("cannot write the container record: {0}")]
    ContainerRecord(#[source] io::Error),
    #[error("cannot read the log of the attempt's earlier containers: {0}")]
    ResumeLog(#[source] io::Error),
    #[error("{0}")]
    Image(#[from] images::Error),
    #[error(
        "`network: host` is not allowed on this node; its policy must grant `host_network` to the tenant"
    )]
    HostNetwork,
    #[error("{0}; set `network: none` if the task needs no network")]
    Network(#[source] engine::Error),
    #[error("{0}")]
    Rights(String),
    #[error("{0}")]
    Devices(#[from] devices::Error),
    #[error("{0}")]
    Secrets(#[from] SecretError),
    #[error("{0}")]
    Place(#[from] permissions::Error),
    #[error("{0}")]
    Volume(#[from] volumes::Error),
    #[error("{0}")]
    Unfit(String),
    #[error("{0}")]
    Engine(#[from] engine::Error),
    #[error(
        "the Docker engine cannot see {path}, so it runs on another host or outside this container; give this \
         container that directory at the same path as on the engine's host, or use an engine inside it (`berth dev` \
         keeps its files in TMPDIR). The engine said: {source}"
    )]
    OtherFileSystem { path: String, source: engine::Error },
    #[error("{0}")]
    Ports(#[from] ports::Error),
    #[error("cannot {what}: {source}")]
    Host { what: &'static str, source: io::Error },
    #[error(transparent)]
    HostPorts(discovery::Error),
    #[error(transparent)]
    PlanEndpoint(endpoint::Error),
    #[error("cannot start container: {0}")]
    AttachEndpoint(#[source] endpoint::Error),
    #[error("cannot start container: {0}")]
    Firewall(#[source] networks::Error),
    #[error("cannot start container: {cause}")]
    NotStarted { cause: String, failure_source: FailureSource },
    #[error("the attempt was stopped before it started")]
    Stopped,
}

impl From<image_files::Error> for Error {
    fn from(error: image_files::Error) -> Error {
        match error {
            image_files::Error::Engine(error) => Error::Engine(error),
            error => Error::Unfit(error.to_string()),
        }
    }
}

impl From<mount_points::Error> for Error {
    fn from(error: mount_points::Error) -> Error {
        match error {
            mount_points::Error::Image(error) => error.into(),
            // The conflict may be with a host path that other nodes do not have.
            mount_points::Error::Inside { .. } => Error::Rights(error.to_string()),
            error => Error::Unfit(error.to_string()),
        }
    }
}

impl From<program::Error> for Error {
    fn from(error: program::Error) -> Error {
        match error {
            program::Error::Image(error) => error.into(),
            error => Error::Unfit(error.to_string()),
        }
    }
}

impl Error {
    /// Explains why the engine has not created a container that has these bind mount sources.
    pub(super) fn of_creation(error: engine::Error, sources: Vec<String>) -> Error {
        // The engine's API has no code for a missing source, but its message ends with the path.
        let engine::Error::Refused { status: 400, message, .. } = &error else { return Error::Engine(error) };
        let is_missing = |path: &String| message.ends_with(&format!("does not exist: {path}"));

        match sources
            .into_iter()
            .find(|path| is_missing(path) && matches!(berth_durable::exists(path), Ok(true)))
        {
            Some(path) => Error::OtherFileSystem { path, source: error },
            None => Error::Engine(error),
        }
    }

    /// Returns `true` if this error suggests that the Docker engine has died since its last health check.
    pub(super) fn is_engine_unresponsive(&self) -> bool {
        let (Error::Engine(error) | Error::Image(images::Error::Engine(error))) = self else { return false };
        error.is_unanswered()
    }

    pub(super) fn host(what: &'static str) -> impl Fn(io::Error) -> Error {
        move |source| Error::Host { what, source }
    }

    pub(super) fn failure_source(&self) -> FailureSource {
        fault::blame(self, self.suspect())
    }

    fn suspect(&self) -> FailureSource {
        match self {
            Error::Image(error) => error.suspect(),
            Error::HostNetwork | Error::Ports(_) | Error::HostPorts(_) | Error::Rights(_) => {
                FailureSource::MissingProgram
            }
            Error::Volume(_) | Error::Network(_) | Error::OtherFileSystem { .. } => {
                FailureSource::MissingProgram
            }
            Error::Secrets(missing) => missing.suspect(),
            Error::Place(permissions::Error::RunDir(run_dir::Error::Gone(_))) => FailureSource::Task,
            Error::Place(permissions::Error::Make { source, .. }) => fault::suspect_for_files(source),
            Error::ContainerRecord(_) | Error::ResumeLog(_) | Error::Place(_) => FailureSource::Node,
            Error::AttachEndpoint(_) | Error::Firewall(_) | Error::Host { .. } => FailureSource::Node,
            Error::PlanEndpoint(_) => FailureSource::Task,
            Error::Engine(error) => error.suspect(),
            Error::NotStarted { failure_source, .. } => *failure_source,
            Error::Devices(devices::Error::Fractional(_)) => FailureSource::Task,
            Error::Devices(_) => FailureSource::Node,
            Error::StartedBefore | Error::Container(_) | Error::Unfit(_) | Error::Stopped => {
                FailureSource::Task
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_that_only_the_engine_lacks_is_explained() {
        let explain = |path: &str| {
            let message =
                format!("invalid mount config for type \"bind\": bind source path does not exist: {path}");
            let refusal = engine::Error::Refused { what: "create the container", status: 400, message };
            Error::of_creation(refusal, vec!["/".to_owned(), path.to_owned()]).to_string()
        };

        assert!(explain("/proc").starts_with("the Docker engine cannot see /proc,"));
        assert!(explain("/absent").starts_with("cannot create the container"));
    }
}
