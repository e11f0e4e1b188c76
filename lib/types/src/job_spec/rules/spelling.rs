//! Finds the name that a misspelled one was meant to be, by optimal string alignment distance.

use std::collections::BTreeMap;

use strsim::osa_distance;

use crate::job_spec::scope_of;

/// Once this many pairs of task names have been compared for one spec, typos get no more suggestions. Comparing each
/// unknown name with all tasks would take quadratic time.
const COMPARISONS_MAX: usize = 20_000;

/// Returns the candidate with the smallest edit distance to `word`, if it is close enough to be a likely
/// typo.
pub fn nearest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let plain = normalize(word);
    let allowed = match plain.chars().count() {
        0 | 1 => 0,
        2..=4 => 1,
        5..=8 => 2,
        _ => 3,
    };
    candidates
        .into_iter()
        .map(|candidate| (normalize(candidate), candidate))
        .map(|(simple, candidate)| (osa_distance(&plain, &simple), !simple.starts_with(&plain), candidate))
        .filter(|&(distance, ..)| distance <= allowed)
        .min_by_key(|&(distance, no_prefix, _)| (distance, no_prefix))
        .map(|(.., candidate)| candidate)
}

/// Lowercases `word` and removes separators, since case and separators account for most misspelled keys.
pub fn normalize(word: &str) -> String {
    word.chars().take(100).filter(|c| !matches!(c, '_' | '-' | '.')).flat_map(char::to_lowercase).collect()
}

/// The full names of a job's tasks, indexed for suggestions.
#[derive(Debug, Default)]
pub struct TaskNames<'a> {
    all: Vec<&'a str>,
    /// The members of groups, by their names without one or more of the outer groups.
    by_short_name: BTreeMap<&'a str, &'a str>,
    by_normalized_name: BTreeMap<String, &'a str>,
    comparisons: usize,
}

impl<'a> TaskNames<'a> {
    pub fn new(names: impl IntoIterator<Item = &'a str>) -> TaskNames<'a> {
        let mut index = TaskNames::default();
        for name in names {
            index.all.push(name);
            index.by_normalized_name.entry(normalize(name)).or_insert(name);
            for (dot, _) in name.match_indices('.') {
                index.by_short_name.entry(&name[dot + 1..]).or_insert(name);
            }
        }
        index
    }

    /// Suggests a task for a `name` that means none in the task `reader`: one of another group, or one that is spelled
    /// similarly.
    pub fn suggest(&mut self, reader: &str, name: &str) -> Option<&'a str> {
        if let Some(&member) = self.by_short_name.get(name) {
            return Some(member);
        }

        // Within a group, its members go by their short names.
        let prefix = scope_of(reader).map(|scope| format!("{scope}.")).unwrap_or_default();
        let shorten = |full: &'a str| full.strip_prefix(prefix.as_str()).unwrap_or(full);

        for spelling in [normalize(&format!("{prefix}{name}")), normalize(name)] {
            if let Some(&full) = self.by_normalized_name.get(&spelling) {
                return Some(shorten(full));
            }
        }

        if self.comparisons >= COMPARISONS_MAX {
            return None;
        }
        self.comparisons += self.all.len();
        nearest(name, self.all.iter().copied().map(shorten))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_fixes_for_typos_and_case() {
        let candidates = ["timeout", "max_attempts", "cpu", "after"];
        assert_eq!(nearest("tiemout", candidates), Some("timeout"));
        assert_eq!(nearest("maxAttempts", candidates), Some("max_attempts"));
        assert_eq!(nearest("afterr", candidates), Some("after"));
        assert_eq!(nearest("memory", candidates), None);
        assert_eq!(nearest("", candidates), None);
    }

    #[test]
    fn suggests_a_name_that_works_in_the_reader() {
        let mut names = TaskNames::new(["eu.load-orders", "report", "us.fetch"]);
        assert_eq!(names.suggest("report", "fetch"), Some("us.fetch"));
        assert_eq!(names.suggest("report", "eu.load_orders"), Some("eu.load-orders"));
        assert_eq!(names.suggest("eu.check", "load_orders"), Some("load-orders"));
        assert_eq!(names.suggest("eu.check", "laod-orders"), Some("load-orders"));
        assert_eq!(names.suggest("eu.check", "zebra"), None);
    }

    #[test]
    fn comparisons_are_linear_in_the_number_of_misspelled_names() {
        const TASKS: usize = 5_000;
        let all = Vec::from_iter((0..TASKS).map(|number| format!("load-{number}")));
        let mut names = TaskNames::new(all.iter().map(String::as_str));

        for name in &all {
            assert_eq!(names.suggest("report", &name.replace('-', "_")), Some(name.as_str()));
        }
        assert_eq!(names.comparisons, 0);

        assert_eq!(names.suggest("report", "laod-1234"), Some("load-1234"));
        for number in 0..TASKS {
            names.suggest("report", &format!("laod-{number}"));
        }
        assert!(names.comparisons < COMPARISONS_MAX + TASKS, "{}", names.comparisons);
    }
}
