//! POSIX access control lists (see `acl(5)`), in the form in which Linux presents them as extended attributes.
//!
//! The group bits in the mode of a file with an ACL are not the rights of its group. They are the *mask*, which
//! limits the rights of that group and of all named users and groups.

/// The extended attribute with the ACL that controls access to a file or directory.
pub(crate) const ACCESS: &str = "system.posix_acl_access";
/// The extended attribute with the ACL that the new entries of a directory inherit.
pub(crate) const DEFAULT: &str = "system.posix_acl_default";

const VERSION: [u8; 4] = 2u32.to_le_bytes();
/// A rule has a tag and permissions of two bytes each, and an ID of four, all little-endian.
const RULE_LEN: usize = 8;
const ALL_PERMISSIONS: u8 = 0o7;

const OWNER: u8 = 0x01;
const NAMED_USER: u8 = 0x02;
const GROUP: u8 = 0x04;
const NAMED_GROUP: u8 = 0x08;
const MASK: u8 = 0x10;
const OTHERS: u8 = 0x20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Acl(Vec<Rule>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Rule {
    tag: u8,
    permissions: u8,
    id: [u8; 4],
}

impl Acl {
    /// Parses the value of an extended attribute. The kernel checks the rules themselves when they are set.
    pub(crate) fn parse(value: &[u8]) -> Option<Acl> {
        let rule = |bytes: &[u8]| match *bytes {
            [tag, 0, permissions @ 0..=ALL_PERMISSIONS, 0, a, b, c, d] => {
                Some(Rule { tag, permissions, id: [a, b, c, d] })
            }
            _ => None,
        };
        value.strip_prefix(&VERSION)?.chunks(RULE_LEN).map(rule).collect::<Option<_>>().map(Acl)
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = VERSION.to_vec();
        for Rule { tag, permissions, id } in &self.0 {
            bytes.extend([*tag, 0, *permissions, 0]);
            bytes.extend(id);
        }
        bytes
    }

    fn permissions(&self, tag: u8) -> Option<u32> {
        self.0.iter().find(|rule| rule.tag == tag).map(|rule| rule.permissions.into())
    }

    /// Returns the rights of the rules with a tag, as the mask limits them.
    fn effective(&self, tag: u8) -> impl Iterator<Item = u32> + '_ {
        let mask = self.permissions(MASK).unwrap_or(0o7);
        self.0.iter().filter(move |rule| rule.tag == tag).map(move |rule| u32::from(rule.permissions) & mask)
    }

    /// Returns the mode that grants no user more without this ACL than `mode` does with it.
    ///
    /// A rule can also take rights away. Without the ACL, a named user counts as a member of the group or as one of
    /// the others, and so neither class may keep a right that this user lacked.
    pub(crate) fn narrow(&self, mode: u32) -> u32 {
        let shared = |tag| self.effective(tag).fold(0o7, |shared, rights| shared & rights);
        let group = shared(GROUP) & shared(NAMED_USER);
        let others = shared(NAMED_USER) & shared(NAMED_GROUP);
        mode & (!0o077 | group << 3 | others)
    }

    /// Returns the mode that a file has while it has this ACL. It is the inverse of [`Acl::narrow`].
    pub(crate) fn widen(&self, mode: u32) -> u32 {
        let mask = self.permissions(MASK).or(self.permissions(GROUP)).unwrap_or(0);
        mode & !0o077 | mask << 3 | self.permissions(OTHERS).unwrap_or(0)
    }

    /// Returns `true` if the file's group has all of `permissions`.
    pub(crate) fn admits_group(&self, permissions: u32) -> bool {
        self.effective(GROUP).any(|rights| rights & permissions == permissions)
    }

    /// Returns `true` if a named user or group has all of `permissions`.
    pub(crate) fn admits_named(&self, permissions: u32) -> bool {
        let mut named = self.effective(NAMED_USER).chain(self.effective(NAMED_GROUP));
        named.any(|rights| rights & permissions == permissions)
    }

    /// Returns `true` if both have the same rules for named users and groups.
    pub(crate) fn has_same_names(&self, other: &Acl) -> bool {
        let is_named = |rule: &&Rule| matches!(rule.tag, NAMED_USER | NAMED_GROUP | MASK);
        self.0.iter().filter(is_named).eq(other.0.iter().filter(is_named))
    }

    /// Lets the owner read and write.
    pub(crate) fn open_to_owner(&mut self) {
        self.0.iter_mut().filter(|rule| rule.tag == OWNER).for_each(|rule| rule.permissions |= 0o6);
    }

    /// Leaves the file's group only the rights that its members have anyway, for a copy that has another group.
    pub(crate) fn close_to_group(&mut self) {
        let outsiders = self.0.iter().filter(|rule| matches!(rule.tag, NAMED_GROUP | OTHERS));
        let shared = outsiders.fold(ALL_PERMISSIONS, |shared, rule| shared & rule.permissions);
        self.0.iter_mut().filter(|rule| rule.tag == GROUP).for_each(|rule| rule.permissions &= shared);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every combination of rights is compared with the access check algorithm of `acl(5)`.
    #[test]
    fn narrowed_mode_grants_nobody_more_than_the_acl() {
        for bits in 0..1u32 << 15 {
            let [user, group, named_group, mask, others] = [0, 3, 6, 9, 12].map(|shift| bits >> shift & 0o7);
            let rules = [
                (OWNER, 0o6),
                (NAMED_USER, user),
                (GROUP, group),
                (NAMED_GROUP, named_group),
                (MASK, mask),
                (OTHERS, others),
            ];
            let rule =
                |(tag, rights): (u8, u32)| Rule { tag, permissions: rights.try_into().unwrap(), id: [0; 4] };
            let acl = Acl(rules.map(rule).to_vec());
            let mode = 0o2600 | mask << 3 | others;

            let narrowed = acl.narrow(mode);
            for granted in [user & mask, group & mask] {
                assert_eq!(narrowed >> 3 & 0o7 & !granted, 0, "{acl:?}");
            }
            for granted in [user & mask, named_group & mask, others] {
                assert_eq!(narrowed & 0o7 & !granted, 0, "{acl:?}");
            }
            assert_eq!(acl.widen(narrowed), mode);
            assert_eq!(Acl::parse(&acl.to_bytes()), Some(acl));
        }
    }
}
