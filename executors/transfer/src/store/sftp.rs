//! Files and folders of a server that speaks SFTP.
//!
//! As on a disk, a file appears under its name when it is whole, with the time of its source, by which the next attempt knows it.
//! Times are in seconds there.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::walk::{self, DRAFT, walk};
use super::{Entries, Entry, Parts, Sink, Source, Written};
use crate::error::{Error, Kind};
use crate::spec::Connection;
use crate::spec::options::Options;
use error::{No, SftpError};
use opened::{How, Opened};
use packet::Attributes;
use partial::{PartialFile, beside};
use server::Server;

mod partial;
mod error;
mod opened;
mod packet;
mod server;
mod session;
mod ssh;

const SECOND_NS: u64 = 1_000_000_000;
/// So many folders are known to be there without another look.
const READY_MAX: usize = 100_000;

/// A folder, or one file.
#[derive(Debug)]
pub struct Sftp {
    server: Server,
    /// Empty for the home directory of the user, or else with a slash at its end.
    folder: String,
    /// The only file of the folder that counts.
    only: Option<String>,
    /// Folders that are there, and are no links.
    ready: Mutex<HashSet<String>>,
    /// Whether the server lets the times of files be set.
    keeps_times: AtomicBool,
}

fn entry(path: String, found: &Attributes) -> Entry {
    let version = found.modified.to_string();
    Entry {
        path,
        size: found.size,
        version,
        modified_ns: u64::from(found.modified) * SECOND_NS,
        ..Entry::default()
    }
}

fn seconds(entry: &Entry) -> u32 {
    u32::try_from(entry.modified_ns / SECOND_NS).unwrap_or(u32::MAX)
}

/// The folder that has this one, or this file, without a slash at its end.
fn above(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(above, _)| above)
}

impl Sftp {
    /// A path that ends with a slash is a folder.
    pub fn new(connection: (&str, &Connection), path: &str, options: &Options) -> Result<Sftp, Error> {
        let (folder, name) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
        Ok(Sftp {
            server: Server::new(connection, options)?,
            folder: folder.to_owned(),
            only: Some(name).filter(|name| !name.is_empty()).map(str::to_owned),
            ready: Mutex::default(),
            keeps_times: AtomicBool::new(true),
        })
    }

    /// Asks whether the server lets us in.
    pub(crate) fn reach(connection: (&str, &Connection), options: &Options) -> Result<(), Error> {
        // The home directory is there, or nobody is let in.
        Sftp::new(connection, "", options)?.entries().next().transpose().map(drop)
    }

