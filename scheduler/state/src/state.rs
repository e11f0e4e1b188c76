//! The cluster state: replicated tables, and an index derived from them.

use berth_types::encoding::hash;
use berth_types::encoding::stored::{Error, Reader};
use berth_types::model::{Header, STOP_AFTER_S};
use berth_types::time::Timestamp;

use crate::cluster;
use crate::store::{Ledger, Limits, NextRecord, QuotaTree};

/// Assembles the tables and the index from those of the subsystems.
macro_rules! assemble {
    ($($owner:ident),+) => {
        /// The replicated tables: everything that is stored in a snapshot and covered by the state hash.
        #[derive(Debug, Clone)]
        pub struct Tables {
            pub header: Header,
            $(pub(crate) $owner: crate::$owner::OwnTables,)+
        }

        /// Secondary indexes derived from the tables. They are never replicated, hashed or stored.
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        pub struct Index {
            /// Resources allocated to live attempts, by tenant.
            pub quotas: QuotaTree,
            /// What each tenant holds of the state.
            pub(crate) ledger: Ledger,
            $(pub(crate) $owner: crate::$owner::OwnIndexes,)+
        }

        impl Tables {
            /// Returns the tables of a cluster before its first entry.
            pub fn new() -> Tables {
                let header = Header {
                    cluster_epoch: 1,
                    feature_level: berth_types::encoding::level::BASE,
                    stop_after_s: STOP_AFTER_S,
                    ..Header::default()
                };
                Tables { header, $($owner: crate::$owner::OwnTables::new(),)+ }
            }

            pub fn hash(&self) -> u128 {
                hash::of_state(std::iter::empty()$(.chain(self.$owner.hashes()))+, &self.header)
            }

            /// Recomputes [`Tables::hash`] from all records.
            pub(crate) fn recompute_hash(&self) -> u128 {
                hash::of_state(std::iter::empty()$(.chain(self.$owner.recompute_hashes()))+, &self.header)
            }

            /// The number of records in all tables.
            pub(crate) fn records(&self) -> u64 {
                0 $(+ self.$owner.records())+
            }

            /// Returns a writer function for each table. Each call to a writer encodes the table number and
            /// the table's next record.
            pub(crate) fn writers(&self) -> impl Iterator<Item = NextRecord<'_>> {
                [$(self.$owner.writers()),+].into_iter().flatten()
            }

            /// Generates a few random records for each table.
            #[cfg(test)]
            pub(crate) fn sample(from: &mut berth_types::encoding::stored::sampled::Random) -> Tables {
                let header = berth_types::encoding::stored::sampled::Sampled::sample(from);
                Tables { header, $($owner: crate::$owner::OwnTables::sample(from),)+ }
            }

            /// Reads a record of the table with this number.
            pub(crate) fn read_record(&mut self, number: u64, from: &mut Reader<'_>) -> Result<(), Error> {
                $(if crate::$owner::OwnTables::NUMBERS.contains(&number) {
                    return self.$owner.read_record(number, from);
                })+
                Err(Error::Unknown { of: "the list of tables", number })
            }
        }

        fn derive_declared_indexes(state: &mut State) {
            $(crate::$owner::OwnIndexes::derive(state);)+
        }

        #[test]
        fn table_numbers_are_consecutive() {
            // Snapshots use the lower numbers as markers.
            const FIRST_TABLE: u64 = 2;

            let mut numbers = [$(crate::$owner::OwnTables::NUMBERS),+].concat();
            numbers.sort_unstable();

            let consecutive: Vec<u64> = (FIRST_TABLE..).take(numbers.len()).collect();
            assert_eq!(numbers, consecutive);
        }
    };
}

assemble!(store, cluster, runs, notifications, triggers, lineage, services, recovery);

impl Default for Tables {
    fn default() -> Self {
        Tables::new()
    }
}

/// The state of a cluster after a log entry. Clones are cheap and are unaffected by later changes, so readers
/// and snapshots work on clones.
#[derive(Debug, Clone)]
pub struct State {
    pub(crate) tables: Tables,
    pub(crate) index: Index,
    pub(crate) limits: Limits,
    /// See [`State::mark_as_trial`]. It is not replicated, so `apply` must not read it.
    pub(crate) is_marked_as_trial: bool,
}

impl State {
    /// Returns the state of a cluster before its first entry. It contains the default tenant, so that jobs
    /// can be submitted without any setup.
    pub fn new() -> State {
        let mut state = State::from_tables(Tables::new());
        cluster::add_default_tenant(&mut state);
        state
    }

    /// Builds a state from its tables by deriving the index.
    pub fn from_tables(tables: Tables) -> State {
        let mut state =
            State { tables, index: Index::default(), limits: Limits::PRODUCTION, is_marked_as_trial: false };
        state.rebuild_index();
        state
    }

    /// Derives the index from the tables.
    pub(crate) fn rebuild_index(&mut self) {
        // Charges add up along the tenant tree, so that comes first.
        let resources =
            self.tables.resources().iter().map(|(handle, name)| (name.clone(), *handle)).collect();
        self.index = Index { quotas: QuotaTree::from_tables(&self.tables, &resources), ..Index::default() };
        derive_declared_indexes(self);

        // These are not declared with a table, so they are derived explicitly.
        self.index.count_resource_users(&self.tables);
        self.index.derive_run_joins(&self.tables);
        self.index.derive_links(&self.tables);
        for (job, _) in self.tables.services().iter() {
            self.index.charge_stable_spec(&self.tables, *job);
        }
    }

    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    pub fn index(&self) -> &Index {
        &self.index
    }

    /// Returns the cluster time of the latest applied command.
    pub fn time(&self) -> Timestamp {
        self.tables.header.time
    }

    /// Returns a hash of all tables, which is identical on all members after the same entry.
    pub fn hash(&self) -> u128 {
        self.tables.hash()
    }
}

impl Default for State {
    fn default() -> Self {
        State::new()
    }
}

/// Write access to any table, for building fixtures. It bypasses the indexes, which [`State::from_tables`] derives.
#[derive(Debug)]
pub struct Fixture<'a>(pub &'a mut Tables);
