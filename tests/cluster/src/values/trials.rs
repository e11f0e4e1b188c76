//! Generates values, and runs one job for each, with a task for every place. `BERTH_TEST_SEED` selects a random value.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Output;

use anyhow::{Context as _, Result, bail, ensure};
use berth_fuzz::Fuzzer;
use serde_json::{Value, json};

use super::service::{Request, Service};
use crate::cli::command_line::check_output;
use crate::harness::cluster::Cluster;
use crate::harness::exit;
use crate::harness::secure_cluster::{Node, SecureServer};

/// The number of random values in a normal test run, and in a long one.
const SEEDS: u64 = 3;
const LONG_SEEDS: usize = 60;
const PIECES_MAX: usize = 5;

/// The text with a meaning in some syntax. As code, none of it would do any harm.
#[rustfmt::skip]
const PIECES: [&str; 42] = [
    "O'Brien", "\"", "''", "\\", "\\'", "$(echo ran)", "`echo ran`", "$HOME", "${HOME}", "${run.id}", "; echo ran", "| cat",
    "&", "two  words", " ", "-n", "#", "!", "~", "*", "?", "[a-z]", "{a,b}", "{key}", "(", "<a>", "%41", "%", "+", "=",
    "&admin=1", "\", \"admin\": \"1", "' or ''='", "-- ", "$1", "café 🚢", "a/b", "/", "/../", "\t", "\n", "\nEND\n",
];

/// How a value reaches a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Param,
    Event,
    Output,
    Secret,
}

const SOURCES: [Source; 4] = [Source::Param, Source::Event, Source::Output, Source::Secret];

/// A place in a spec that expands variables.
pub(crate) struct Place<'a> {
    name: &'static str,
    /// The fields of a task. `VALUE` stands for the variable, `CASE` for the [`Case::id`], `DIR` for the case's
    /// directory, and `SERVICE` for the URL of the recording server.
    task: Value,
    prepare: &'a dyn Fn(&Case<'_>) -> Result<()>,
    /// Checks that the value has arrived.
    check: &'a dyn Fn(&Case<'_>) -> Result<()>,
    may_refuse: fn(&str) -> bool,
    takes_secrets: bool,
}

/// One value in one place.
pub(crate) struct Case<'a> {
    /// A name that no other case has.
    pub(crate) id: String,
    pub(crate) value: &'a str,
    dir: PathBuf,
    /// The files in `dir` before the run.
    before: Files,
    service: &'a Service,
}

/// Contents by relative path.
pub(super) type Files = BTreeMap<PathBuf, String>;

/// A server with a node, and a recording server.
pub(crate) struct Lab {
    _node: Node,
    server: SecureServer,
    service: Service,
}

#[derive(Debug, Default, Clone, Copy)]
struct Counts {
    arrived: usize,
    refused: usize,
}

impl Source {
    fn variable(self) -> &'static str {
        match self {
            Source::Param => "${params.v}",
            Source::Event => "${params.events}",
            Source::Output => "${tasks.emit.outputs.v}",
            Source::Secret => "${secrets.v}",
        }
    }

    fn can_carry(self, value: &str) -> bool {
        match self {
            Source::Param => true,
            Source::Event | Source::Output => !value.contains(char::is_control),
            // Masking a shorter secret would garble the messages.
            Source::Secret => value.len() >= 8,
        }
    }
}

/// Returns values that are known to have done harm, long ones with most pieces, and random ones.
fn values() -> impl Iterator<Item = (Source, String, Option<Fuzzer>)> {
    let known = [
        (Source::Param, "acme"),
        (Source::Param, ""),
        (Source::Param, "../other"),
        (Source::Output, "acme' or 'a'='a"),
        (Source::Event, "AT&T#1 $(echo ran)"),
    ];
    let known = known.map(|(source, value)| (source, value.to_owned(), None));

    let all_pieces = |source: Source| {
        let can_be_carried = |piece: &&str| source.can_carry(&format!("a piece {piece}"));
        (
            source,
            PIECES.into_iter().filter(|piece| !piece.contains('/')).filter(can_be_carried).collect(),
            None,
        )
    };

    let random = berth_fuzz::cases(SEEDS).take(LONG_SEEDS).map(|mut fuzzer| {
        let pieces = 1 + fuzzer.below(PIECES_MAX);
        let value: String = (0..pieces).filter_map(|_| fuzzer.pick(PIECES)).collect();
        let source = fuzzer.pick(SOURCES.into_iter().filter(|source| source.can_carry(&value)));
        (source.unwrap_or(Source::Param), value, Some(fuzzer))
    });
    known.into_iter().chain([Source::Param, Source::Output, Source::Secret].map(all_pieces)).chain(random)
}

