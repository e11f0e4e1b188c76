//! The source or destination of a transfer: a local path, an HTTP URL, or a store URL such as
//! `az://CONNECTION/CONTAINER/PATH`.
//!
//! This module parses a location, and opens it as a `Source` to read files from, a `Sink` to write them to,
//! or a table. `CONNECTION` is not a host: it names a file in the spec's directory with the store's endpoint
//! and credentials. A trailing slash marks a directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::{self, Error};
use crate::spec::options::Options;
use crate::spec::{Connection, TransferSpec};
use crate::store::files::local::Files;
use crate::store::files::web::{self, Web};
use crate::store::{Entry, Prune, Sink, Source};
use crate::table::WritableTable;
use kind::{KINDS, Kind, Open};

mod kind;

/// Retry timeout for a connectivity check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

enum Location {
    File(PathBuf),
    Web(String),
    Store(Address),
}

/// A location in a store.
struct Address {
    kind: &'static Kind,
    connection: String,
    /// The path within the store. It starts with the container or bucket name, if the store has those.
    path: String,
}

impl Address {
    /// Parses a store URL. Returns `None` if `text` does not start with a known store's scheme.
    fn parse(text: &str) -> Option<Address> {
        let (scheme, rest) = text.split_once("://")?;
        let kind = Kind::from_scheme(scheme)?;
        let (connection, path) = rest.split_once('/').unwrap_or((rest, ""));
        // A bare container or bucket is a directory, even without a trailing slash.
        let is_container = kind.has_containers() && !path.contains('/');
        let path = if is_container { format!("{path}/") } else { path.to_owned() };
        Some(Address { kind, connection: connection.to_owned(), path })
    }

    fn files(&self, spec: &TransferSpec) -> Result<Box<dyn kind::Files>, Error> {
        let Address { kind, connection: name, path } = self;
        match kind.open {
            Open::Files(open) => open(name, &self.connection(&spec.dir)?, path, &spec.options),
            Open::Table(_) | Open::Index | Open::Queue => {
                Err(Error::invalid(format!("{}://{name} is not a file store", kind.scheme)))
            }
        }
    }

    fn connection(&self, dir: &Path) -> Result<Connection, Error> {
        Connection::read(dir, &self.connection, self.kind.scheme)
    }
}

impl Location {
    fn parse(text: &str) -> Result<Location, Error> {
        if let Some(address) = Address::parse(text) {
            return Ok(Location::Store(address));
        }

        match text.split_once(':') {
            Some(("file", rest)) if rest.starts_with("//") => Ok(Location::File(rest[2..].into())),
            Some(("http" | "https", rest)) if rest.starts_with("//") => Ok(Location::Web(text.to_owned())),
            Some((scheme, rest)) if rest.starts_with("//") => Err(Error::invalid(format!(
                "unknown store `{scheme}://`; use a path, {}https://... or pipe:COMMAND",
                KINDS.iter().map(|kind| format!("{}://{}, ", kind.scheme, kind.syntax)).collect::<String>()
            ))),
            Some((scheme, _))
                if Kind::from_scheme(scheme).is_some() || matches!(scheme, "http" | "https") =>
            {
                Err(Error::invalid(format!("the location has no `//` after `{scheme}:`")))
            }
            _ => Ok(Location::File(text.into())),
        }
    }

    /// Returns `true` if the location is a directory.
    fn is_dir(&self) -> Result<bool, Error> {
        match self {
            Location::File(path) if path.as_os_str().as_encoded_bytes().ends_with(b"/") => Ok(true),
            Location::File(path) => berth_durable::is_dir(path)
                .map_err(|error| Error::from_disk(format!("read {}", path.display()), &error)),
            Location::Web(_) => Ok(false),
            Location::Store(Address { path, .. }) => Ok(is_directory_path(path)),
        }
    }

    /// Returns the last path component.
    fn name(&self) -> &str {
        match self {
            Location::File(path) => path.file_name().and_then(|name| name.to_str()).unwrap_or_default(),
            Location::Web(url) => {
                let path = url.split(['?', '#']).next().unwrap_or_default();
                // Skip `scheme://host/`, so that a URL without a path has no name.
                path.splitn(4, '/').nth(3).and_then(|path| path.rsplit('/').next()).unwrap_or_default()
            }
            Location::Store(Address { path, .. }) => path.rsplit('/').next().unwrap_or_default(),
        }
    }

