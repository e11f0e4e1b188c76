//! Merges rows into a table.
//!
//! Cassandra can neither stage rows nor roll them back. So they are checked and kept on the local disk, and only the
//! commit changes the schema and writes them. It is not atomic, but it can be repeated.
//!
//! 1. `add` converts each row, checks its key, and appends it to the spool, a temporary file. It rejects
//!    duplicate keys, because Cassandra would silently keep only one of the rows.
//! 2. `commit` checks that no other load has changed the table's checkpoints, in which incremental transfers
//!    record how far they have got.
//! 3. It then creates or extends the table, applies the deletions, and writes the rows. The new checkpoints
//!    are stored last, so that a transfer that fails earlier sends the same rows again.

use std::rc::Rc;

use berth_connector::{Checkpoints, Column, Commit, Error, Rejection, Row};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use scylla::cluster::metadata::{ColumnType, NativeType};
use scylla::statement::prepared::PreparedStatement;
use scylla::value::{CqlValue, MaybeUnset};

use super::client::{Client, Values};
use super::table::{Table, quoted, quoted_list};
use super::types::{self, CqlType};
use super::{checkpoints, value};
use crate::key_index::{KeyIndex, Keys};
use crate::server::{self, Load, Result};
use crate::spool::Spool;
use crate::text;

/// Number of rows in flight. Each is a request of its own, because servers reject batches of more than 50 kB.
const CONCURRENCY: usize = 128;
const MAX_KEY_BYTES: usize = u16::MAX as usize;

pub(super) struct Merge {
    client: Rc<Client>,
    /// The existing table, or the name and key of the one to create. In the latter case, `types` is empty.
    table: Table,
    fields: Vec<Field>,
    /// Each record is a JSON array of accepted rows.
    spool: Spool,
    keys: KeyIndex,
    rows: u64,
    /// The values of the key fields of the rows to delete.
    deleted: Vec<Values>,
}

struct Statements {
    insert: PreparedStatement,
    /// Writes only the partition key and the static columns, if there are any.
    insert_static: Option<PreparedStatement>,
    /// Reads the row that is replaced, unless the table was empty.
    lookup: Option<PreparedStatement>,
}

/// A column that is written.
struct Field {
    name: String,
    cql_type: CqlType,
    role: Role,
}

#[derive(Clone, Copy, PartialEq)]
enum Role {
    PartitionKey,
    ClusteringKey,
    /// A column with one value per partition, which all rows of the partition share.
    Static,
    Regular,
}

impl Role {
    fn of(table: &Table, column: &str) -> Role {
        if table.partition_key.iter().any(|name| name == column) {
            Role::PartitionKey
        } else if table.clustering_key.iter().any(|name| name == column) {
            Role::ClusteringKey
        } else if table.statics.contains(column) {
            Role::Static
        } else {
            Role::Regular
        }
    }
}

impl Field {
    fn is_key(&self) -> bool {
        matches!(self.role, Role::PartitionKey | Role::ClusteringKey)
    }

    fn is_per_partition(&self) -> bool {
        matches!(self.role, Role::PartitionKey | Role::Static)
    }

    fn type_name(&self) -> String {
        types::name(&self.cql_type, self.is_key()).unwrap_or_default()
    }

    /// Returns the reason if the value cannot be stored exactly.
    fn encode(&self, text: Option<&str>) -> Result<Option<CqlValue>, String> {
        let Some(text) = text else { return Ok(None) };
        value::to_cell(text, &self.cql_type, self.is_key())
            .ok_or_else(|| text::unfit(&self.name, text, &self.type_name()))
    }
}

