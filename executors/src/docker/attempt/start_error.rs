//! Errors that prevent a container from starting, and whether the task or the node caused them.

use std::io;

use berth_shim::launch::run_dir;
use berth_shim::record::Fault;

use crate::devices;
use crate::docker::container::{path_checks, permissions, volumes};
use crate::docker::{engine, images};
use crate::secrets::Missing;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("it was started once already")]
    StartedBefore,
    #[error("the docker executor cannot run this kind of program")]
    NotDocker,
    #[error("cannot note the start: {0}")]
    ContainerRecord(io::Error),
    #[error("{0}")]
    Image(#[from] images::Error),
    #[error("`network: host` is not allowed on this node: its policy would need `host_network = true`")]
    HostNetwork,
    #[error("{0}; with `network: none` the task needs no network")]
    Network(engine::Error),
    #[error("{0}")]
    Rights(String),
    #[error("{0}")]
    Devices(#[from] devices::Error),
    #[error("{0}")]
    Secrets(#[from] Missing),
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
    #[error("the engine could not start it: {cause}")]
    NotStarted { cause: String, fault: Fault },
    #[error("a stop before it began")]
    Stopped,
}

impl From<path_checks::Error> for Error {
    fn from(error: path_checks::Error) -> Error {
        match error {
            path_checks::Error::Engine(error) => Error::Engine(error),
            path_checks::Error::NoFile(_) => Error::Unfit(error.to_string()),
            // A node that shares no directories takes it.
            path_checks::Error::Link(_) | path_checks::Error::Inside { .. } => {
                Error::Rights(error.to_string())
            }
        }
    }
}

impl Error {
    /// True if the engine may have died since the last probe.
    pub(super) fn had_no_answer(&self) -> bool {
        let (Error::Engine(error) | Error::Image(images::Error::Engine(error))) = self else { return false };
        matches!(error, engine::Error::Broken { .. } | engine::Error::Late { .. })
    }

    pub(super) fn fault(&self) -> Fault {
        match self {
            Error::Image(images::Error::NotPulled { .. }) | Error::HostNetwork | Error::Rights(_) => {
                Fault::Lacking
            }
            Error::Volume(_) | Error::Network(_) => Fault::Lacking,
            Error::Secrets(missing) => missing.fault(),
            Error::Place(permissions::Error::RunDir(run_dir::Error::Gone(_))) => Fault::Task,
            Error::Place(permissions::Error::Make { source, .. }) => Fault::of_files(source),
            Error::ContainerRecord(_) | Error::Place(_) | Error::Upload(_) => Fault::Node,
            Error::Engine(error) | Error::Image(images::Error::Engine(error)) => match error {
                _ if error.is_final() => Fault::Task,
                // The engine itself may be broken, or this container may break it. Nodes with another engine tell.
                engine::Error::Refused { .. } | engine::Error::Broken { .. } => Fault::Lacking,
                // The machine has too much to do.
                engine::Error::Late { .. } => Fault::Node,
                // The node takes no containers until the engine is back, and its other executors go on.
                engine::Error::Unreachable => Fault::Restart,
            },
            Error::NotStarted { fault, .. } => *fault,
            Error::Devices(devices::Error::Part(_)) => Fault::Task,
            Error::Devices(_) => Fault::Node,
            Error::StartedBefore | Error::NotDocker | Error::Unfit(_) | Error::Stopped => Fault::Task,
        }
    }
}
