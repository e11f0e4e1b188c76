//! What `berth-transfer` finds in its directory.

use berth_types::assignment::{FileSource, LaunchFile, SECRET_MARK, TRANSFER_DIR, line};
use berth_types::job_spec::{CONNECTIONS, ConditionKind, Remote, Transfer, Wait};
use berth_types::model::Attempt;
use berth_types::resources::MEMORY;

use super::{Error, Scene};

/// How many attempts of a job elsewhere are looked for.
const NAMES_MAX: usize = 20;

impl Scene<'_> {
    /// What the program for copies reads: the order, a line for each setting, and a file for each connection.
    pub(super) fn transfer_files(&mut self, transfer: &Transfer) -> Result<Vec<LaunchFile>, Error> {
        let memory = self.spec.memory_max.or_else(|| self.spec.resources.get(MEMORY).copied());
        let mut order = String::new();
        let places = [("from", &transfer.from), ("to", &transfer.to)];
        let options = transfer.options.iter().map(|(name, value)| (name.as_str(), value));
        for (name, value) in places.into_iter().chain(options) {
            order.push_str(&line(name, &self.render(value)?));
        }
        order.extend(memory.map(|bytes| line("memory", &bytes.to_string())));
        if self.step.size > 1 && transfer.is_divided() {
            order.push_str(&line("share", &format!("{}/{}", self.task.index, self.step.size)));
        }
        Ok(transfer_dir("order", order, transfer.connections()))
    }

    /// What the same program reads when it waits for conditions.
    pub(super) fn wait_files(&mut self, wait: &Wait) -> Result<Vec<LaunchFile>, Error> {
        let mut order = line("every", &wait.every.0.to_string());
        if let Some(timeout) = wait.timeout {
            // The wait began with the first attempt.
            let first = self.attempts().last().unwrap_or(self.attempt);
            order.push_str(&line("until", &(first.placed + timeout).0.to_string()));
        }
        if wait.runs_anyway {
            order.push_str(&line("on_timeout", "run"));
        }
        for condition in &wait.conditions {
            let subjects = match self.state.uris_to_look_at(self.run, condition) {
                Some(uris) => uris,
                None => vec![self.render(&condition.subject)?],
            };
            for subject in subjects {
                order.push_str(&line(condition.kind.word(), &subject));
                condition.settings.iter().for_each(|(name, value)| order.push_str(&line(name, value)));
            }
            if condition.kind == ConditionKind::New {
                let known = self.state.files_known_to(self.run.job).iter().map(|hash| format!("{hash:x}"));
                order.push_str(&line("known", &known.collect::<Vec<_>>().join(" ")));
            }
        }
        Ok(transfer_dir("wait", order, wait.connections()))
    }

    /// What the same program reads when it looks after a job elsewhere: a file for each setting, because there can be secrets in
    /// them, and the names that the job has or had, the newest first.
    pub(super) fn remote_files(&mut self, remote: &Remote) -> Result<Vec<LaunchFile>, Error> {
        let (run, task) = (self.run.id, u64::from(self.attempt.task));
        let name = |attempt: &Attempt| format!("berth-{run}-{task}-{}\n", attempt.number);
        let names: String = self.attempts().take(NAMES_MAX).map(name).collect();
        let mut files = vec![file("remote/keys", names)];
        for (name, value) in &remote.settings {
            files.push(file(&format!("remote/{name}"), self.render(value)?));
        }
        Ok(files)
    }

    /// This attempt, and those before it. What was before a repetition of the task does not count.
    fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        let previous = |attempt: &&Attempt| {
            let earlier = attempt.previous.get().and_then(|handle| self.state.tables().attempts.get(handle));
            earlier.filter(|earlier| earlier.task == self.attempt.task)
        };
        std::iter::successors(Some(self.attempt), previous)
    }
}

/// The directory of `berth-transfer`: what to do, and a file for each connection.
fn transfer_dir<'a>(
    name: &str,
    order: String,
    connections: impl Iterator<Item = &'a str>,
) -> Vec<LaunchFile> {
    let connection =
        |name| file(&format!("{name}.connection"), format!("{SECRET_MARK}{CONNECTIONS}{name}{SECRET_MARK}"));
    std::iter::once(file(name, order)).chain(connections.map(connection)).collect()
}

fn file(name: &str, text: String) -> LaunchFile {
    let path = format!("{TRANSFER_DIR}/{name}");
    LaunchFile { path, executable: false, source: FileSource::Text(text) }
}