impl Merge {
    /// `columns` are the result of `map`.
    pub(super) fn start(client: Rc<Client>, name: &str, columns: &[Column]) -> Result<Merge> {
        let table = match Table::find(&client, name) {
            Some(table) => table,
            None => new_table(name, columns)?,
        };
        if let Some(missing) = table.key().find(|name| columns.iter().all(|column| column.name != **name)) {
            let cause = format!("the source lacks the key column `{missing}`; `rename` or `add` a column");
            return Err(Error::invalid(cause));
        }

        let user_types = client.user_types();
        let mut fields = Vec::new();
        for column @ Column { name, .. } in columns {
            let cql_type = match table.type_of(name) {
                Some(existing) => existing.clone(),
                None => types::for_column(column, &user_types)?,
            };
            let role = Role::of(&table, name);
            fields.push(Field { name: name.clone(), cql_type, role });
        }

        let declares_counter =
            columns.iter().any(|column| column.native_type.as_deref() == Some("cassandra:counter"));
        let has_counter = table.types.values().any(|found| *found == ColumnType::Native(NativeType::Counter));
        if declares_counter || has_counter {
            return Err(Error::invalid(
                "a counter can only be incremented, not set; use a table with `bigint`",
            ));
        }

        Ok(Merge {
            client,
            table,
            fields,
            spool: Spool::new()?,
            keys: KeyIndex::new()?,
            rows: 0,
            deleted: Vec::new(),
        })
    }

    fn encode(&self, row: &Row) -> Result<Values, String> {
        self.fields.iter().zip(row).map(|(field, text)| field.encode(text.as_deref())).collect()
    }

    /// Returns the values of the fields that have a role.
    fn select<'a>(&'a self, values: &'a Values, role: Role) -> impl Iterator<Item = Option<&'a CqlValue>> {
        self.fields
            .iter()
            .zip(values)
            .filter(move |(field, _)| field.role == role)
            .map(|(_, value)| value.as_ref())
    }

    /// Returns `true` if the row has static values, and NULL in all clustering and regular columns.
    ///
    /// Cassandra returns such a row for a partition that has static values but no rows. It is the one case in
    /// which a clustering key of NULL is accepted.
    fn is_static_row(&self, values: &Values) -> bool {
        let has_value = |role| self.select(values, role).any(|value| value.is_some());
        has_value(Role::Static) && !has_value(Role::ClusteringKey) && !has_value(Role::Regular)
    }

    /// Returns why Cassandra would refuse the primary key in `values`, or `None` if the key is valid.
    fn key_defect(&self, values: &Values) -> Option<&'static str> {
        let length = |value: Option<&CqlValue>| match value? {
            CqlValue::Text(text) | CqlValue::Ascii(text) => Some(text.len()),
            // Only text and blobs are measured. Any other value merely counts as not empty.
            other => Some(other.as_blob().map_or(1, Vec::len)),
        };
        let key_length = |role| self.select(values, role).map(length).sum::<Option<usize>>();
        let clustering = if self.is_static_row(values) { Some(0) } else { key_length(Role::ClusteringKey) };
        let (Some(partition), Some(clustering)) = (key_length(Role::PartitionKey), clustering) else {
            return Some("contains NULL");
        };