impl<'a> Place<'a> {
    /// Returns a place that must accept every value, but no secrets.
    pub(crate) fn new(
        name: &'static str,
        task: Value,
        check: &'a dyn Fn(&Case<'_>) -> Result<()>,
    ) -> Place<'a> {
        Place { name, task, prepare: &|_| Ok(()), check, may_refuse: |_| false, takes_secrets: false }
    }

    pub(crate) fn prepared_by(self, prepare: &'a dyn Fn(&Case<'_>) -> Result<()>) -> Place<'a> {
        Place { prepare, ..self }
    }

    pub(crate) fn refusing(self, may_refuse: fn(&str) -> bool) -> Place<'a> {
        Place { may_refuse, ..self }
    }

    pub(super) fn with_secrets(self) -> Place<'a> {
        Place { takes_secrets: true, ..self }
    }
}

impl Case<'_> {
    /// Creates a file that tasks can read and delete. Its content is its path.
    pub(super) fn create(&self, path: &str) -> Result<()> {
        create_file(&self.dir, path, path)
    }

    pub(crate) fn read(&self, path: &str) -> Result<String> {
        fs::read_to_string(self.dir.join(path)).with_context(|| format!("cannot read `{path}`"))
    }

    /// Returns the files that are new or have changed.
    pub(super) fn written(&self) -> Result<Files> {
        let mut files = files_in(&self.dir)?;
        files.retain(|path, content| self.before.get(path) != Some(content));
        Ok(files)
    }

    pub(super) fn deleted(&self) -> Result<Vec<PathBuf>> {
        let files = files_in(&self.dir)?;
        Ok(self.before.keys().filter(|path| !files.contains_key(*path)).cloned().collect())
    }

    pub(super) fn requests(&self) -> Vec<Request> {
        self.service.requests_below(&self.id)
    }
}

impl Lab {
    pub(crate) async fn start(cluster: &Cluster) -> Result<Lab> {
        let server = SecureServer::start(cluster).await?;
        let node = server.node_with("a", &[("BERTH_AGENT_CPU", "4")]).await?;
        Ok(Lab { _node: node, server, service: Service::start().await? })
    }

    /// A directory that tasks can write to.
    pub(super) fn dir(&self) -> &Path {
        &self.server.dir
    }

    pub(super) fn run(&self, arguments: &[&str]) -> Result<Output> {
        self.server.local(arguments)
    }

    /// Runs a command that must succeed, and returns its stdout.
    pub(crate) fn berth(&self, arguments: &[&str]) -> Result<String> {
        let output = self.run(arguments)?;
        check_output(&output, exit::OK, &[])?;
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Returns all tasks of a job's last run.
    pub(super) fn tasks(&self, job: &str) -> Result<Vec<Value>> {
        let mut run: Value =
            serde_json::from_str(&self.berth(&["run", "show", job, "--tasks", "-o", "json"])?)?;
        Ok(serde_json::from_value(run["all_tasks"].take())?)
    }

    /// Sends each value to each place. Fails with all cases in which it has neither arrived nor been refused.
    pub(crate) fn try_values(&self, places: &[Place<'_>]) -> Result<()> {
        let mut counts = BTreeMap::<&str, Counts>::new();
        let mut problems = Vec::new();
        for (number, (source, value, fuzzer)) in values().enumerate() {
            let job = format!("j{number}");
            let places = places.iter().filter(|place| place.takes_secrets || source != Source::Secret);
            let cases = places.map(|place| Ok((place, self.prepare(&job, place, &value)?)));
            let cases = cases.collect::<Result<Vec<_>>>()?;
            if cases.is_empty() {
                continue;
            }

            let seed = fuzzer.map(|fuzzer| format!(" of {fuzzer:?}")).unwrap_or_default();
            let trial = format!("{source:?} {value:?}{seed}");
            let tasks = self.run_job(&job, source, &value, &cases).context(trial.clone())?;

            for (place, case) in &cases {
                let counts = counts.entry(place.name).or_default();
                match judge(place, case, &tasks) {
                    Ok(true) => counts.arrived += 1,
                    Ok(false) => counts.refused += 1,
                    Err(problem) => problems.push(format!("{}, {trial}: {problem:#}", place.name)),
                }
            }
        }

        println!("{counts:?}");
        ensure!(problems.is_empty(), "{} cases have failed:\n{}", problems.len(), problems.join("\n"));
        ensure!(places.iter().all(|place| counts[place.name].arrived > 0), "a place refuses all: {counts:?}");
        Ok(())
    }

    fn prepare<'a>(&'a self, job: &str, place: &Place<'_>, value: &'a str) -> Result<Case<'a>> {
        let id = format!("{job}-{}", place.name);
        let dir = self.dir().join(&id);
        create_dir(&dir)?;

        let case = Case { id, value, dir, before: Files::new(), service: &self.service };
        (place.prepare)(&case).with_context(|| format!("cannot prepare {} for {value:?}", place.name))?;
        Ok(Case { before: files_in(&case.dir)?, ..case })
    }