    /// Treats the location as a directory.
    fn into_dir(mut self) -> Location {
        if let Location::Store(Address { path, .. }) = &mut self
            && !is_directory_path(path)
        {
            path.push('/');
        }
        self
    }

    /// Returns the location of the file `name` in this directory.
    fn join(self, name: &str) -> Location {
        match self.into_dir() {
            Location::File(path) => Location::File(path.join(name)),
            Location::Web(url) => Location::Web(url),
            Location::Store(address) => Location::Store(Address { path: address.path + name, ..address }),
        }
    }

    /// Returns a form of the location in which a directory is a prefix of everything below it.
    ///
    /// Returns `None` for an HTTP URL, and for a location that cannot be resolved.
    fn canonical(&self, spec: &TransferSpec) -> Option<String> {
        match self {
            Location::File(path) => {
                let path = std::path::absolute(path).ok()?;
                let resolve = |dir: &Path| Some(dir.canonicalize().ok()?.join(path.strip_prefix(dir).ok()?));
                // The path need not exist yet, so symlinks are resolved in its nearest ancestor that does.
                let resolved = path.ancestors().find_map(resolve)?;
                Some(format!("{}/", resolved.to_string_lossy().trim_end_matches('/')))
            }
            Location::Web(_) => None,
            Location::Store(address @ Address { kind, path, .. }) => {
                // Two connections may lead to the same store, so identify it by its endpoint and account.
                let connection = address.connection(&spec.dir).ok()?;
                let [endpoint, account] =
                    ["endpoint", "account"].map(|name| connection.get(name).unwrap_or_default());
                // In these stores, different accounts see the same files, so the account must not distinguish
                // them.
                let account = if matches!(kind.scheme, "s3" | "gs" | "hdfs") { "" } else { account };
                let store = format!("{account}@{}", endpoint.trim_end_matches('/'));

                // An absolute SFTP path is not below the home directory.
                let root = if path.starts_with('/') { "root" } else { "home" };
                let path = format!("{}://{store}/{root}/{path}", kind.scheme);
                Some(format!("{}/", path.trim_end_matches('/')))
            }
        }
    }

    fn source(&self, spec: &TransferSpec) -> Result<Box<dyn Source>, Error> {
        Ok(match self {
            Location::File(path) => {
                let files = if self.is_dir()? { Files::dir(path) } else { Files::single(path)? };
                Box::new(if spec.is_staged { files.staged() } else { files })
            }
            Location::Web(url) => Box::new(Web::new(url, self.name(), spec)?),
            Location::Store(address) => address.files(spec)?,
        })
    }

    /// Opens this location as a destination. `is_dir` is true if the source is a directory, which can only be
    /// copied to a directory.
    fn sink(&self, spec: &TransferSpec, is_dir: bool) -> Result<Box<dyn Sink>, Error> {
        Ok(match self {
            Location::File(path) if is_dir => Box::new(Files::dir(path)),
            Location::File(path) => Box::new(Files::single(path)?),
            Location::Web(_) => return Err(Error::invalid("an HTTP URL cannot be a destination")),
            Location::Store(address) => address.files(spec)?,
        })
    }
}

/// Returns `true` if the location is a table.
pub(crate) fn is_table(location: &str) -> bool {
    Address::parse(location).is_some_and(|address| matches!(address.kind.open, Open::Table(_)))
}

/// Opens the table at a location, or the result of `query` if one is given. Returns `None` if the location is
/// not a table.
pub(crate) fn table(
    dir: &Path,
    location: &str,
    query: Option<&str>,
) -> Result<Option<Box<dyn WritableTable>>, Error> {
    let Some(address) = Address::parse(location) else { return Ok(None) };
    let Open::Table(open) = address.kind.open else { return Ok(None) };
    open(&address.connection, &address.connection(dir)?, &address.path, query).map(Some)
}

/// Returns `true` if a path in a store names a directory.
fn is_directory_path(path: &str) -> bool {
    path.is_empty() || path.ends_with('/')
}

