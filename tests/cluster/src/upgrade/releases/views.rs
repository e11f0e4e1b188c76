//! Compares what the CLI shows with what a release has shown. Every recorded key keeps its value, and new keys are fine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::Value;

use super::host::Host;

/// The number of commands that run at a time.
const THREADS: usize = 3;
/// How often a view is taken before a difference counts, because a new leader needs time to find the stalls again.
const TRIES: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The commands that describe a single job or run.
const DETAILS: [&str; 5] = ["job show", "job history", "why", "run show", "logs"];
/// The commands whose lists gain entries.
const GROWING: [&str; 4] = ["audit", "run list", "notify deliveries", "operator doctor"];
/// The jobs that were started after the views were recorded, and the one that polls a directory, whose files are new
/// once they are unpacked.
const CHANGED_JOBS: [&str; 2] = ["last-", "g4-seen-files"];
/// The jobs that the release left with a lost day, which is now reported, or with a second time on a day that has run.
const CORRECTED_JOBS: [&str; 3] = ["f1-overlap-skipped", "f2-moved-later-ahead", "retime-second-up"];
/// The keys that list failed upstream dates. They now omit those that the job's `health` describes, or that nothing waits for.
const SHORTENED_KEYS: [&str; 2] = ["upstream_failures", "job_waits"];
/// For the commands with each prefix, the keys that describe the running cluster instead of what it stores.
const LIVE_KEYS: [(&str, &[&str]); 8] = [
    ("tenant list", &["placements", "running", "used", "active_runs", "queued"]),
    ("token list", &["last_used_ms"]),
    ("pool list", &["used", "pending"]),
    (
        "node list",
        &["attempts", "used", "epoch", "executors", "cgroup.mode", "arch", "berth.level", "berth.version"],
    ),
    ("operator members", &["match_index"]),
    ("operator doctor", &["problems"]),
    ("service list", &["leader"]),
    ("why", &["quota"]),
];

/// A command's exit code, and the JSON documents that it has printed.
pub(super) struct View {
    pub(super) command: String,
    code: i64,
    documents: Value,
}

