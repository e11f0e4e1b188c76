//! The macro with which a subsystem declares its tables, their indexes and their charges (`docs/design/state-machine.md`).

use berth_types::encoding::stored::Writer;

/// A function that encodes the next record, and returns false if there are no more.
pub(crate) type NextRecord<'a> = Box<dyn FnMut(&mut Writer) -> bool + 'a>;

/// Declares the tables of a subsystem, in its module `tables`.
///
/// ```text
/// owner: cluster;
///
/// 63: blobs: ColdTable<BlobKey, BlobRecord> {
///     index pub(crate) unused_blobs: OrdSet<BlobKey> = |&key, blob| (blob.users == 0).then_some(key);
///     charge blobs = |&(tenant, _), blob| Some((tenant, blob.size));
/// },
/// ```
///
/// A table has a permanent number, under which its records are hashed and stored. Snapshots reserve 0 and 1, and a new
/// table takes the number after the highest of all subsystems.
///
/// Anyone can read a table with `state.tables.blobs()`, but only its owner can call
/// `tables::blobs::{insert, update, remove}`.
///
/// Each closure returns the entries that one record contributes: to a new `index`, to another table's index with `extend`,
/// or to an account of the ledger with `charge`. A write evaluates them before and after, and loading a snapshot
/// evaluates them for all records. An optional third parameter is the state, from which a closure may read only what stays
/// the same while the record exists, such as the tenant of its job.
///
/// `joins` lists the indexes that depend on more than that. Their owner updates them explicitly.
macro_rules! tables {
    (
        owner: $owner:ident;
        $(
            $(#[$doc:meta])*
            $number:literal: $table:ident: $kind:ident<$key:ty, $record:ty> $({
                $(
                    $(#[$index_doc:meta])*
                    index $index_vis:vis $index:ident: $index_type:ty =
                        |$($index_param:pat_param),+| $index_entries:expr;
                )*
                $(extend $extended:ident = |$($extend_param:pat_param),+| $extend_entries:expr;)*
                $(charge $account:ident = |$($charge_param:pat_param),+| $charge_entries:expr;)*
            })?,
        )+
        $(joins { $($(#[$join_doc:meta])* $join_vis:vis $join:ident: $join_type:ty,)+ })?
    ) => {
        #[derive(Debug, Clone)]
        pub(crate) struct OwnTables {
            $($table: $kind<$key, $record>,)+
        }

        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        pub(crate) struct OwnIndexes {
            $($($($index: $index_type,)*)?)+
            $($(pub(super) $join: $join_type,)+)?
        }

        impl $crate::Tables {$(
            $(#[$doc])*
            #[inline]
            pub fn $table(&self) -> &$kind<$key, $record> {
                &self.$owner.$table
            }
        )+}

        impl $crate::state::Fixture<'_> {$(
            pub fn $table(&mut self) -> &mut $kind<$key, $record> {
                &mut self.0.$owner.$table
            }
        )+}

        #[allow(dead_code, reason = "some indexes are only read while they are updated")]
        impl $crate::Index {
            $($($(
                $(#[$index_doc])*
                #[inline]
                $index_vis fn $index(&self) -> &$index_type {
                    &self.$owner.$index
                }
            )*)?)+
            $($(
                $(#[$join_doc])*
                #[inline]
                $join_vis fn $join(&self) -> &$join_type {
                    &self.$owner.$join
                }
            )+)?
        }

        tables!(@storage $($number $table $kind<$key, $record>)+);
        $(tables!(@writer $owner $table $kind<$key, $record> $(
            $($owner.$index = |$($index_param),+| $index_entries;)*
            $($owner.$extended = |$($extend_param),+| $extend_entries;)*
            $(ledger.$account = |$($charge_param),+| $charge_entries;)*
        )?);)+
    };

    // Hashing and snapshots.
    (@storage $($number:literal $table:ident $kind:ident<$key:ty, $record:ty>)+) => {
        use berth_types::encoding::hash::TableHash;
        use berth_types::encoding::stored::{self, Stored as _};

        impl OwnTables {
            pub(crate) const NUMBERS: &[u64] = &[$($number),+];

            pub(crate) fn new() -> OwnTables {
                OwnTables { $($table: $kind::new($number),)+ }
            }

            pub(crate) fn hashes(&self) -> impl IntoIterator<Item = TableHash> {
                [$(self.$table.hash()),+]
            }

            pub(crate) fn recompute_hashes(&self) -> impl IntoIterator<Item = TableHash> {
                [$({
                    let mut sum = TableHash::new($number);
                    self.$table.iter().for_each(|(key, record)| sum.insert(&key, record));
                    sum
                }),+]
            }

            pub(crate) fn records(&self) -> u64 {
                0 $(+ self.$table.len() as u64)+
            }

            pub(crate) fn writers(&self) -> Vec<$crate::store::NextRecord<'_>> {
                vec![$({
                    let mut records = self.$table.iter();
                    Box::new(move |to| {
                        let Some((key, record)) = records.next() else { return false };
                        to.number($number);
                        key.write(to);
                        record.write(to);
                        true
                    })
                }),+]
            }

            /// Reads a record of the table with this number, which must be one of [`Self::NUMBERS`].
            pub(crate) fn read_record(
                &mut self,
                number: u64,
                from: &mut stored::Reader<'_>,
            ) -> Result<(), stored::Error> {
                match number {
                    $($number => self.$table.read_record(from),)+
                    _ => unreachable!("table {number} belongs to another subsystem"),
                }
            }

            #[cfg(test)]
            pub(crate) fn sample(from: &mut stored::sampled::Random) -> OwnTables {
                let mut tables = OwnTables::new();
                $(for _ in 0..from.below(4) {
                    let record: ($key, $record) = stored::sampled::Sampled::sample(from);
                    let bytes = stored::write(&record, u32::MAX);
                    // Ignore the error for a random key that is a duplicate.
                    let _ = tables.$table.read_record(&mut stored::Reader::new(&bytes));
                })+
                tables
            }
        }

        impl OwnIndexes {
            /// Adds the entries of all records to the declared indexes and to the ledger.
            pub(crate) fn derive(state: &mut $crate::State) {
                $($table::derive(state);)+
            }
        }
    };

    // The functions that write one table.
    (@writer $owner:ident $table:ident $kind:ident<$key:ty, $record:ty> $(
        $part:ident.$target:ident =
            |$key_param:pat_param, $record_param:pat_param $(, $state_param:pat_param)?| $entries:expr;
    )*) => {
        #[allow(unused, reason = "not every table needs every operation, or has an index")]
        pub(super) mod $table {
            use std::borrow::Borrow;

            use super::*;
            use $crate::State;
            use $crate::store::Derived as _;

            type Table = $kind<$key, $record>;
            const IS_INDEXED: bool = !<[&str]>::is_empty(&[$(stringify!($target)),*]);

            fn table(state: &mut State) -> &mut Table {
                &mut state.tables.$owner.$table
            }

            /// Makes a change to one record, and replaces its entries in the indexes and the ledger.
            fn write<R>(state: &mut State, key: &$key, change: impl FnOnce(&mut Table) -> R) -> R {
                if !IS_INDEXED {
                    return change(table(state));
                }

                // For each index, a variable of its name keeps its closure and the entries before the change.
                let before = state.tables.$table().peek(key);
                $(
                    let entries = |$key_param: &$key, $record_param: &$record, state: &State| {
                        $(let $state_param = state;)?
                        $entries
                    };
                    let $target = (entries, before.map(|record| entries(key, record, state)));
                )*

                let result = change(table(state));

                let after = state.tables.$table().peek(key);
                $(
                    let (entries, old) = $target;
                    let new = after.map(|record| entries(key, record, state));
                    state.index.$part.$target.replace_entries(&state.index.quotas, old, new);
                )*
                result
            }

            pub(super) fn derive(state: &mut State) {
                if !IS_INDEXED || state.tables.$table().is_empty() {
                    return;
                }

                for (key, record) in state.tables.$table().iter() {
                    let key: &$key = key.borrow();
                    $({
                        let $key_param = key;
                        let $record_param = record;
                        $(let $state_param = &*state;)?
                        let entries = $entries;
                        state.index.$part.$target.add_entries(&state.index.quotas, entries);
                    })*
                }
            }

            /// Applies `change` to every record. Unchanged records stay shared with older views.
            pub(crate) fn rewrite(state: &mut State, change: impl Fn(&mut $record)) {
                for (key, record) in table(state).clone().iter() {
                    let mut changed = <$record>::clone(record);
                    change(&mut changed);
                    if changed != *record {
                        update(state, key, |record| *record = changed);
                    }
                }
            }

            pub(crate) fn clear(state: &mut State) {
                for (key, _) in table(state).clone().iter() {
                    remove(state, key);
                }
            }

            tables!(@operations $kind<$key, $record>);
        }
    };

    (@operations HotTable<$key:ty, $record:ty>) => {
        pub(crate) fn insert(state: &mut State, key: $key, record: $record) {
            write(state, &key, |table| table.insert(key, record));
        }

        tables!(@changes $key, $record, R);
    };

    (@operations ColdTable<$key:ty, $record:ty>) => {
        pub(crate) fn insert(state: &mut State, key: $key, record: $record) -> Option<$record> {
            write(state, &<$key>::clone(&key), |table| table.insert(key, record))
        }

        tables!(@changes &$key, $record, Option<R>);
    };

    (@changes $key:ty, $record:ty, $result:ty) => {
        pub(crate) fn update<R>(state: &mut State, key: $key, change: impl FnOnce(&mut $record) -> R) -> $result {
            write(state, key.borrow(), |table| table.update(key, change))
        }

        /// Like `update`, for a frequent change to fields that no index or charge depends on. It saves computing
        /// entries that allocate, such as a name.
        pub(crate) fn update_unindexed<R>(
            state: &mut State,
            key: $key,
            change: impl FnOnce(&mut $record) -> R,
        ) -> $result {
            table(state).update(key, change)
        }

        pub(crate) fn remove(state: &mut State, key: $key) -> Option<$record> {
            write(state, key.borrow(), |table| table.remove(key))
        }
    };
}

pub(crate) use tables;
