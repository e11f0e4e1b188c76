//! Determines which paths an update changes, from its field mask or from the fields that it sets (AIP-134).

use std::collections::{BTreeMap, BTreeSet};

use berth_types::command::UpdateMask;
use berth_types::name::NameKind;
use berth_types::resources::NamedResources;

use super::field::{check_len, check_name, check_text};
use super::{Error, ErrorKind};
use crate::FieldMask;

const PATHS_MAX: usize = 256;
const PATH_BYTES_MAX: usize = 256;

/// The fields that an update can change, and which of them a request sets.
#[derive(Debug, Default)]
pub(super) struct Fields {
    known: Vec<&'static str>,
    maps: Vec<&'static str>,
    /// The maps whose keys are resource names.
    resource_maps: Vec<&'static str>,
    set: BTreeSet<String>,
}

impl Fields {
    /// Adds a field that is replaced as a whole.
    pub(super) fn value(mut self, path: &'static str, is_set: bool) -> Fields {
        self.known.push(path);
        if is_set {
            self.set.insert(path.to_owned());
        }
        self
    }

    /// Adds a map, in which each key has its own path.
    pub(super) fn map<V>(mut self, path: &'static str, map: &BTreeMap<String, V>) -> Fields {
        self.known.push(path);
        self.maps.push(path);
        self.set.extend(map.keys().map(|key| format!("{path}.{key}")));
        self
    }

    /// Adds a map whose keys are resource names.
    pub(super) fn resources(mut self, path: &'static str, amounts: &NamedResources) -> Fields {
        self.resource_maps.push(path);
        self.map(path, amounts)
    }

    /// Returns the paths of `mask`, or those that are set if it has none.
    pub(super) fn resolve(self, mask: Option<&FieldMask>) -> Result<UpdateMask, Error> {
        let Some(mask) = mask.filter(|mask| !mask.paths.is_empty()) else {
            return Ok(UpdateMask { paths: self.set });
        };
        check_len(mask.paths.len(), PATHS_MAX, "update_mask")?;

        // The name identifies the object. Tools that derive a mask from a message include it.
        let paths = mask.paths.iter().filter(|path| *path != "name");
        let paths = paths.map(|path| self.parse_path(path)).collect::<Result<BTreeSet<_>, _>>()?;
        Ok(if paths.contains("*") { UpdateMask::all() } else { UpdateMask { paths } })
    }

    fn parse_path(&self, path: &str) -> Result<String, Error> {
        check_text(path, PATH_BYTES_MAX, "update_mask")?;
        if path == "*" || self.known.contains(&path) {
            return Ok(path.to_owned());
        }

        for map in &self.maps {
            let Some(key) = path.strip_prefix(*map).and_then(|rest| rest.strip_prefix('.')) else { continue };
            // AIP-161 has a wildcard for all keys, and quotes a key with backticks.
            if key == "*" {
                return Ok((*map).to_owned());
            }
            let key = key.trim_matches('`');
            if self.resource_maps.contains(map) {
                check_name(key, NameKind::Resource, "update_mask")?;
            }
            if !key.is_empty() {
                return Ok(format!("{map}.{key}"));
            }
        }

        let message = format!("unknown path `{path}`: expected `*` or one of {}", self.known.join(", "));
        Err(Error::at("update_mask", ErrorKind::Custom(message)))
    }
}