/// Compares the recorded views that `select` accepts.
pub(super) fn compare(host: &Host, select: impl Fn(&View) -> bool) -> Result<()> {
    let mut views = all()?;
    views.retain(|view| select(view) && view.is_comparable() && !is_changed_job(&view.command));
    ensure!(!views.is_empty(), "no view is selected");

    for _ in 1..TRIES {
        views = differing(host, views)?.into_iter().map(|(view, _)| view).collect();
        if views.is_empty() {
            return Ok(());
        }
        thread::sleep(RETRY_INTERVAL);
    }

    let errors: Vec<String> = differing(host, views)?.iter().map(|(_, error)| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

fn differing(host: &Host, views: Vec<View>) -> Result<Vec<(View, anyhow::Error)>> {
    let compare_all = |part: &[View]| Vec::from_iter(part.iter().map(|view| view.compare(host).err()));
    let errors = thread::scope(|scope| {
        let parts = views.chunks(views.len().div_ceil(THREADS));
        let threads = Vec::from_iter(parts.map(|part| scope.spawn(move || compare_all(part))));
        threads.into_iter().map(|thread| thread.join()).collect::<Result<Vec<_>, _>>()
    });

    let errors = errors.map_err(|_| anyhow!("a comparison has panicked"))?.into_iter().flatten();
    Ok(views.into_iter().zip(errors).filter_map(|(view, error)| Some((view, error?))).collect())
}

pub(super) fn recorded(command: &str) -> Result<View> {
    all()?.into_iter().find(|view| view.command == command).context("the view was not recorded")
}

fn all() -> Result<Vec<View>> {
    let views: Vec<Value> = serde_json::from_slice(&fs::read("/srv/views.json")?)?;
    views.into_iter().map(View::parse).collect()
}

impl View {
    pub(super) fn read(path: &str) -> Result<View> {
        View::parse(serde_json::from_slice(&fs::read(path)?)?)
    }

    fn parse(mut view: Value) -> Result<View> {
        Ok(View {
            command: view["command"].as_str().context("no command")?.to_owned(),
            code: view["code"].as_i64().context("no exit code")?,
            documents: view["documents"].take(),
        })
    }

    pub(super) fn take(host: &Host, command: &str) -> Result<View> {
        let (code, output) = host.run(&format!("{command} -o json"))?;
        let documents = serde_json::Deserializer::from_str(&output).into_iter::<Value>();
        Ok(View {
            command: command.to_owned(),
            code: code.into(),
            documents: documents.collect::<Result<_, _>>()?,
        })
    }

    pub(super) fn is_overview(&self) -> bool {
        !self.is_any_of(&DETAILS)
    }

    /// A restore gives the cluster new members, and a service cannot take its lock until the old session has expired.
    pub(super) fn is_in_backup(&self) -> bool {
        let is_about_shop = self.command.contains(" shop/");
        (self.is_overview() || is_about_shop)
            && !self.is_any_of(&["operator members", "operator doctor", "service list"])
    }

    /// A search also finds what the service logs from now on, and `job show --spec` has all the keys of `job show`.
    fn is_comparable(&self) -> bool {
        !self.is_any_of(&["search", "job show"]) || self.command.ends_with("--spec")
    }

    fn is_any_of(&self, prefixes: &[&str]) -> bool {
        prefixes.iter().any(|prefix| self.command.starts_with(prefix))
    }

    /// Returns the findings of `operator doctor` that name a stalled job.
    pub(super) fn stalled_jobs(&self) -> BTreeSet<String> {
        let findings = self.documents[0]["findings"].as_array().into_iter().flatten();
        let stalls = findings.filter(|finding| finding["check"] == "job_stalled");
        stalls.map(|finding| finding["text"].to_string()).collect()
    }

    pub(super) fn compare(&self, host: &Host) -> Result<()> {
        let current = View::take(host, &self.command)?;
        ensure!(
            current.code == self.code,
            "`{}` exits with {}, not {}",
            self.command,
            current.code,
            self.code
        );

        // The pieces into which a log is cut depend on who serves it.
        if self.command.starts_with("logs") {
            ensure!(current.log() == self.log(), "`{}` shows {:?}", self.command, current.log());
            return Ok(());
        }
        self.compare_values(&self.documents, &current.documents)
            .with_context(|| format!("`{}`", self.command))
    }

    fn log(&self) -> BTreeMap<String, String> {
        let mut streams = BTreeMap::<String, String>::new();
        for piece in self.documents.as_array().into_iter().flatten() {
            let stream = ["task", "index", "attempt", "stream"].map(|key| piece[key].to_string()).join(" ");
            streams.entry(stream).or_default().push_str(piece["text"].as_str().unwrap_or("(a gap)"));
        }
        streams
    }

    fn compare_values(&self, recorded: &Value, current: &Value) -> Result<()> {
        match (recorded, current) {
            (Value::Object(recorded), Value::Object(current)) => {
                for (key, value) in recorded.iter().filter(|(key, _)| !self.is_live(key)) {
                    let current = current.get(key).with_context(|| format!("`{key}` is missing"))?;
                    self.compare_values(value, current).with_context(|| key.clone())?;
                }
                Ok(())
            }
            (Value::Array(recorded), Value::Array(current)) => self.compare_lists(recorded, current),
            // An explanation may be worded anew, but keeps its remedies.
            (Value::String(old), Value::String(new)) if !remedies(old).is_empty() => {
                ensure!(remedies(new).is_superset(&remedies(old)), "{recorded} has become {current}");
                Ok(())
            }
            _ => {
                ensure!(recorded == current, "{recorded} has become {current}");
                Ok(())
            }
        }
    }

    fn compare_lists(&self, recorded: &[Value], current: &[Value]) -> Result<()> {
        let is_stable = |entry: &&Value| {
            !["job", "name"].iter().filter_map(|key| entry[key].as_str()).any(is_changed_job)
        };
        let recorded = Vec::from_iter(recorded.iter().filter(is_stable));
        let current = Vec::from_iter(current.iter().filter(is_stable));

        if self.is_any_of(&GROWING) && current.len() > recorded.len() {
            let mut remaining = current.into_iter();
            for entry in recorded {
                let is_kept = remaining.any(|current| self.compare_values(entry, current).is_ok());
                ensure!(is_kept, "this entry is missing or has changed: {entry}");
            }
            return Ok(());
        }

        ensure!(current.len() == recorded.len(), "{} entries have become {}", recorded.len(), current.len());
        for (index, (recorded, current)) in recorded.into_iter().zip(current).enumerate() {
            self.compare_values(recorded, current).context(index)?;
        }
        Ok(())
    }

    fn is_live(&self, key: &str) -> bool {
        SHORTENED_KEYS.contains(&key)
            || LIVE_KEYS
                .iter()
                .any(|(command, keys)| self.command.starts_with(command) && keys.contains(&key))
    }
}

fn is_changed_job(text: &str) -> bool {
    CHANGED_JOBS.iter().chain(&CORRECTED_JOBS).any(|job| text.contains(job))
}

/// Returns the commands in a message, with jobs named without their tenants.
fn remedies(text: &str) -> BTreeSet<Vec<&str>> {
    let commands = text.split('`').filter(|part| part.starts_with("berth "));
    commands.map(|command| command.split(' ').filter_map(|word| word.rsplit('/').next()).collect()).collect()
}
