//! Segment file names, such as `1a0f3c9e2d4b7a61.output.acme@0000000000000003.zst`.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};

/// The number of low bits of a segment ID that are random, so that servers can create segments without
/// coordination.
const RANDOM_BITS: u32 = 20;

/// A segment ID. IDs sort by creation time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct SegmentId(pub u64);

/// Segments that share a retention limit. Each tenant has two groups, so that a flood of task output cannot
/// evict its events. The string is a [`tenant_key`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RetentionGroup {
    /// This tenant's task output.
    Output(String),
    /// This tenant's events and audit events, or the cluster's if the key is empty.
    History(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentName {
    pub id: SegmentId,
    pub group: RetentionGroup,
}

/// Returns `NAME@ID`, under which a tenant's logs are stored. A later tenant of the same name has another ID.
pub fn tenant_key(name: &str, id: impl fmt::Display) -> String {
    format!("{name}@{id}")
}

/// Returns the name and the ID in a [`tenant_key`].
pub(crate) fn split_tenant_key(key: &str) -> (&str, &str) {
    key.split_once('@').unwrap_or((key, ""))
}

impl SegmentId {
    pub(crate) fn new(created_ms: u64, random: u64) -> SegmentId {
        SegmentId(created_ms << RANDOM_BITS | random >> (u64::BITS - RANDOM_BITS))
    }

    pub(crate) fn created_ms(self) -> u64 {
        self.0 >> RANDOM_BITS
    }
}

impl RetentionGroup {
    pub fn tenant_key(&self) -> &str {
        let (RetentionGroup::Output(key) | RetentionGroup::History(key)) = self;
        key
    }

    /// Returns the tenant's name.
    pub fn tenant(&self) -> &str {
        split_tenant_key(self.tenant_key()).0
    }

    /// Returns the tenant's ID, which is empty for the cluster's history.
    pub fn tenant_id(&self) -> &str {
        split_tenant_key(self.tenant_key()).1
    }
}

impl SegmentName {
    /// Parses a file name, or returns `None` if it is not a segment name. A valid name cannot escape its
    /// directory.
    pub fn parse(text: &str) -> Option<SegmentName> {
        let [id, group, tenant, "zst"] = text.split('.').collect::<Vec<_>>()[..] else { return None };
        let group = match group {
            "output" => RetentionGroup::Output(tenant.to_owned()),
            "history" => RetentionGroup::History(tenant.to_owned()),
            _ => return None,
        };
        let name = SegmentName { id: SegmentId(u64::from_str_radix(id, 16).ok()?), group };
        (!tenant.contains('/') && name.to_string() == text).then_some(name)
    }

    /// Lists the segments in a directory.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn list(dir: &Path) -> io::Result<Vec<SegmentName>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            names.extend(entry?.file_name().to_str().and_then(SegmentName::parse));
        }
        Ok(names)
    }

    pub fn path(&self, dir: &Path) -> PathBuf {
        dir.join(self.to_string())
    }

    pub(crate) fn list_path(&self, dir: &Path) -> PathBuf {
        self.path(dir).with_extension("list")
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.group {
            RetentionGroup::Output(tenant) => write!(f, "{:016x}.output.{tenant}.zst", self.id.0),
            RetentionGroup::History(tenant) => write!(f, "{:016x}.history.{tenant}.zst", self.id.0),
        }
    }
}