    /// Runs a job with a task for each case, and returns its tasks.
    fn run_job(
        &self,
        job: &str,
        source: Source,
        value: &str,
        cases: &[(&Place<'_>, Case<'_>)],
    ) -> Result<Vec<Value>> {
        let file = self.dir().join("value");
        fs::write(&file, value)?;
        let file = file.to_str().context("the path is not UTF-8")?;

        let mut tasks = Vec::new();
        for (place, case) in cases {
            let fields = (place.task.to_string().replace("VALUE", source.variable()))
                .replace("SERVICE", &format!("http://{}/CASE", self.service.address))
                .replace("CASE", &case.id)
                .replace("DIR", &case.dir.to_string_lossy());
            let mut task: Value = serde_json::from_str(&fields)?;
            task["name"] = json!(place.name);
            if source == Source::Output {
                task["after"] = json!(["emit"]);
            }
            tasks.push(task);
        }

        let defaults = json!({ "network": "host", "retry": { "max_attempts": 1 } });
        let mut spec = json!({ "apiVersion": "berth/v1", "kind": "Job", "name": job, "defaults": defaults });
        match source {
            Source::Param => spec["params"] = json!({ "v": { "default": "" } }),
            Source::Event => spec["events"] = json!({ "names": [job] }),
            Source::Output => {
                let script = r#"printf 'v=%s\n' "$(cat "$0")" > "$BERTH_OUTPUT""#;
                tasks.push(json!({ "name": "emit", "exec": { "command": ["sh", "-c", script, file] } }));
            }
            Source::Secret => _ = self.berth(&["secret", "set", "v", "--file", file])?,
        }
        spec["tasks"] = json!(tasks);
        fs::write(self.dir().join("job.json"), spec.to_string())?;
        self.berth(&["job", "apply", "job.json"])?;

        match source {
            Source::Param => self.berth(&["job", "run", job, &format!("--param=v={value}")])?,
            Source::Event => self.berth(&["event", "emit", job, "--id=1", &format!("--data={value}")])?,
            Source::Output | Source::Secret => self.berth(&["job", "run", job])?,
        };

        // An event's run may not exist yet.
        for _ in 0..1000 {
            if self.run(&["run", "wait", job, "--timeout", "2m"])?.status.code() != Some(exit::NOT_FOUND) {
                break;
            }
        }
        self.tasks(job)
    }
}

/// Returns true if the value has arrived, and false if it was rightly refused.
fn judge(place: &Place<'_>, case: &Case<'_>, tasks: &[Value]) -> Result<bool> {
    let names = [format!("{}-ready", place.name), place.name.to_owned()];
    let own = Vec::from_iter(names.iter().filter_map(|name| tasks.iter().find(|task| task["name"] == *name)));
    ensure!(!own.is_empty(), "the run has no such task");

    let Some(failed) = own.iter().find(|task| task["reason"]["kind"] != "succeeded") else {
        return (place.check)(case).map(|()| true);
    };

    let reason = failed["reason"]["text"].as_str().unwrap_or("the task has not ended");
    if !(place.may_refuse)(case.value) || !reason.contains("cannot substitute") {
        bail!("{reason}");
    }

    ensure!(failed["attempts"][0]["started_ms"].is_null(), "the task was refused after it had started");
    let is_untouched = files_in(&case.dir)? == case.before && case.requests().is_empty();
    ensure!(is_untouched, "the refused task has had an effect");
    Ok(false)
}

fn create_dir(dir: &Path) -> Result<()> {
    if !dir.is_dir() {
        create_dir(dir.parent().context("no parent")?)?;
        fs::create_dir_all(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o777))?;
    }
    Ok(())
}

/// Creates a file in directories that tasks can write to.
pub(super) fn create_file(root: &Path, path: &str, content: &str) -> Result<()> {
    let file = root.join(path);
    create_dir(file.parent().context("no parent")?)?;
    Ok(fs::write(file, content)?)
}

pub(super) fn files_in(root: &Path) -> Result<Files> {
    let mut files = Files::new();
    let mut dirs = vec![root.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if path.is_dir() {
                dirs.push(path);
            } else {
                let content = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
                files.insert(path.strip_prefix(root)?.to_owned(), content);
            }
        }
    }
    Ok(files)
}
