/// The place of an entry in the log. Once the entry is committed, the id names it for ever.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct EntryId {
    /// The raft term in which the entry was proposed.
    pub term: u64,
    /// The position in the log, counted from 1.
    pub index: u64,
}
