//! The keys of a server or an agent, in a directory that only its user can read.
//!
//! | file | what | who has it |
//! |---|---|---|
//! | `authority.crt` | the certificate of the cluster's authority | everybody |
//! | `authority.key` | its secret key | servers |
//! | `secrets.key` | what the cluster's secrets are encrypted with | servers |
//! | `own` | the certificate of this server or node, after its secret key | everybody their own |
//! | `epoch` | the statement with which the cluster was last restored | servers of such a cluster |
//! | `replaced` | the statement of a later epoch | servers that must never start again |

mod epoch;
pub(crate) mod storage;

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use arc_swap::ArcSwap;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use tokio::sync::watch;

use crate::authority::{Authority, Fingerprint, VALID, Who};
use crate::statement::Statement;
use crate::trust::provider;
use storage::{certified, pair, parts, write_private_file};

pub use storage::OwnKey;

const AUTHORITY: &str = "authority.crt";
const AUTHORITY_KEY: &str = "authority.key";
const SECRETS_KEY: &str = "secrets.key";
/// This file is there as long as other servers may have no keys.
const MIXED: &str = "mixed";
/// One file, so that a process that is cut off leaves a pair that fits: the length of the key in 4 bytes, the key, the certificate.
const OWN: &str = "own";

/// Why there are no keys.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error("a key cannot be used: {0}")]
    Key(String),
}

/// What a server or an agent gets from the cluster when it joins.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "it has secret keys")]
pub struct Letter {
    pub authority: Vec<u8>,
    pub certificate: Vec<u8>,
    /// For servers alone: the secret key of the authority, and that for secrets.
    pub secrets: Option<(Vec<u8>, Vec<u8>)>,
    /// For servers of a cluster that was restored.
    pub statement: Option<Statement>,
}

/// The keys, once they are all there.
pub struct Keys {
    dir: PathBuf,
    authority: CertificateDer<'static>,
    /// Only servers have it.
    signs: Option<Authority>,
    secrets: Option<[u8; 32]>,
    own: Arc<ArcSwap<CertifiedKey>>,
    statement: Option<Statement>,
    /// The later epoch of which this server has heard.
    later: watch::Sender<Option<u64>>,
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys")
            .field("dir", &self.dir)
            .field("signs", &self.signs.is_some())
            .finish_non_exhaustive()
    }
}

impl Keys {
    /// Makes the keys of a new cluster and of its first server, which is this member.
    ///
    /// # Errors
    /// A file cannot be written, or there are keys already.
    pub fn found(dir: &Path, member: u64) -> Result<Keys, Error> {
        // New keys would make the old secrets unreadable for ever.
        if dir.join(SECRETS_KEY).exists() {
            let why = format!(
                "{} has keys of a cluster, but not all: put the others back from a copy",
                dir.display()
            );
            return Err(Error::Key(why));
        }
        let authority = Authority::create().map_err(unusable)?;
        let own = OwnKey::create()?;
        let certificate =
            authority.sign(&Who::Server(member), own.public(), SystemTime::now()).map_err(unusable)?;
        let mut for_secrets = [0; 32];
        provider()
            .secure_random
            .fill(&mut for_secrets)
            .map_err(|_| Error::Key("there are no random numbers".to_owned()))?;
        let letter = Letter {
            authority: authority.certificate().to_vec(),
            certificate: certificate.to_vec(),
            secrets: Some((authority.secret_key(), for_secrets.to_vec())),
            statement: None,
        };
        Keys::keep(dir, &own, &letter)
    }

    /// Keeps what came from the cluster.
    ///
    /// # Errors
    /// A file cannot be written, or a key is damaged.
    pub fn keep(dir: &Path, own: &OwnKey, letter: &Letter) -> Result<Keys, Error> {
        let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        made.map_err(|source| Error::File { path: dir.to_owned(), source })?;
        write(&dir.join(AUTHORITY), &letter.authority)?;
        if let Some((authority, secrets)) = &letter.secrets {
            write(&dir.join(AUTHORITY_KEY), authority)?;
            write(&dir.join(SECRETS_KEY), secrets)?;
        }
        if let Some(statement) = &letter.statement {
            write(&dir.join(epoch::EPOCH), statement.to_string().as_bytes())?;
        }
        // This file says that all are there.
        write(&dir.join(OWN), &pair(&own.0.serialize_der(), &letter.certificate))?;
        Keys::open(dir)?.ok_or_else(|| Error::Key("the files have just gone".to_owned()))
    }