    fn entries(&self) -> Entries<'_> {
        let Some(name) = &self.only else {
            return walk(|path| self.names(path), |path, found| Ok(entry(path, &found)));
        };
        let path = format!("{}{name}", self.folder);
        let found = self.server.ask(|session| session.look(&path, true)).and_then(|found| match found {
            Ok(found) if found.is_folder() => {
                Err(Error::invalid(format!("{path} is a folder: write `{path}/` to copy what is in it")))
            }
            Ok(found) => Ok(entry(name.clone(), &found)),
            Err(no) => Err(self.server.fault("read", &path, &no)),
        });
        Box::new(std::iter::once(found))
    }

    /// What is in a folder below this one.
    fn names(&self, path: &str) -> Result<Vec<(String, Attributes)>, Error> {
        let dir = match format!("{}{path}", self.folder) {
            home if home.is_empty() => ".".to_owned(),
            dir => dir,
        };
        let found = self.server.ask(|session| session.folder(&dir))?;
        let found = found.map_err(|no| self.server.fault("read the folder", &dir, &no))?;
        let mut names = Vec::with_capacity(found.len());
        for (name, found) in found {
            if found.is_folder() || found.is_file() {
                names.extend(walk::name(&dir, name, found.is_folder())?.map(|name| (name, found)));
            }
        }
        Ok(names)
    }

    /// Where a path of the source is. Paths of other stores may be anything.
    fn place(&self, path: &str) -> Result<String, Error> {
        if path.contains('\0') || path.split('/').any(|part| matches!(part, "" | "." | "..")) {
            let why = format!("`{}` is no name for a file", path.escape_debug());
            return Err(Error::new(Kind::Refused, why));
        }
        let path = format!("{}{path}", self.folder);
        self.make(above(&path))?;
        Ok(path)
    }

    fn ready(&self) -> MutexGuard<'_, HashSet<String>> {
        self.ready.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a folder if it is not there. Files are not written through links.
    fn make(&self, folder: &str) -> Result<(), Error> {
        if folder.is_empty() || self.ready().contains(folder) {
            return Ok(());
        }
        // Links on the way to the folder that was named are meant.
        let is_named = folder.len() < self.folder.len();
        if !is_named {
            self.make(above(folder))?;
        }
        let look = || self.server.ask(|session| session.look(folder, is_named));
        let found = match look()? {
            Err(no) if no.is_absent() => {
                if is_named {
                    self.make(above(folder))?;
                }
                match self.server.ask(|session| session.make_folder(folder))? {
                    Ok(()) => look()?,
                    // Somebody else may have made it meanwhile.
                    Err(no) => look()?.map_err(|_| no),
                }
            }
            found => found,
        };
        match found {
            Ok(found) if found.is_folder() => {}
            Ok(_) => {
                let why = format!(
                    "{folder} is no folder but a file or a link, and nothing can be written below it"
                );
                return Err(Error::new(Kind::Refused, why));
            }
            Err(no) => return Err(self.server.fault("make the folder", folder, &no)),
        }
        let mut ready = self.ready();
        if ready.len() >= READY_MAX {
            ready.clear();
        }
        ready.insert(folder.to_owned());
        Ok(())
    }

    /// Gives a complete draft its time, and makes it stay.
    fn complete(&self, draft: &Opened<'_>, source: &Entry) -> Result<(), SftpError> {
        match draft.set_time(seconds(source)) {
            Err(SftpError::No(_)) => self.keeps_times.store(false, Relaxed),
            set => set?,
        }
        draft.settle()
    }

    /// Why a file could not be written.
    fn unwritten(&self, path: &str, no: &No) -> Error {
        let is_folder = self.server.ask(|session| session.look(path, false));
        match is_folder {
            Ok(Ok(found)) if found.is_folder() => {
                let why = format!("{path} cannot be a file: the source has a file and a folder of one name");
                Error::new(Kind::Refused, why)
            }
            _ if no.code == No::SENSELESS => Error::new(
                Kind::Refused,
                format!("{} does not take the name {path}: {}", self.server.name, no.words),
            ),
            _ => self.server.fault("write", path, no),
        }
    }
}

impl Source for Sftp {
    fn list(&self) -> Entries<'_> {
        self.entries()
    }

    fn read(&self, wanted: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let path = format!("{}{}", self.folder, wanted.path);
        let read = self.server.ask(|session| {
            let file = session.file(&path, How::Read)?;
            if !file.read(offset, buffer)? {
                return Ok(false);
            }
            // What was read belongs to this version only if it is still there.
            let found = entry(String::new(), &file.look()?);
            Ok(found.version == wanted.version && found.size == wanted.size)
        })?;
        match read {
            Ok(is_same) => Ok(is_same.then_some(())),
            Err(no) if no.is_absent() => Ok(None),
            Err(no) => Err(self.server.fault("read", &path, &no)),
        }
    }
}

impl Sink for Sftp {
    fn list(&self) -> Entries<'_> {
        super::or_none(self.entries())
    }

    fn holds(&self, there: &Entry, source: &Entry) -> bool {
        let is_its_copy = match self.keeps_times.load(Relaxed) {
            true => seconds(there) == seconds(source),
            false => seconds(there) >= seconds(source),
        };
        there.size == source.size && is_its_copy
    }

    fn put(&self, source: &Entry, bytes: &[u8], _: Option<&Entry>) -> Result<Written, Error> {
        let path = self.place(&source.path)?;
        let draft = beside(&path, &source.origin(), DRAFT);
        let written = self.server.ask(|session| {
            let file = session.file(&draft, How::Anew)?;
            file.write(0, bytes)?;
            self.complete(&file, source)?;
            drop(file);
            session.rename(&draft, &path)
        })?;
        match written {
            Ok(()) => Ok(Written::Done),
            Err(no) => {
                let _ = self.server.ask(|session| session.remove(&draft));
                Err(self.unwritten(&path, &no))
            }
        }
    }

    fn begin(&self, source: &Entry, part: u64, _: Option<&Entry>) -> Result<Box<dyn Parts + '_>, Error> {
        let path = self.place(&source.path)?;
        Ok(Box::new(PartialFile::begin(self, path, source, part)?))
    }

    fn remove(&self, there: &Entry) -> Result<(), Error> {
        let path = format!("{}{}", self.folder, there.path);
        match self.server.ask(|session| session.remove(&path))? {
            Err(no) if !no.is_absent() => Err(self.server.fault("delete", &path, &no)),
            _ => Ok(()),
        }
    }
}
