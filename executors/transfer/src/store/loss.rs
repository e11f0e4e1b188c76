//! Names the properties of an object, and what a destination does not keep of them.

use std::fmt;

use super::Entry;

/// One property of an object, or a group of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Property {
    /// A standard HTTP header, such as `content-type`.
    Header(&'static str),
    Metadata,
    MetadataEntry(String),
    Tags,
    Tag(String),
    Tier,
    BlobType,
}

/// Something that a source has and its copy lacks. It is displayed as a noun.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Loss {
    Property(Property),
    /// A tier that the destination lacks or refuses.
    Tier(String),
    /// All tags, because the destination refuses them.
    RefusedTags,
    /// Something that verification does not compare, such as `extended attributes`.
    Other(String),
}

impl Loss {
    /// Returns the losses of a copy that keeps only the content of `source`.
    pub(crate) fn all_properties(source: &Entry) -> Vec<Loss> {
        source.properties.names(&source.path).into_iter().map(Loss::Property).collect()
    }

    /// Returns `true` if this loss explains why `property` differs in the copy.
    pub(crate) fn covers(&self, property: &Property) -> bool {
        match (self, property) {
            (Loss::Property(Property::Metadata), Property::MetadataEntry(_))
            | (Loss::Property(Property::Tags) | Loss::RefusedTags, Property::Tag(_))
            | (Loss::Tier(_), Property::Tier) => true,
            (Loss::Property(lost), _) => lost == property,
            _ => false,
        }
    }
}

impl fmt::Display for Property {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Property::Header(name) => f.write_str(&name.replace('-', " ")),
            Property::Metadata => f.write_str("metadata"),
            Property::MetadataEntry(name) => write!(f, "metadata `{name}`"),
            Property::Tags => f.write_str("tags"),
            Property::Tag(key) => write!(f, "tags with the key `{key}`"),
            Property::Tier => f.write_str("tier"),
            Property::BlobType => f.write_str("blob type"),
        }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Loss::Property(property) => property.fmt(f),
            Loss::Tier(tier) => write!(f, "tier {tier}"),
            Loss::RefusedTags => f.write_str("tags (the destination refuses them)"),
            Loss::Other(name) => f.write_str(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Properties;

    #[test]
    fn loss_of_one_entry_excuses_no_other() {
        let with = |entries: &[(&str, &str)]| Properties {
            metadata: entries.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
            ..Properties::default()
        };
        let source = with(&[("Cost-Center", "7"), ("a", "1"), ("b", "2")]);
        let swapped = with(&[("cost_center", "7"), ("a", "2"), ("b", "1")]);
        let [a, b] = ["a", "b"].map(|name| Property::MetadataEntry(name.into()));
        assert_eq!(source.missing_in(&swapped, "f"), [a.clone(), b.clone()]);
        assert!(!Loss::Property(a).covers(&b));
        assert!(Loss::Property(Property::Metadata).covers(&b));
    }
}
