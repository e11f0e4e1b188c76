//! The kinds of location that a transfer reads and writes.

/// The kind of a transfer's source or destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Store {
    Disk,
    Http,
    /// A shell command: `pipe:COMMAND`.
    Pipe,
    Azure,
    S3,
    Gcs,
    Sftp,
    Hdfs,
    Postgres,
    Mysql,
    /// SQL Server or Azure SQL.
    SqlServer,
    Oracle,
    AzureTable,
    /// Azure Queue Storage, which only triggers jobs.
    AzureQueue,
    /// Elasticsearch or OpenSearch.
    Search,
    Solr,
    Mongodb,
    Cassandra,
    Kafka,
    /// A store that a user's own connector reaches.
    Connector,
    /// A Vault or an OpenBao server, which holds secrets and is not a location.
    Vault,
    /// Azure Key Vault, which holds secrets and is not a location.
    KeyVault,
}

impl Store {
    /// The stores that are reached through a connection, by URL scheme. The scheme is also the connection's
    /// `kind`.
    pub const SCHEMES: [(&str, Store); 17] = [
        ("az", Store::Azure),
        ("s3", Store::S3),
        ("gs", Store::Gcs),
        ("sftp", Store::Sftp),
        ("hdfs", Store::Hdfs),
        ("pg", Store::Postgres),
        ("mysql", Store::Mysql),
        ("mssql", Store::SqlServer),
        ("oracle", Store::Oracle),
        ("aztable", Store::AzureTable),
        ("azqueue", Store::AzureQueue),
        ("es", Store::Search),
        ("solr", Store::Solr),
        ("mongodb", Store::Mongodb),
        ("cassandra", Store::Cassandra),
        ("kafka", Store::Kafka),
        ("connector", Store::Connector),
    ];

    /// The stores that a [`Reference`](crate::reference::Reference) can name, by its scheme and the connection's `kind`.
    pub const SECRET_STORES: [(&str, Store); 2] = [("vault", Store::Vault), ("keyvault", Store::KeyVault)];

    /// Returns all kinds of connections.
    pub fn kinds() -> impl Iterator<Item = (&'static str, Store)> {
        Store::SCHEMES.into_iter().chain(Store::SECRET_STORES)
    }

    /// Returns the store that a connection of this kind reaches.
    pub fn from_kind(kind: &str) -> Option<Store> {
        Store::kinds().find(|(known, _)| *known == kind).map(|(_, store)| store)
    }

    pub fn holds_secrets(self) -> bool {
        matches!(self, Store::Vault | Store::KeyVault)
    }

    /// Returns the store of a location, or `None` if its URL scheme is unknown.
    pub fn of(location: &str) -> Option<Store> {
        if location.starts_with("pipe:") {
            return Some(Store::Pipe);
        }
        match location.split_once("://") {
            None | Some(("file", _)) => Some(Store::Disk),
            Some(("http" | "https", _)) => Some(Store::Http),
            Some((scheme, _)) => Store::from_scheme(scheme),
        }
    }

    /// Returns the store of the locations with this URL scheme.
    pub fn from_scheme(scheme: &str) -> Option<Store> {
        Store::SCHEMES.iter().find(|(known, _)| *known == scheme).map(|(_, store)| *store)
    }

    /// Returns whether the store holds a tree of files that can be listed, read and written.
    pub fn has_files(self) -> bool {
        self.has_objects() || matches!(self, Store::Disk | Store::Sftp | Store::Hdfs)
    }

    pub fn has_objects(self) -> bool {
        matches!(self, Store::Azure | Store::S3 | Store::Gcs)
    }

    pub fn is_table(self) -> bool {
        self.is_sql() || self == Store::AzureTable || self.has_connector()
    }

    /// Returns whether another process reaches the store, through the connector protocol.
    pub fn has_connector(self) -> bool {
        matches!(
            self,
            Store::SqlServer
                | Store::Oracle
                | Store::Mongodb
                | Store::Cassandra
                | Store::Kafka
                | Store::Connector
        )
    }

    pub fn is_sql(self) -> bool {
        matches!(self, Store::Postgres | Store::Mysql)
    }

    /// Returns whether the store is a database. A user's own connector may reach one.
    pub fn is_database(self) -> bool {
        self.is_sql()
            || matches!(
                self,
                Store::SqlServer | Store::Oracle | Store::Mongodb | Store::Cassandra | Store::Connector
            )
    }

    /// Returns whether the store is a search index of any kind.
    pub fn is_index(self) -> bool {
        matches!(self, Store::Search | Store::Solr)
    }

    /// Returns a noun phrase for messages.
    pub fn description(self) -> &'static str {
        match self {
            Store::Disk => "a local path",
            Store::Http => "an HTTP URL",
            Store::Pipe => "a command",
            Store::Azure => "Azure Blob Storage",
            Store::S3 => "S3",
            Store::Gcs => "Google Cloud Storage",
            Store::Sftp => "SFTP",
            Store::Hdfs => "HDFS",
            Store::Postgres => "PostgreSQL",
            Store::Mysql => "MySQL",
            Store::SqlServer => "SQL Server",
            Store::Oracle => "Oracle",
            Store::AzureTable => "Azure Table Storage",
            Store::AzureQueue => "Azure Queue Storage",
            Store::Search => "a search index",
            Store::Solr => "Solr",
            Store::Mongodb => "MongoDB",
            Store::Cassandra => "Cassandra",
            Store::Kafka => "Kafka",
            Store::Connector => "a custom connector",
            Store::Vault => "Vault",
            Store::KeyVault => "Azure Key Vault",
        }
    }
}
