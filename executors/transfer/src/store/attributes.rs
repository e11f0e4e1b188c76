//! What a local file system keeps about an entry besides its mode, owner and time: extended attributes, ACLs, hard
//! links and holes (`docs/design/transfers.md#file-attributes`).
//!
//! A backup records them, and a restore to a disk recreates them. Every other transfer reports their loss.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use serde::{Deserialize, Serialize};

use super::acl::{self, Acl};

/// The extended attribute with the capabilities of a program (see `capabilities(7)`).
const CAPABILITIES: &str = "security.capability";
/// The bytes that are percent-encoded in a name, besides those outside ASCII.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// The attributes of one entry.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Attributes {
    /// The extended attributes, including ACLs. Names are percent-encoded, and values are in Base64.
    #[serde(rename = "extended", skip_serializing_if = "BTreeMap::is_empty")]
    extended: BTreeMap<String, String>,
    /// If the file has several names, a value that they share and that no other entry of the listing has.
    #[serde(rename = "link", skip_serializing_if = "Option::is_none")]
    pub link: Option<String>,
    /// True if the file has holes.
    #[serde(rename = "sparse", skip_serializing_if = "std::ops::Not::not")]
    pub is_sparse: bool,
}

/// The kinds of extended attribute that messages tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    Plain,
    Acl,
    Capabilities,
    /// An attribute that a security module such as SELinux gives to every new file, by the policy of its host.
    Label,
}

impl Class {
    pub(crate) const ALL: [Class; 4] = [Class::Plain, Class::Acl, Class::Capabilities, Class::Label];

    pub(crate) fn of(name: &[u8]) -> Class {
        if name == acl::ACCESS.as_bytes() || name == acl::DEFAULT.as_bytes() {
            Class::Acl
        } else if name == CAPABILITIES.as_bytes() {
            Class::Capabilities
        } else if name.starts_with(b"security.") {
            Class::Label
        } else {
            Class::Plain
        }
    }

    pub(crate) fn noun(self) -> &'static str {
        match self {
            Class::Plain => "extended attributes",
            Class::Acl => "ACL",
            Class::Capabilities => "capabilities",
            Class::Label => "security labels",
        }
    }
}

impl Attributes {
    /// The maximum [size](Attributes::size) of the attributes of one entry.
    pub(crate) const MAX_SIZE: usize = 128 << 10;

    pub fn is_empty(&self) -> bool {
        *self == Attributes::default()
    }

    /// Returns the approximate length of the encoded attributes, in bytes.
    pub(crate) fn size(&self) -> usize {
        let extended: usize = self.extended.iter().map(|(name, value)| name.len() + value.len()).sum();
        extended + self.link.as_ref().map_or(0, String::len)
    }

    /// Adds an extended attribute. Returns `false` if there is no room for it.
    pub(crate) fn insert(&mut self, name: &[u8], value: &[u8]) -> bool {
        let name = percent_encode(name, ESCAPED).to_string();
        let value = BASE64.encode(value);
        if self.size() + name.len() + value.len() > Attributes::MAX_SIZE {
            return false;
        }

        self.extended.insert(name, value);
        true
    }

    /// Returns the names and values of the extended attributes. A value that is not valid Base64 is left out.
    pub(crate) fn extended(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> + '_ {
        self.extended.iter().filter_map(|(name, value)| {
            Some((percent_decode_str(name).collect(), BASE64.decode(value).ok()?))
        })
    }

    /// Returns the access ACL.
    pub(crate) fn acl(&self) -> Option<Acl> {
        Acl::parse(&BASE64.decode(self.extended.get(acl::ACCESS)?).ok()?)
    }

    /// Removes the access ACL.
    pub(crate) fn remove_acl(&mut self) {
        self.extended.remove(acl::ACCESS);
    }

    /// Returns `true` if `copy` has the same extended attributes of every class.
    pub(crate) fn are_kept_in(&self, copy: &Attributes) -> bool {
        Class::ALL.into_iter().all(|class| self.is_kept_in(copy, class))
    }

    fn of_class(&self, class: Class) -> impl Iterator<Item = (&String, &String)> {
        self.extended.iter().filter(move |(name, _)| Class::of(name.as_bytes()) == class)
    }

    /// Returns `true` if `copy` has the same extended attributes of one class. It may have additional labels.
    pub(crate) fn is_kept_in(&self, copy: &Attributes, class: Class) -> bool {
        if class == Class::Label {
            return self.of_class(class).all(|(name, value)| copy.extended.get(name) == Some(value));
        }
        self.of_class(class).eq(copy.of_class(class))
    }

    /// Returns the classes of the extended attributes, except for labels, which belong to their host.
    pub(crate) fn classes(&self) -> impl Iterator<Item = Class> + '_ {
        Class::ALL
            .into_iter()
            .filter(|class| *class != Class::Label && self.of_class(*class).next().is_some())
    }

    /// Names what is lost in a copy that has none of these attributes. Holes read like the zeros that replace them,
    /// so they do not count.
    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> + '_ {
        self.classes().map(Class::noun).chain(self.link.is_some().then_some("hard links"))
    }
}
