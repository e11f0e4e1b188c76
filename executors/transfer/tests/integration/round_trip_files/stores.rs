//! One server of each kind of file store, and a workspace that is connected to all of them.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use anyhow::Result;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use crate::support::{Azurite, FakeGcs, ObjectStore, SeaweedFs, Sshd, Workspace};

const IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'~');

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Store {
    Disk,
    Azure,
    S3,
    Google,
    Sftp,
}

impl Store {
    pub(super) const ALL: [Store; 5] = [Store::Disk, Store::Azure, Store::S3, Store::Google, Store::Sftp];

    pub(super) fn location(self, path: &str) -> String {
        let root = match self {
            Store::Disk => "disk",
            Store::Azure => "az://az/raw",
            Store::S3 => "s3://s3/raw",
            Store::Google => "gs://gs/raw",
            Store::Sftp => "sftp://sftp",
        };
        format!("{root}/{path}")
    }
}

pub(super) struct Stores {
    pub(super) workspace: Workspace,
    pub(super) azurite: Azurite,
    s3: SeaweedFs,
    google: FakeGcs,
    sshd: Sshd,
}

impl Stores {
    /// Starts the servers. Returns `None` if one of them is not installed.
    pub(super) fn start() -> Result<Option<Stores>> {
        let (Some(azurite), Some(s3), Some(sshd)) = (Azurite::start()?, SeaweedFs::start()?, Sshd::start()?)
        else {
            return Ok(None);
        };
        let Some(google) = FakeGcs::start()? else { return Ok(None) };
        let workspace = Workspace::new()?;
        workspace.connect("gs", &google.connection())?;
        workspace.connect("az", &azurite.account().connection())?;
        workspace.connect("s3", &s3.connection())?;
        workspace.connect("sftp", &sshd.connection()?)?;
        Ok(Some(Stores { workspace, azurite, s3, google, sshd }))
    }

    /// Reads a file without Berth.
    pub(super) fn read(&self, store: Store, path: impl AsRef<Path>) -> Result<Vec<u8>> {
        let object = format!("raw/{}", percent_encode(path.as_ref().as_os_str().as_bytes(), IN_PATH));
        match store {
            Store::Disk => self.workspace.read(Path::new("disk").join(path)),
            Store::Azure => Ok(self.azurite.account().get(&object)?.body),
            Store::S3 => Ok(self.s3.get(&object)?.body),
            Store::Google => Ok(self.google.get(&object)?.body),
            Store::Sftp => Ok(fs::read(self.sshd.home().join(path))?),
        }
    }
}
