//! The source or destination of a transfer: a local path, an HTTP URL, or a store URL such as
//! `az://CONNECTION/CONTAINER/PATH`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::Error;
use crate::spec::options::Options;
use crate::spec::{Connection, TransferSpec};
use crate::store::files::Files;
use crate::store::web::Web;
use crate::store::{Sink, Source};
use crate::table::Table;
use kind::{KINDS, Kind, Open};

mod kind;

/// How long a store may be away when somebody only asks whether it is there.
const REACHED_WITHIN: Duration = Duration::from_secs(5);

enum Place {
    File(PathBuf),
    Web(String),
    Store(Address),
}

/// Something in a store.
struct Address {
    kind: &'static Kind,
    connection: String,
    /// With its container, if the store has some.
    path: String,
}

impl Address {
    /// `None` if the text begins with the word of no store.
    fn parse(text: &str) -> Option<Address> {
        let (word, rest) = text.split_once("://")?;
        let kind = Kind::of(word)?;
        let (connection, path) = rest.split_once('/').unwrap_or((rest, ""));
        let is_container = kind.has_containers() && !path.contains('/');
        let path = if is_container { format!("{path}/") } else { path.to_owned() };
        Some(Address { kind, connection: connection.to_owned(), path })
    }

    fn files(&self, spec: &TransferSpec) -> Result<Box<dyn kind::Files>, Error> {
        let Address { kind, connection: name, path } = self;
        match kind.open {
            Open::Files(open) => open((name, &self.connection(&spec.dir)?), path, &spec.options),
            Open::Table(_) | Open::Index => {
                Err(Error::invalid(format!("{}://{name} has no files", kind.word)))
            }
        }
    }

    fn connection(&self, dir: &Path) -> Result<Connection, Error> {
        Connection::read(dir, &self.connection, self.kind.word)
    }
}

impl Place {
    fn parse(text: &str) -> Result<Place, Error> {
        if let Some(address) = Address::parse(text) {
            return Ok(Place::Store(address));
        }
        match text.split_once(':') {
            Some(("file", rest)) if rest.starts_with("//") => Ok(Place::File(rest[2..].into())),
            Some(("http" | "https", rest)) if rest.starts_with("//") => Ok(Place::Web(text.to_owned())),
            Some((word, rest)) if rest.starts_with("//") => Err(Error::invalid(format!(
                "`{word}://` is no store that is known: write a path, {}https://... or pipe:COMMAND",
                KINDS.iter().map(|kind| format!("{}://{}, ", kind.word, kind.form)).collect::<String>()
            ))),
            Some((word, _)) if Kind::of(word).is_some() || matches!(word, "http" | "https") => {
                Err(Error::invalid(format!("`{text}` has no `//` after `{word}:`")))
            }
            _ => Ok(Place::File(text.into())),
        }
    }

    /// Whether it is a folder, with all that is in it.
    fn is_folder(&self) -> bool {
        match self {
            Place::File(path) => path.as_os_str().as_encoded_bytes().ends_with(b"/") || path.is_dir(),
            Place::Web(_) => false,
            Place::Store(Address { path, .. }) => path.is_empty() || path.ends_with('/'),
        }
    }

    /// The last part of its path.
    fn name(&self) -> &str {
        match self {
            Place::File(path) => path.file_name().and_then(|name| name.to_str()).unwrap_or_default(),
            Place::Web(url) => {
                let path = url.split(['?', '#']).next().unwrap_or_default();
                path.splitn(4, '/').nth(3).and_then(|path| path.rsplit('/').next()).unwrap_or_default()
            }
            Place::Store(Address { path, .. }) => path.rsplit('/').next().unwrap_or_default(),
        }
    }

    /// The same place as a folder.
    fn into_folder(mut self) -> Place {
        if !self.is_folder()
            && let Place::Store(Address { path, .. }) = &mut self
        {
            path.push('/');
        }
        self
    }

    /// The place of a file of this name in this folder.
    fn with(self, name: &str) -> Place {
        match self.into_folder() {
            Place::File(path) => Place::File(path.join(name)),
            Place::Web(url) => Place::Web(url),
            Place::Store(address) => Place::Store(Address { path: address.path + name, ..address }),
        }
    }

    fn source(&self, spec: &TransferSpec) -> Result<Box<dyn Source>, Error> {
        Ok(match self {
            Place::File(path) if self.is_folder() => Box::new(Files::folder(path)),
            Place::File(path) => Box::new(Files::single(path)?),
            Place::Web(url) => Box::new(Web::new(url, self.name(), &spec.options)?),
            Place::Store(address) => address.files(spec)?,
        })
    }

    /// `is_folder` says what the source is: a folder can only become a folder.
    fn sink(&self, spec: &TransferSpec, is_folder: bool) -> Result<Box<dyn Sink>, Error> {
        Ok(match self {
            Place::File(path) if is_folder => Box::new(Files::folder(path)),
            Place::File(path) => Box::new(Files::single(path)?),
            Place::Web(_) => return Err(Error::invalid("nothing can be copied to an address of the web")),
            Place::Store(address) => address.files(spec)?,
        })
    }
}