        if partition == 0 && self.table.partition_key.len() == 1 {
            return Some("is empty");
        }
        if partition.max(clustering) > MAX_KEY_BYTES {
            return Some("is longer than 64 KiB");
        }
        None
    }

    /// Adds a row's key to `keys`. Returns the cause if the key is invalid or conflicts with an earlier row.
    ///
    /// `keys` has two kinds of entries. A partition key maps to the partition's static values, on which all
    /// its rows must agree. A whole primary key maps to an empty text, and only serves to detect duplicates.
    fn claim_key(&self, values: &Values, keys: &mut Keys<'_>) -> Result<Option<&'static str>> {
        let identity = |role| {
            let parts: Vec<_> = self.select(values, role).map(|value| value.map(value::identity)).collect();
            format!("{parts:?}")
        };
        let partition = identity(Role::PartitionKey);
        let statics = identity(Role::Static);

        if let Some(cause) = self.key_defect(values) {
            return Ok(Some(cause));
        }

        if !self.table.statics.is_empty() {
            let earlier_statics = keys.add(&partition, &statics)?;
            if earlier_statics.is_some_and(|earlier| earlier != statics) {
                return Ok(Some("has other static values than an earlier row of its partition"));
            }
        }

        let primary_key = partition + &identity(Role::ClusteringKey);
        let is_duplicate = keys.add(&primary_key, "")?.is_some();
        Ok(is_duplicate.then_some("is a duplicate"))
    }

    /// Returns why a row cannot be written, if it cannot. Otherwise, its key is added to `keys`.
    fn defect(&self, row: &Row, keys: &mut Keys<'_>) -> Result<Option<String>> {
        let values = match self.encode(row) {
            Ok(values) => values,
            Err(reason) => return Ok(Some(reason)),
        };

        let Some(cause) = self.claim_key(&values, keys)? else { return Ok(None) };

        let key = self.fields.iter().zip(row).filter(|(field, _)| field.is_key());
        let key: Vec<String> = key
            .map(|(field, text)| format!("{}={:.60}", field.name, text.as_deref().unwrap_or("NULL")))
            .collect();
        Ok(Some(format!("the key {} {cause}; correct the row, or skip it with `bad_rows`", key.join(", "))))
    }

    /// Creates the table, or adds the columns that it lacks.
    fn define(&self) -> Result<()> {
        let missing = self.fields.iter().filter(|field| self.table.type_of(&field.name).is_none());
        let missing: Vec<String> =
            missing.map(|field| format!("{} {}", quoted(&field.name), field.type_name())).collect();

        let name = self.table.quoted_name();
        let columns = missing.join(", ");
        if self.table.types.is_empty() {
            self.client.define(&format!(
                "CREATE TABLE {name} ({columns}, PRIMARY KEY ({}))",
                quoted_list(self.table.key())
            ))
        } else if missing.is_empty() {
            Ok(())
        } else {
            self.client.define(&format!("ALTER TABLE {name} ADD ({columns})"))
        }
    }

    fn key_fields(&self) -> impl Iterator<Item = &Field> {
        self.fields.iter().filter(|field| field.is_key())
    }

    fn key_condition(&self) -> String {
        self.key_fields().map(|field| quoted(&field.name) + " = ?").collect::<Vec<_>>().join(" AND ")
    }

    fn delete_all(&self) -> Result<()> {
        if self.deleted.is_empty() {
            return Ok(());
        }

        let delete = format!("DELETE FROM {} WHERE {}", self.table.quoted_name(), self.key_condition());
        let delete = &self.client.prepare(&delete)?;
        let keys = stream::iter(&self.deleted).map(Ok);
        self.client.block_on(keys.try_for_each_concurrent(CONCURRENCY, |key| async move {
            self.client.execute(delete, key).await.map(drop)
        }))
    }

    fn prepare_insert(&self, is_written: fn(&Field) -> bool) -> Result<PreparedStatement> {
        let names =
            Vec::from_iter(self.fields.iter().filter(|field| is_written(field)).map(|field| &field.name));
        let table = self.table.quoted_name();
        let markers = vec!["?"; names.len()].join(", ");
        self.client.prepare(&format!("INSERT INTO {table} ({}) VALUES ({markers})", quoted_list(names)))
    }

    fn write_all(&self, was_empty: bool) -> Result<()> {
        let table = self.table.quoted_name();
        let names = quoted_list(self.fields.iter().map(|field| &field.name));
        let has_statics = self.fields.iter().any(|field| field.role == Role::Static);
        let lookup = format!("SELECT {names} FROM {table} WHERE {}", self.key_condition());
        let statements = Statements {
            insert: self.prepare_insert(|_| true)?,
            insert_static: if has_statics {
                Some(self.prepare_insert(Field::is_per_partition)?)
            } else {
                None
            },
            lookup: if was_empty { None } else { Some(self.client.prepare(&lookup)?) },
        };

        self.spool.for_each(|record| {
            let rows: Vec<Row> = serde_json::from_slice(record).map_err(server::disk_failure)?;
            let writes = stream::iter(&rows)
                .map(Ok)
                .try_for_each_concurrent(CONCURRENCY, |row| self.write(row, &statements));
            self.client.block_on(writes)
        })
    }

    /// Writes one row. Writing NULL creates a tombstone, which slows down reads, so it is written only over a value
    /// that `lookup` finds.
    async fn write(
        &self,
        row: &Row,
        Statements { insert, insert_static, lookup }: &Statements,
    ) -> Result<()> {
        let values = self.encode(row).map_err(Error::invalid)?;
        if let Some(insert) = insert_static
            && self.is_static_row(&values)
        {
            let written = self.fields.iter().zip(values).filter(|(field, _)| field.is_per_partition());
            let written: Values = written.map(|(_, value)| value).collect();
            return self.client.execute(insert, written).await.map(drop);
        }

        let old = match lookup {
            Some(lookup) if values.contains(&None) => {
                let key = self.fields.iter().zip(&values).filter(|(field, _)| field.is_key());
                let key: Vec<_> = key.map(|(_, value)| value).collect();
                self.client.execute(lookup, key).await?.unwrap_or_default()
            }
            _ => Values::new(),
        };

        let bind = |(index, value): (usize, Option<CqlValue>)| {
            // If the lookup found no row, the partition may have a static value nevertheless, which a NULL
            // must overwrite. Otherwise, a NULL with nothing to overwrite is left unset.
            let may_be_static = lookup.is_some() && old.is_empty() && self.fields[index].role == Role::Static;
            let is_needed = value.is_some() || may_be_static || old.get(index).is_some_and(Option::is_some);
            if is_needed { MaybeUnset::Set(value) } else { MaybeUnset::Unset }
        };
        let values: Vec<_> = values.into_iter().enumerate().map(bind).collect();
        self.client.execute(insert, values).await.map(drop)
    }
}

