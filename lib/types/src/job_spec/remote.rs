//! Jobs that another system runs. A node starts them and looks after them by requests over HTTP.

use super::{Cause, Retry, Transfer};
use crate::encoding::canonical::canonical;
use crate::job_spec::template::Template;

/// Stands for the name of the job elsewhere, which no other one has.
const KEY: &str = "{key}";

/// A job of another system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remote {
    /// The requests and what their answers mean, by the names of the spec's fields. A name comes once; lists have a line for each
    /// value.
    pub settings: Vec<(String, Template)>,
}

canonical!(Remote { 1: settings });

impl Remote {
    fn get(&self, wanted: &str) -> Option<String> {
        self.settings.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.to_string())
    }

    /// Says why this cannot work. `None` if it can.
    pub fn mistake(&self) -> Option<String> {
        for name in ["submit", "status", "find", "cancel"] {
            let Some(request) = self.get(name) else { continue };
            let address = request.split_once(' ').map_or(request.as_str(), |(_, address)| address);
            if !address.starts_with("http://") && !address.starts_with("https://") {
                return Some(format!("`{name}` is no request: write `https://...` or `POST https://...`"));
            }
        }
        if let Some(missing) =
            ["submit", "status", "succeeded", "failed"].into_iter().find(|name| self.get(name).is_none())
        {
            return Some(format!("`{missing}` is missing"));
        }
        let has_key =
            ["submit", "body"].into_iter().filter_map(|name| self.get(name)).any(|text| text.contains(KEY));
        if !has_key {
            return Some(format!(
                "`body` does not say {KEY}, the name by which the job is found again when an answer was lost"
            ));
        }
        (self.get("find").is_none() && self.get("repeatable").is_none()).then(|| {
            "without `find`, a list of jobs in which the name is looked for, a job could be started twice; write `repeatable: true` \
             if the service starts only one job of a name"
                .to_owned()
        })
    }

    /// How it is tried again if its spec does not say: as often as a copy, after anything but a failure of the job itself, and
    /// what no other try can help: see `executors/transfer/src/fault.rs`.
    pub fn usual_retry() -> Retry {
        Retry { not_on: [1, 64, 77].map(Cause::Exit).into(), ..Transfer::usual_retry() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_elsewhere_can_always_be_found_again() {
        let remote = |settings: &[(&str, &str)]| {
            let setting =
                |(name, value): &(&str, &str)| ((*name).to_owned(), Template::parse(value).unwrap());
            Remote { settings: settings.iter().map(setting).collect() }.mistake()
        };
        let good = [
            ("submit", "https://h/jobs"),
            ("body", r#"{"name": "{key}"}"#),
            ("status", "https://h/jobs/{id}"),
            ("succeeded", "success"),
            ("failed", "dead\nkilled"),
            ("find", "POST https://h/jobs"),
        ];
        assert_eq!(remote(&good), None);
        for (left_out, expected) in
            [(0, "`submit`"), (1, "{key}"), (2, "`status`"), (4, "`failed`"), (5, "repeatable")]
        {
            let mut settings = good.to_vec();
            settings.remove(left_out);
            let mistake = remote(&settings).unwrap();
            assert!(mistake.contains(expected), "{mistake}");
        }
        assert!(remote(&[("submit", "h/jobs")]).unwrap().contains("no request"));
    }
}