/// Returns the file name of a location, unless it is a directory.
pub(crate) fn name_of(location: &str) -> Option<String> {
    let location = Location::parse(location).ok()?;
    let name = location.name();
    // If that is unknown, opening the location reports why.
    if name.is_empty() || matches!(location.is_dir(), Ok(true)) {
        return None;
    }
    Some(name.to_owned())
}

/// Returns a location for use in messages, without the credentials and the query of a URL.
pub(crate) fn masked(location: &str) -> String {
    match Location::parse(location) {
        Ok(Location::Web(url)) => web::masked(&url),
        _ => location.to_owned(),
    }
}

/// Returns a form of the source that does not depend on how it is spelled, if it has one.
pub(crate) fn canonical_source(spec: &TransferSpec) -> Option<String> {
    Location::parse(&spec.from).ok()?.canonical(spec)
}

/// Rejects a transfer that would copy its own output or delete its own source.
pub(crate) fn ensure_separate(spec: &TransferSpec, prune: &Prune) -> Result<(), Error> {
    let from = Location::parse(&spec.from)?;
    let to = destination(&from, Location::parse(&spec.to)?)?;
    if spec.is_staged {
        return Ok(());
    }
    let Some((source, target)) = from.canonical(spec).zip(to.canonical(spec)) else { return Ok(()) };

    let is_dir = from.is_dir()?;
    let contains = |outer: &str, inner: &str| {
        is_dir && inner.strip_prefix(outer).is_some_and(|below| !prune.skips(below))
    };
    let cause = if source == target {
        "they are the same"
    } else if contains(&source, &target) {
        "the destination is inside the source; exclude it"
    } else if spec.options.mirror.is_some() && contains(&target, &source) {
        "the source is inside the destination, and `mirror` would delete it; exclude it"
    } else {
        return Ok(());
    };
    Err(Error::invalid(format!("cannot copy {} to {}: {cause}", spec.from, spec.to)))
}

/// Opens the destination for reading.
pub(crate) fn open_destination(spec: &TransferSpec) -> Result<Box<dyn Source>, Error> {
    let from = Location::parse(&spec.from)?;
    let to = Location::parse(&spec.to)?;
    destination(&from, to)?.source(&TransferSpec { is_staged: false, ..spec.clone() })
}

/// Opens a directory for writing.
pub(crate) fn directory_sink(spec: &TransferSpec, location: &str) -> Result<Box<dyn Sink>, Error> {
    Location::parse(location)?.into_dir().sink(spec, true)
}

/// Resolves the destination. A directory is copied to a directory. A file gets the destination's name, or
/// keeps its own name if the destination is a directory.
fn destination(from: &Location, to: Location) -> Result<Location, Error> {
    if from.is_dir()? {
        return Ok(to.into_dir());
    }
    Ok(if to.is_dir()? { to.join(from.name()) } else { to })
}

/// The source and sink of a transfer.
#[derive(Debug)]
pub struct Endpoints {
    pub source: Box<dyn Source>,
    pub sink: Box<dyn Sink>,
    /// The destination name of a single file, if it differs from the source name.
    pub renamed: Option<String>,
}

impl Endpoints {
    /// Makes a destination directory that does not exist yet as private as the source's.
    pub(crate) fn inherit_root(&mut self) -> Result<(), Error> {
        if self.sink.capabilities().directories
            && let Some(private) = self.source.private_root()?
        {
            self.sink.inherit_root(private);
        }
        Ok(())
    }
}

/// Checks that a connection's store is reachable and accepts its credentials.
pub(crate) fn check_connection(dir: &Path, name: &str) -> Result<(), Error> {
    let connection = Connection::read_any(dir, name)?;
    let options = Options { concurrency: 1, retry_timeout: CHECK_TIMEOUT, ..Options::default() };
    let scheme = connection.get("kind").unwrap_or(KINDS[0].scheme);
    if berth_transfer_spec::Store::from_kind(scheme).is_some_and(berth_transfer_spec::Store::holds_secrets) {
        return crate::access::secret_stores::check(&Connection::read(dir, name, scheme)?);
    }

    let unknown = || Error::invalid(format!("this release does not support the store kind `{scheme}`"));
    let kind = Kind::from_scheme(scheme).ok_or_else(unknown)?;

    (kind.check)(name, &Connection::read(dir, name, scheme)?, &options)
}