    /// Reads the keys; `None` if there are none.
    ///
    /// # Errors
    /// A file cannot be read, or a key is damaged.
    pub fn open(dir: &Path) -> Result<Option<Keys>, Error> {
        let Some(own) = read(&dir.join(OWN))? else { return Ok(None) };
        let needed = |name: &str| {
            let path = dir.join(name);
            let missing = io::Error::from(io::ErrorKind::NotFound);
            read(&path)?.ok_or(Error::File { path, source: missing })
        };
        let authority = CertificateDer::from(needed(AUTHORITY)?);
        let signs = read(&dir.join(AUTHORITY_KEY))?;
        let signs =
            signs.map(|key| Authority::read(authority.clone(), &key).map_err(unusable)).transpose()?;
        let secrets = read(&dir.join(SECRETS_KEY))?;
        let secrets = secrets.map(|key| {
            <[u8; 32]>::try_from(&key[..])
                .map_err(|_| Error::Key(format!("{SECRETS_KEY} has another length")))
        });
        let (key, certificate) = parts(&own).ok_or_else(|| Error::Key(format!("{OWN} is damaged")))?;
        let own = certified(&authority, certificate.to_vec(), key.to_vec())?;
        let keys = Keys {
            dir: dir.to_owned(),
            authority,
            signs,
            secrets: secrets.transpose()?,
            own: Arc::new(ArcSwap::from_pointee(own)),
            statement: epoch::read_statement(&dir.join(epoch::EPOCH))?,
            later: watch::Sender::new(
                epoch::read_statement(&dir.join(epoch::REPLACED))?.map(|later| later.epoch),
            ),
        };
        Ok(Some(keys))
    }

    /// The authority, if this is a server.
    pub fn signs(&self) -> Option<&Authority> {
        self.signs.as_ref()
    }

    /// What the cluster's secrets are encrypted with, if this is a server.
    pub fn for_secrets(&self) -> Option<&[u8; 32]> {
        self.secrets.as_ref()
    }

    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.authority)
    }

    pub(crate) fn authority(&self) -> &CertificateDer<'static> {
        &self.authority
    }

    pub(crate) fn own(&self) -> Arc<ArcSwap<CertifiedKey>> {
        Arc::clone(&self.own)
    }

    /// Whether other servers of the cluster may have no keys yet.
    pub fn is_mixed(&self) -> bool {
        self.dir.join(MIXED).exists()
    }

    /// Notes that other servers may have no keys, or that all have some.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn set_mixed(&self, mixed: bool) -> Result<(), Error> {
        let path = self.dir.join(MIXED);
        match (mixed, path.exists()) {
            (true, _) => write(&path, &[]),
            (false, true) => fs::remove_file(&path).map_err(|source| Error::File { path, source }),
            (false, false) => Ok(()),
        }
    }

    /// Whether less than a third of the time is left in which the own certificate is valid.
    pub fn is_old(&self) -> bool {
        self.left() < VALID / 3
    }

    /// Whether the own certificate is not valid any more.
    pub fn has_ended(&self) -> bool {
        self.left().is_zero()
    }

    /// Whose certificate the own one is.
    pub fn who(&self) -> Option<Who> {
        self.own.load().cert.first().and_then(Who::of)
    }

    fn end(&self) -> Option<SystemTime> {
        self.own.load().cert.first().and_then(Who::end_of)
    }

    fn left(&self) -> Duration {
        self.end().and_then(|end| end.duration_since(SystemTime::now()).ok()).unwrap_or_default()
    }

    /// Replaces the own certificate and its key, for new connections.
    ///
    /// # Errors
    /// A file cannot be written, or the new certificate ends before the present one.
    pub fn renew(&self, key: &OwnKey, certificate: &[u8]) -> Result<(), Error> {
        let new = certified(&self.authority, certificate.to_vec(), key.0.serialize_der())?;
        if new.cert.first().and_then(Who::end_of) < self.end() {
            return Err(Error::Key("the clock of the server that signed it is wrong".to_owned()));
        }
        write(&self.dir.join(OWN), &pair(&key.0.serialize_der(), certificate))?;
        self.own.store(Arc::new(new));
        Ok(())
    }

    /// Renews the certificate of a server, which signs it itself.
    ///
    /// # Errors
    /// A file cannot be written, or this is no server.
    pub fn renew_server(&self) -> Result<(), Error> {
        let (Some(authority), Some(who)) = (&self.signs, self.who()) else {
            return Err(Error::Key("only servers sign".to_owned()));
        };
        let key = OwnKey::create()?;
        let certificate = authority.sign(&who, key.public(), SystemTime::now()).map_err(unusable)?;
        self.renew(&key, &certificate)
    }
}

fn unusable(error: impl fmt::Display) -> Error {
    Error::Key(error.to_string())
}

fn read(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::File { path: path.to_owned(), source }),
    }
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    write_private_file(path, bytes).map_err(|source| Error::File { path: path.to_owned(), source })
}
