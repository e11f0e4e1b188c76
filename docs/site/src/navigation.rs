//! The navigation. It is the headings and links of `docs/README.md`, after its introduction.

use crate::link::{self, HOME, Target};
use crate::page::{Page, Section};

pub(crate) struct Navigation<'a> {
    pub(crate) groups: Vec<Group<'a>>,
}

pub(crate) struct Group<'a> {
    pub(crate) heading: &'a str,
    /// Labels and paths.
    pub(crate) entries: Vec<(&'a str, &'a str)>,
}

impl<'a> Navigation<'a> {
    pub(crate) fn of(pages: &'a [Page]) -> Self {
        let home = pages.iter().filter(|page| page.path == HOME);
        Navigation { groups: home.flat_map(|page| &page.sections).skip(1).map(Group::of).collect() }
    }

    pub(crate) fn label(&self, path: &str) -> Option<&'a str> {
        let mut entries = self.groups.iter().flat_map(|group| &group.entries);
        entries.find(|(_, listed)| *listed == path).map(|(label, _)| *label)
    }

    /// The path of the entry that leads to a page: its own, or that of its folder.
    pub(crate) fn entry_for(&self, page: &Page) -> Option<String> {
        [page.path.clone(), link::index_beside(&page.path)]
            .into_iter()
            .find(|path| self.label(path).is_some())
    }
}

impl<'a> Group<'a> {
    fn of(section: &'a Section) -> Self {
        let entries = section.links.iter().filter_map(|(label, target)| match target {
            Target::Site(path) => Some((label.as_str(), path.as_str())),
            Target::Repository(_) | Target::Web(_) => None,
        });
        Group { heading: &section.heading, entries: entries.collect() }
    }
}