/// Opens the source.
pub fn source(spec: &TransferSpec) -> Result<Box<dyn Source>, Error> {
    match spec.snapshot.as_ref().and_then(|snapshot| snapshot.source_at(&spec.from)) {
        Some(source) => Ok(source),
        None => Location::parse(&spec.from)?.source(spec),
    }
}

/// Looks up the current version of a regular file of the source. Returns `None` if there is none.
pub(crate) fn find_file(spec: &TransferSpec, file: &Entry) -> Result<Option<Entry>, Error> {
    let from = Location::parse(&spec.from)?;
    let found = match &from {
        Location::File(dir) if from.is_dir()? => return Files::dir(dir).find(file),
        // List the file through the `Sink` interface, which does not follow a symlink that has taken its
        // place.
        _ if from.is_dir()? => from.join(&file.path).sink(spec, false)?.list(Prune::default()).next(),
        _ => from.source(spec)?.list(Prune::default()).next(),
    };

    match found.transpose() {
        // The name is invalid for a single file if a directory has taken its place.
        Err(Error { kind: error::Kind::NotFound | error::Kind::Invalid, .. }) => Ok(None),
        found => Ok(found?.filter(Entry::is_file).map(|found| Entry { path: file.path.clone(), ..found })),
    }
}

/// Opens the source and the destination.
pub fn open(spec: &TransferSpec) -> Result<Endpoints, Error> {
    let from = Location::parse(&spec.from)?;
    let to = Location::parse(&spec.to)?;
    let is_dir = from.is_dir()?;
    let to = destination(&from, to)?;
    let renamed = (!is_dir && to.name() != from.name()).then(|| to.name().to_owned());

    let source = source(spec)?;
    let sink: Box<dyn Sink> = match &to {
        Location::File(dir) if is_dir && spec.snapshot.is_some() => {
            Box::new(Files::dir(dir).restoring(source.root()?))
        }
        _ => to.sink(spec, is_dir)?,
    };

    let mut endpoints = Endpoints { source, sink, renamed };
    if is_dir {
        endpoints.inherit_root()?;
    }
    Ok(endpoints)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_paths_and_store_urls() {
        let store = |text: &str| {
            let address = Address::parse(text).unwrap();
            (address.kind.scheme, address.connection, address.path)
        };
        let error = |text: &str| Location::parse(text).err().unwrap().message;
        let of = |scheme, path: &str| (scheme, "lake".to_owned(), path.to_owned());

        assert_eq!(store("az://lake/raw/a/b.csv"), of("az", "raw/a/b.csv"));
        assert_eq!(store("s3://lake/raw"), of("s3", "raw/"), "a container is a directory");
        assert_eq!(store("az://lake"), of("az", "/"), "a file name is never used as the container");
        assert_eq!(store("sftp://lake/in"), of("sftp", "in"));
        assert_eq!(store("sftp://lake//data/"), of("sftp", "/data/"));

        assert!(
            matches!(Location::parse("/data/x:y"), Ok(Location::File(path)) if path == Path::new("/data/x:y"))
        );
        assert!(
            matches!(Location::parse("file:///data"), Ok(Location::File(path)) if path == Path::new("/data"))
        );

        let unknown = error("gopher://x");
        assert!(
            unknown.contains("gopher") && unknown.contains("aztable://CONNECTION/TABLE, es://"),
            "{unknown}"
        );
        assert!(error("az:/lake/x").contains("no `//`"));

        let dir = |text: &str| Location::parse(text).unwrap().is_dir().unwrap();
        assert!(dir("az://lake/raw") && dir("az://lake/raw/a/") && !dir("az://lake/raw/a"));
        assert!(dir("sftp://lake") && !dir("sftp://lake/in"));
        assert_eq!(Location::parse("az://lake/raw/a").unwrap().join("b").name(), "b");
        assert_eq!(Location::parse("https://h/a/b.csv?sig=1").unwrap().name(), "b.csv");
        assert_eq!(Location::parse("https://h/").unwrap().name(), "");
        assert_eq!(Location::parse("https://h").unwrap().name(), "");
        assert!(is_table("pg://crm/orders") && !is_table("es://search/orders") && !is_table("pg"));
    }
}
