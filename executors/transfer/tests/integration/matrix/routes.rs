//! The axes of the matrix, which of its cells are supported, and the options that each needs.

/// The supported modes from each source (a line) to each destination (a column), by [`Mode::letter`] and in the order
/// of [`Kind::ALL`]. Every other combination must be rejected.
#[rustfmt::skip]
const SUPPORTED: [[&str; 11]; 11] = [
    //                Postgres MariaDb  MongoDb  Cassandra Azure Kafka   Csv  Ndjson Parquet OpenSearch Solr
    /* Postgres   */ ["ramn",  "ramn",  "ramn",  "mn",     "rm", "amn",  "r", "r",   "r",    "ramn",    "rm"],
    /* MariaDb    */ ["ramn",  "ramn",  "ramn",  "mn",     "rm", "amn",  "r", "r",   "r",    "ramn",    "rm"],
    /* MongoDb    */ ["ramnc", "ramnc", "ramnc", "mnc",    "rm", "amnc", "r", "r",   "r",    "ramnc",   "rm"],
    /* Cassandra  */ ["ramn",  "ramn",  "ramn",  "mn",     "rm", "amn",  "r", "r",   "r",    "ramn",    "rm"],
    /* Azure      */ ["ramn",  "ramn",  "ramn",  "mn",     "rm", "amn",  "r", "r",   "r",    "ramn",    "rm"],
    /* Kafka      */ ["am",    "am",    "am",    "m",      "",   "am",   "r", "r",   "r",    "am",      ""],
    /* Csv        */ ["ram",   "ram",   "ram",   "m",      "rm", "am",   "r", "",    "r",    "ram",     "rm"],
    /* Ndjson     */ ["ram",   "ram",   "ram",   "m",      "rm", "am",   "",  "r",   "r",    "ram",     "rm"],
    /* Parquet    */ ["ram",   "ram",   "ram",   "m",      "rm", "am",   "r", "r",   "r",    "ram",     "rm"],
    /* OpenSearch */ ["ram",   "ram",   "ram",   "m",      "rm", "am",   "",  "r",   "r",    "ram",     "rm"],
    /* Solr       */ ["ram",   "ram",   "ram",   "m",      "rm", "am",   "",  "r",   "r",    "ram",     "rm"],
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Postgres,
    MariaDb,
    MongoDb,
    Cassandra,
    /// Azure Table Storage.
    Azure,
    Kafka,
    Csv,
    Ndjson,
    Parquet,
    OpenSearch,
    Solr,
}

impl Kind {
    pub(super) const ALL: [Kind; 11] = [
        Kind::Postgres,
        Kind::MariaDb,
        Kind::MongoDb,
        Kind::Cassandra,
        Kind::Azure,
        Kind::Kafka,
        Kind::Csv,
        Kind::Ndjson,
        Kind::Parquet,
        Kind::OpenSearch,
        Kind::Solr,
    ];

    pub(super) fn is_file(self) -> bool {
        matches!(self, Kind::Csv | Kind::Ndjson | Kind::Parquet)
    }

    /// Returns the column in which the store keeps a row's `id`.
    pub(super) fn key(self) -> &'static str {
        match self {
            Kind::MongoDb => "_id",
            Kind::Azure => "RowKey",
            _ => "id",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// The default. From Kafka to files, each load adds a file.
    Replace,
    Append,
    Merge,
    NewerBy,
    /// A change stream. Kafka is a stream in every mode.
    Changes,
}

impl Mode {
    pub(super) const ALL: [Mode; 5] =
        [Mode::Replace, Mode::Append, Mode::Merge, Mode::NewerBy, Mode::Changes];

    fn letter(self) -> char {
        match self {
            Mode::Replace => 'r',
            Mode::Append => 'a',
            Mode::Merge => 'm',
            Mode::NewerBy => 'n',
            Mode::Changes => 'c',
        }
    }

    fn options(self) -> &'static str {
        match self {
            Mode::Replace => "",
            Mode::Append => "rows append\n",
            Mode::Merge => "rows merge\n",
            Mode::NewerBy => "rows merge\nnewer_by version\nlookback 0\n",
            Mode::Changes => "rows merge\nchanges true\n",
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Route {
    pub(super) from: Kind,
    pub(super) to: Kind,
    pub(super) mode: Mode,
}

impl Route {
    pub(super) fn is_supported(self) -> bool {
        SUPPORTED[self.from as usize][self.to as usize].contains(self.mode.letter())
    }

    pub(super) fn is_stream(self) -> bool {
        self.from == Kind::Kafka || self.mode == Mode::Changes
    }

    /// Returns whether a load leaves all earlier rows as they are.
    pub(super) fn only_adds(self) -> bool {
        self.mode == Mode::Append || (self.is_stream() && self.mode == Mode::Replace)
    }

    /// CSV has no types, and a store without a schema has none to apply to it.
    pub(super) fn has_untyped_numbers(self) -> bool {
        let is_schemaless = matches!(self.to, Kind::MongoDb | Kind::Azure | Kind::Kafka);
        self.to == Kind::Csv || (self.from == Kind::Csv && is_schemaless)
    }

    /// Returns the options that select the mode, drop the source's system columns and map its key.
    pub(super) fn options(self) -> String {
        let Route { from, to, mode } = self;
        let mut options = mode.options().to_owned();
        options.push_str(match from {
            Kind::Azure => "drop PartitionKey\ndrop Timestamp\n",
            Kind::Kafka => "drop _partition\ndrop _offset\ndrop _timestamp\ndrop _headers\n",
            Kind::OpenSearch if !to.is_file() => "drop _id\n",
            _ => "",
        });
        let source_key = if from == Kind::Kafka { "_key" } else { from.key() };
        if source_key != to.key() {
            options.push_str(&format!("rename {source_key}={}\n", to.key()));
        }
        let has_primary_key =
            matches!(from, Kind::Postgres | Kind::MariaDb | Kind::MongoDb | Kind::Cassandra);
        if !has_primary_key && to.key() == "id" && !to.is_file() {
            options.push_str("id id\n");
        }
        if to == Kind::Azure {
            options.push_str("add PartitionKey=all\n");
        }
        if from == Kind::Azure && to == Kind::MariaDb {
            // A row key may have 1,024 characters, which is too long for an InnoDB index.
            options.push_str("types id=varchar(64)\n");
        }
        options
    }
}