/// Whether a place is a table.
pub(crate) fn is_table(place: &str) -> bool {
    Address::parse(place).is_some_and(|address| matches!(address.kind.open, Open::Table(_)))
}

/// Opens a table, or a query in its place. `None` if the place is no table.
pub(crate) fn table(dir: &Path, place: &str, query: Option<&str>) -> Result<Option<Box<dyn Table>>, Error> {
    let Some(address) = Address::parse(place) else { return Ok(None) };
    let Open::Table(open) = address.kind.open else { return Ok(None) };
    open((&address.connection, &address.connection(dir)?), &address.path, query).map(Some)
}

/// The last part of a place, if it names a file.
pub(crate) fn name_of(place: &str) -> Option<String> {
    let place = Place::parse(place).ok()?;
    Some(place.name().to_owned()).filter(|name| !name.is_empty() && !place.is_folder())
}

/// Opens the destination of an order for reading.
pub(crate) fn back(spec: &TransferSpec) -> Result<Box<dyn Source>, Error> {
    let (from, to) = (Place::parse(&spec.from)?, Place::parse(&spec.to)?);
    destination(&from, to).source(spec)
}

/// A folder becomes a folder; a file gets the name that is said, or keeps its own in a folder.
fn destination(from: &Place, to: Place) -> Place {
    match (from.is_folder(), to.is_folder()) {
        (true, _) => to.into_folder(),
        (false, true) => to.with(from.name()),
        (false, false) => to,
    }
}

/// Both ends of a copy.
#[derive(Debug)]
pub struct Ends {
    pub source: Box<dyn Source>,
    pub sink: Box<dyn Sink>,
    /// The name that the only file gets at the destination, if it is another one there.
    pub renamed: Option<String>,
}

/// Asks whether the store of a connection lets us in.
pub(crate) fn reach(dir: &Path, name: &str) -> Result<(), Error> {
    let connection = Connection::of_any_kind(dir, name)?;
    let options = Options { at_once: 1, patience: REACHED_WITHIN, ..Options::default() };
    let word = connection.get("kind").unwrap_or(KINDS[0].word);
    let unknown = || Error::invalid(format!("`{word}` is no kind of store that this release knows"));
    (Kind::of(word).ok_or_else(unknown)?.reach)((name, &connection), &options)
}

/// Opens the place from which an order copies.
pub fn source(spec: &TransferSpec) -> Result<Box<dyn Source>, Error> {
    Place::parse(&spec.from)?.source(spec)
}

/// Opens both ends.
pub fn open(spec: &TransferSpec) -> Result<Ends, Error> {
    let (from, to) = (Place::parse(&spec.from)?, Place::parse(&spec.to)?);
    let (is_folder, to) = (from.is_folder(), destination(&from, to));
    let renamed = (!is_folder && to.name() != from.name()).then(|| to.name().to_owned());
    Ok(Ends { source: from.source(spec)?, sink: to.sink(spec, is_folder)?, renamed })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_a_path_or_names_its_connection() {
        let store = |text: &str| {
            let address = Address::parse(text).unwrap();
            (address.kind.word, address.connection, address.path)
        };
        let fault = |text: &str| Place::parse(text).err().unwrap().text;
        let of = |word, path: &str| (word, "lake".to_owned(), path.to_owned());
        assert_eq!(store("az://lake/raw/a/b.csv"), of("az", "raw/a/b.csv"));
        assert_eq!(store("s3://lake/raw"), of("s3", "raw/"), "a container is a folder");
        assert_eq!(store("az://lake"), of("az", "/"), "no file name becomes a container");
        assert_eq!(store("sftp://lake/in"), of("sftp", "in"));
        assert_eq!(store("sftp://lake//data/"), of("sftp", "/data/"));
        assert!(matches!(Place::parse("/data/x:y"), Ok(Place::File(path)) if path == Path::new("/data/x:y")));
        assert!(matches!(Place::parse("file:///data"), Ok(Place::File(path)) if path == Path::new("/data")));
        let unknown = fault("gopher://x");
        assert!(
            unknown.contains("gopher") && unknown.contains("aztable://CONNECTION/TABLE, es://"),
            "{unknown}"
        );
        assert!(fault("az:/lake/x").contains("no `//`"));
        let folder = |text: &str| Place::parse(text).unwrap().is_folder();
        assert!(folder("az://lake/raw") && folder("az://lake/raw/a/") && !folder("az://lake/raw/a"));
        assert!(folder("sftp://lake") && !folder("sftp://lake/in"));
        assert_eq!(Place::parse("az://lake/raw/a").unwrap().with("b").name(), "b");
        assert_eq!(Place::parse("https://h/a/b.csv?sig=1").unwrap().name(), "b.csv");
        assert_eq!(Place::parse("https://h/").unwrap().name(), "");
        assert_eq!(Place::parse("https://h").unwrap().name(), "");
        assert!(is_table("pg://crm/orders") && !is_table("es://search/orders") && !is_table("pg"));
    }
}
