//! The registry of store kinds. The rest of the crate reaches a store only through its entry here.

use crate::error::Error;
use crate::spec::Connection;
use crate::spec::options::Options;
use crate::store::azqueue::AzQueue;
use crate::store::files::azure::Azure;
use crate::store::files::gcs::Gcs;
use crate::store::files::hdfs::Hdfs;
use crate::store::files::s3::S3;
use crate::store::files::sftp::Sftp;
use crate::store::rows::aztable::AzTable;
use crate::store::rows::connector::Connector;
use crate::store::rows::mysql::{self, Mysql};
use crate::store::rows::postgres::{self, Postgres};
use crate::store::rows::search::elastic::{self, Search};
use crate::store::rows::search::solr::{self, Solr};
use crate::store::{Sink, Source};
use crate::table::WritableTable;

type Opened<T> = Result<Box<T>, Error>;

/// How to address, open and check one kind of store. Its functions take the connection's name and settings first.
pub(super) struct Kind {
    /// The URL scheme, which is also the connection's `kind`.
    pub(super) scheme: &'static str,
    /// The syntax of the rest of the URL.
    pub(super) syntax: &'static str,
    pub(super) open: Open,
    /// Checks connectivity and credentials.
    pub(super) check: fn(&str, &Connection, &Options) -> Result<(), Error>,
}

pub(super) enum Open {
    /// Opens a directory or a single file.
    Files(fn(&str, &Connection, &str, &Options) -> Opened<dyn Files>),
    /// Opens a table, or the result of a query.
    Table(fn(&str, &Connection, &str, Option<&str>) -> Opened<dyn WritableTable>),
    /// A search index, which has its own modes.
    Index,
    /// A queue, which only triggers jobs.
    Queue,
}

/// A store that can be both source and sink.
pub(super) trait Files: Source + Sink {}

impl<T: Source + Sink> Files for T {}

/// All supported store kinds. The first entry is the default for connections without a `kind`.
pub(super) static KINDS: [Kind; 17] = [
    Kind {
        scheme: "az",
        syntax: "CONNECTION/CONTAINER/PATH",
        open: Open::Files(|name, connection, path, options| {
            Ok(Box::new(Azure::new(name, connection, path, options)?))
        }),
        check: Azure::check,
    },
    Kind {
        scheme: "s3",
        syntax: "CONNECTION/BUCKET/PATH",
        open: Open::Files(|name, connection, path, options| {
            Ok(Box::new(S3::new(name, connection, path, options)?))
        }),
        check: S3::check,
    },
    Kind {
        scheme: "gs",
        syntax: "CONNECTION/BUCKET/PATH",
        open: Open::Files(|name, connection, path, options| {
            Ok(Box::new(Gcs::new(name, connection, path, options)?))
        }),
        check: Gcs::check,
    },
    Kind {
        scheme: "sftp",
        syntax: "CONNECTION/PATH",
        open: Open::Files(|name, connection, path, options| {
            Ok(Box::new(Sftp::new(name, connection, path, options)?))
        }),
        check: Sftp::check,
    },
    Kind {
        scheme: "hdfs",
        syntax: "CONNECTION/PATH",
        open: Open::Files(|name, connection, path, options| {
            Ok(Box::new(Hdfs::new(name, connection, path, options)?))
        }),
        check: Hdfs::check,
    },
    Kind {
        scheme: "pg",
        syntax: "CONNECTION/TABLE",
        open: Open::Table(|name, connection, table, query| {
            Ok(Box::new(Postgres::open(name, connection, table, query)?))
        }),
        check: |name, connection, _| postgres::connect(connection, &format!("pg://{name}")).map(drop),
    },
    Kind {
        scheme: "mysql",
        syntax: "CONNECTION/TABLE",
        open: Open::Table(|name, connection, table, query| {
            Ok(Box::new(Mysql::open(name, connection, table, query)?))
        }),
        check: |name, connection, _| mysql::connect(connection, &format!("mysql://{name}")).map(drop),
    },
    Kind {
        scheme: "mssql",
        syntax: "CONNECTION/SCHEMA.TABLE",
        open: Open::Table(|name, connection, table, query| {
            Ok(Box::new(Connector::open("mssql", name, connection, table, query)?))
        }),
        check: |name, connection, _| Connector::check("mssql", name, connection),
    },
    Kind {
        scheme: "oracle",
        syntax: "CONNECTION/SCHEMA.TABLE",
        open: Open::Table(|name, connection, table, query| {
            Ok(Box::new(Connector::open("oracle", name, connection, table, query)?))
        }),
        check: |name, connection, _| Connector::check("oracle", name, connection),
    },
    Kind { scheme: "azqueue", syntax: "CONNECTION/QUEUE", open: Open::Queue, check: AzQueue::check },
    Kind {
        scheme: "aztable",
        syntax: "CONNECTION/TABLE",
        open: Open::Table(|name, connection, table, query| {
            Ok(Box::new(AzTable::open(name, connection, table, query)?))
        }),
        check: AzTable::check,
    },
    Kind { scheme: elastic::SCHEME, syntax: "CONNECTION/INDEX", open: Open::Index, check: Search::check },
    Kind { scheme: solr::SCHEME, syntax: "CONNECTION/COLLECTION", open: Open::Index, check: Solr::check },
    Kind {
        scheme: "mongodb",
        syntax: "CONNECTION/COLLECTION",
        open: Open::Table(|name, connection, table, query| {
            Ok(Box::new(Connector::open("mongodb", name, connection, table, query)?))
        }),
        check: |name, connection, _| Connector::check("mongodb", name, connection),
    },
    Kind {
        scheme: "cassandra",
        syntax: "CONNECTION/TABLE",
        open: Open::Table(|name, connection, table, query| {
            Ok(Box::new(Connector::open("cassandra", name, connection, table, query)?))
        }),
        check: |name, connection, _| Connector::check("cassandra", name, connection),
    },
    Kind {
        scheme: "kafka",
        syntax: "CONNECTION/TOPIC",
        open: Open::Table(|name, connection, table, query| {
            Ok(Box::new(Connector::open("kafka", name, connection, table, query)?))
        }),
        check: |name, connection, _| Connector::check("kafka", name, connection),
    },
    Kind {
        scheme: "connector",
        syntax: "CONNECTION/TABLE",
        open: Open::Table(|name, connection, table, query| {
            Ok(Box::new(Connector::open("connector", name, connection, table, query)?))
        }),
        check: |name, connection, _| Connector::check("connector", name, connection),
    },
];

impl Kind {
    pub(super) fn from_scheme(scheme: &str) -> Option<&'static Kind> {
        KINDS.iter().find(|kind| kind.scheme == scheme)
    }

    /// Returns `true` if this store's paths start with a container or bucket name. That name denotes a
    /// directory even without a trailing slash.
    pub(super) fn has_containers(&self) -> bool {
        self.syntax.matches('/').count() > 1
    }
}
