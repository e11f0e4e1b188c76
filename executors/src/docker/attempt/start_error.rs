//! Errors that prevent a container from starting, and whether the task or the node caused them.

use std::io;

use berth_shim::launch::run_dir;
use berth_shim::record::FailureSource;

use crate::devices;
use crate::docker::container::{path_checks, permissions, volumes};
use crate::docker::{engine, images};
use crate::secrets::SecretError;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("the attempt was already started")]
    StartedBefore,
    #[error("the docker executor cannot run this kind of program")]
    NotDocker,
    #[error("cannot write the container record: {0}")]
    ContainerRecord(io::Error),
    #[error("{0}")]
    Image(#[from] images::Error),
    #[error("`network: host` is not allowed on this node; set `host_network = true` in its policy")]
    HostNetwork,
    #[error("{0}; set `network: none` if the task needs no network")]
    Network(engine::Error),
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
    #[error("cannot unpack the uploaded files: {0}")]
    Upload(io::Error),
    #[error("{0}")]
    Unfit(String),
    #[error("{0}")]
    Engine(#[from] engine::Error),
    #[error("cannot start container: {cause}")]
    NotStarted { cause: String, failure_source: FailureSource },
    #[error("the attempt was stopped before it started")]
    Stopped,
}

impl From<path_checks::Error> for Error {
    fn from(error: path_checks::Error) -> Error {
        match error {
            path_checks::Error::Engine(error) => Error::Engine(error),
            path_checks::Error::NoFile(_) => Error::Unfit(error.to_string()),
            // These paths are rejected only on nodes with shared host directories, so the task may still run
            // on another node.
            path_checks::Error::Link(_) | path_checks::Error::Inside { .. } => {
                Error::Rights(error.to_string())
            }
        }
    }
}

impl Error {
    /// Returns `true` if this error suggests that the Docker engine has died since its last health check.
    pub(super) fn is_engine_unresponsive(&self) -> bool {
        let (Error::Engine(error) | Error::Image(images::Error::Engine(error))) = self else { return false };
        matches!(error, engine::Error::Broken { .. } | engine::Error::Late { .. })
    }

    pub(super) fn failure_source(&self) -> FailureSource {
        match self {
            Error::Image(images::Error::NotPulled { .. }) | Error::HostNetwork | Error::Rights(_) => {
                FailureSource::MissingProgram
            }
            Error::Volume(_) | Error::Network(_) => FailureSource::MissingProgram,
            Error::Secrets(missing) => missing.failure_source(),
            Error::Place(permissions::Error::RunDir(run_dir::Error::Gone(_))) => FailureSource::Task,
            Error::Place(permissions::Error::Make { source, .. }) => FailureSource::of_file_error(source),
            Error::Upload(error) => FailureSource::of_file_error(error),
            Error::ContainerRecord(_) | Error::Place(_) => FailureSource::Node,
            Error::Engine(error) | Error::Image(images::Error::Engine(error)) => match error {
                _ if error.is_permanent() => FailureSource::Task,
                // Either the engine or this container is at fault. Retry on another node to find out which.
                engine::Error::Refused { .. } | engine::Error::Broken { .. } => FailureSource::MissingProgram,
                // A timeout means that the host is overloaded.
                engine::Error::Late { .. } => FailureSource::Node,
                // Do not blame the whole node. It accepts no containers until the engine is back, but its
                // other executors are unaffected.
                engine::Error::Unreachable => FailureSource::AgentRestart,
            },
            Error::NotStarted { failure_source, .. } => *failure_source,
            Error::Devices(devices::Error::Fractional(_)) => FailureSource::Task,
            Error::Devices(_) => FailureSource::Node,
            Error::StartedBefore | Error::NotDocker | Error::Unfit(_) | Error::Stopped => FailureSource::Task,
        }
    }
}
