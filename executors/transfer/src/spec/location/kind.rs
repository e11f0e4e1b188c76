//! The registry of store kinds. The rest of the program knows a store only through its entry here.

use crate::error::Error;
use crate::spec::Connection;
use crate::spec::options::Options;
use crate::store::aztable::AzTable;
use crate::store::azure::Azure;
use crate::store::mysql::{self, Mysql};
use crate::store::postgres::{self, Postgres};
use crate::store::s3::S3;
use crate::store::search::{self, Search};
use crate::store::sftp::Sftp;
use crate::store::{Sink, Source};
use crate::table::Table;

/// A connection with its name.
type Named<'a> = (&'a str, &'a Connection);
type Opened<T> = Result<Box<T>, Error>;

pub(super) struct Kind {
    /// The word in addresses and connections.
    pub(super) word: &'static str,
    /// What follows it in addresses.
    pub(super) form: &'static str,
    pub(super) open: Open,
    /// Asks whether the store lets us in.
    pub(super) reach: fn(Named<'_>, &Options) -> Result<(), Error>,
}

pub(super) enum Open {
    /// Files below a path, or one file.
    Files(fn(Named<'_>, &str, &Options) -> Opened<dyn Files>),
    /// A table, or the query in its place.
    Table(fn(Named<'_>, &str, Option<&str>) -> Opened<dyn Table>),
    /// Only a copy of documents writes there.
    Index,
}

/// Files that can be read and written.
pub(super) trait Files: Source + Sink {}

impl<T: Source + Sink> Files for T {}

/// The first one is that of connections that do not say their kind.
pub(super) static KINDS: [Kind; 7] = [
    Kind {
        word: "az",
        form: "CONNECTION/CONTAINER/PATH",
        open: Open::Files(|at, path, options| Ok(Box::new(Azure::new(at, path, options)?))),
        reach: Azure::reach,
    },
    Kind {
        word: "s3",
        form: "CONNECTION/BUCKET/PATH",
        open: Open::Files(|at, path, options| Ok(Box::new(S3::new(at, path, options)?))),
        reach: S3::reach,
    },
    Kind {
        word: "sftp",
        form: "CONNECTION/PATH",
        open: Open::Files(|at, path, options| Ok(Box::new(Sftp::new(at, path, options)?))),
        reach: Sftp::reach,
    },
    Kind {
        word: "pg",
        form: "CONNECTION/TABLE",
        open: Open::Table(|at, table, query| Ok(Box::new(Postgres::open(at, table, query)?))),
        reach: |(name, connection), _| postgres::connect(connection, &format!("pg://{name}")).map(drop),
    },
    Kind {
        word: "mysql",
        form: "CONNECTION/TABLE",
        open: Open::Table(|at, table, query| Ok(Box::new(Mysql::open(at, table, query)?))),
        reach: |(name, connection), _| mysql::connect(connection, &format!("mysql://{name}")).map(drop),
    },
    Kind {
        word: "aztable",
        form: "CONNECTION/TABLE",
        open: Open::Table(|at, table, query| Ok(Box::new(AzTable::open(at, table, query)?))),
        reach: AzTable::reach,
    },
    Kind { word: search::WORD, form: "CONNECTION/INDEX", open: Open::Index, reach: Search::reach },
];

impl Kind {
    pub(super) fn of(word: &str) -> Option<&'static Kind> {
        KINDS.iter().find(|kind| kind.word == word)
    }

    /// Whether its paths begin with the name of a container, which is a folder without a slash at its end, too.
    pub(super) fn has_containers(&self) -> bool {
        self.form.matches('/').count() > 1
    }
}
