//! The images that containers run, and the runtimes that run them (`docs/design/sandbox.md#pinned-digests`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use crate::blob::{Digest, ParseDigestError};
use crate::encoding::canonical::canonical;

/// The mechanism with which a node runs a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ContainerRuntime {
    /// The Docker engine, as under `docker run`.
    Engine,
    /// Berth's own sandbox.
    Sandbox,
    /// The Docker engine, with an unprivileged user in place of the image's and without capabilities.
    RestrictedEngine,
}

canonical!(enum ContainerRuntime { 1: Engine, 2: Sandbox, 3: RestrictedEngine });

impl ContainerRuntime {
    pub const ALL: [ContainerRuntime; 3] =
        [ContainerRuntime::Engine, ContainerRuntime::Sandbox, ContainerRuntime::RestrictedEngine];

    /// Returns the name used in CLI output and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            ContainerRuntime::Engine => "engine",
            ContainerRuntime::Sandbox => "sandbox",
            ContainerRuntime::RestrictedEngine => "restricted_engine",
        }
    }
}

/// The digest of an image's index, or the ID of a local image. Its text form is `sha256:<hex>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageDigest {
    pub sha256: Digest,
}

canonical!(ImageDigest { 1: sha256 });

impl FromStr for ImageDigest {
    type Err = ParseDigestError;

    fn from_str(text: &str) -> Result<ImageDigest, ParseDigestError> {
        let hex = text.strip_prefix("sha256:").ok_or(ParseDigestError)?;
        Ok(ImageDigest { sha256: hex.parse()? })
    }
}

impl fmt::Display for ImageDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.sha256)
    }
}

/// The pins of a run or of a service's release, by the canonical name of each image.
pub type ImagePins = BTreeMap<String, ImagePin>;

/// The digest that an image's name stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImagePin {
    pub digest: ImageDigest,
    /// The earlier digest, if it changed when the name was last resolved again.
    pub previous: Option<ImageDigest>,
    /// Why the digest may have been out of date when it was pinned.
    pub warning: Option<String>,
    /// The runtimes that nodes have chosen for this digest.
    pub runtimes: BTreeSet<ContainerRuntime>,
    /// Set once a user has asked to resolve the name again. The next report replaces the pin.
    pub expired: bool,
}

canonical!(ImagePin { 1: digest, 2: previous, 3: warning, 4: runtimes, 5: expired });

/// What an attempt of a container task runs, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttemptImage {
    pub digest: ImageDigest,
    pub runtime: ContainerRuntime,
}

canonical!(AttemptImage { 1: digest, 2: runtime });