/// Returns the table to create. As in CQL's `PRIMARY KEY (a, b)`, the first column is the partition key.
fn new_table(name: &str, columns: &[Column]) -> Result<Table> {
    let mut key: Vec<&Column> = columns.iter().filter(|column| column.key.is_some()).collect();
    key.sort_by_key(|column| column.key);
    let mut key = key.into_iter().map(|column| column.name.clone());
    let keyless = || {
        Error::invalid(
            "the table does not exist, and the source has no primary key; set `id`, or create the table first",
        )
    };
    let partition_key = vec![key.next().ok_or_else(keyless)?];
    Ok(Table { name: name.to_owned(), partition_key, clustering_key: key.collect(), ..Table::default() })
}

impl Load for Merge {
    fn add(&mut self, rows: &[Row]) -> Result<Vec<Rejection>> {
        let mut keys = self.keys.open()?;
        let mut accepted = Vec::new();
        let mut rejected = Vec::new();
        for (index, row) in rows.iter().enumerate() {
            match self.defect(row, &mut keys)? {
                Some(reason) => rejected.push(Rejection { index, reason }),
                None => accepted.push(row),
            }
        }

        self.rows += accepted.len() as u64;
        self.spool.push(&serde_json::to_vec(&accepted).map_err(Error::invalid)?)?;
        Ok(rejected)
    }

    fn delete(&mut self, keys: &[Row]) -> Result<()> {
        for key in keys {
            // Spread the key over a whole row, with NULL in the other fields, so that it is encoded like one.
            let mut parts = key.iter();
            let part = |field: &Field| if field.is_key() { parts.next()?.clone() } else { None };
            let row: Row = self.fields.iter().map(part).collect();

            // A key that the table cannot hold matches no row, so there is nothing to delete.
            if let Ok(values) = self.encode(&row)
                && self.key_defect(&values).is_none()
            {
                self.deleted.push(values.into_iter().filter(Option::is_some).collect());
            }
        }
        Ok(())
    }

    fn commit(self: Box<Self>, commit: &Commit) -> Result<()> {
        let Merge { client, table, .. } = &*self;
        server::ensure_complete(self.rows, commit.rows)?;

        let exists = !table.types.is_empty();
        let was_empty = !exists || table.is_empty(client)?;
        if let Some(update) = &commit.checkpoints {
            let stored = if exists { checkpoints::read(client, table)? } else { Checkpoints::new() };
            if stored != update.previous {
                return Err(server::conflict());
            }
        }

        self.define()?;
        self.delete_all().and_then(|()| self.write_all(was_empty)).map_err(|error| {
            Error::new(
                error.kind,
                format!("{}; some rows may have been written, so run it again", error.message),
            )
        })?;

        let Some(update) = &commit.checkpoints else { return Ok(()) };
        checkpoints::store(client, table, update)
    }
}
