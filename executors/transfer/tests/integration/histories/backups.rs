//! Histories of backups to the local disk and to Azurite, with and without a key.
//!
//! The model is the list of all generations that were ever written, each with a snapshot of its source. After every
//! backup, whatever became of it, each generation that is listed as complete must restore to its snapshot, and those
//! that `retention::judge` keeps must exist.

mod location;
mod retention;
mod source;

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context as _, Result, bail, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::{History, check_histories};
use crate::objects::proxy::Proxy;
use crate::support::{Azurite, ObjectStore as _, Run, Workspace, exit};
use location::{APPEND_ONLY, DIRECT, Location, PROXIED, Phase, Process};
use retention::{Generation, State, Verdict};
use source::{SOURCE, Selection, Source};

/// Even seeds use the disk and odd ones Azurite. Two seeds without a key are followed by two with one.
const SEEDS: u64 = 4;

/// The line of a spec that makes a transfer use the key in `KEY_FILE`.
const KEY_OPTION: &str = "encryption_key backups\n";
const KEY_FILE: &str = "spec/encryption_key";
const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Narrow,
    Widen,
    Revert,
    OtherSeries,
    OtherKey,
    Overlap(Phase),
    Kill(Phase),
    FailRequests,
    DenyDeletions,
    DamageManifest,
    RemoveManifest,
    DamageObject,
    NextDay,
}

/// Returns the steps of a history, which takes them in a random order. The first two seeds each test one rule.
fn steps(seed: u64) -> Vec<Step> {
    match seed {
        0 => vec![Step::Narrow, Step::Narrow, Step::Widen, Step::Revert],
        1 => vec![Step::OtherSeries; 3],
        _ => vec![
            Step::Narrow,
            Step::Widen,
            Step::Revert,
            Step::OtherSeries,
            Step::OtherKey,
            Step::Overlap(Phase::Upload),
            Step::Overlap(Phase::Publication),
            Step::Overlap(Phase::Sweep),
            Step::Kill(Phase::Upload),
            Step::Kill(Phase::Publication),
            Step::Kill(Phase::Expiry),
            Step::Kill(Phase::Sweep),
            Step::FailRequests,
            Step::FailRequests,
            Step::DenyDeletions,
            Step::DamageManifest,
            Step::RemoveManifest,
            Step::DamageObject,
            Step::DamageObject,
            Step::NextDay,
            Step::NextDay,
            Step::NextDay,
            Step::NextDay,
            Step::NextDay,
        ],
    }
}

#[test]
fn complete_generations_restore_their_source() -> Result<()> {
    let Some(azurite) = Azurite::start()? else { return Ok(()) };
    let account = azurite.account();
    account.create("raw")?;
    let proxy = Proxy::start(azurite.server.port)?;

    let required = [
        "restored",
        "expired",
        "kept the last generation of a selection",
        "kept the last generation of a day",
        "refused another series",
        "refused another key",
        "overlapped a backup",
        "overlapped a sweep",
        "killed before the manifest",
        "killed in the sweep",
        "failed a request",
        "backed up without deleting",
        "backed up beside a damaged manifest",
        "failed to restore a damaged object",
    ];
    check_histories(SEEDS, &required, |history| {
        let workspace = Workspace::new()?;
        workspace.connect(DIRECT, &account.connection())?;
        workspace.connect(PROXIED, &proxy.redirect(&account.connection()))?;
        workspace.connect(APPEND_ONLY, &account.connection_with(&account.container_sas("raw", "racwl")))?;

        let azure = (history.seed % 2 == 1).then_some((account, &proxy));
        let location =
            Location { workspace: &workspace, azure, name: format!("backup-{}", history.seed), day: None };
        let mut world = World::new(&workspace, location, history)?;
        world.back_up_for_one_period(history)?;

        let mut steps = steps(history.seed);
        while !steps.is_empty() {
            let step = steps.swap_remove(history.random.below(steps.len()));
            world.take(step, history)?;
        }
        world.back_up(history).map(drop)
    })
}

struct World<'a> {
    workspace: &'a Workspace,
    source: Source<'a>,
    location: Location<'a>,
    selection: Selection,
    /// The value of the option `generations`.
    retain: usize,
    /// The value of the option `keep_daily`.
    daily: usize,
    /// `KEY_OPTION`, or nothing.
    key: &'static str,
    /// All generations that were ever written, in the order in which their backups started.
    generations: Vec<Generation>,
}

impl<'a> World<'a> {
    fn new(workspace: &'a Workspace, mut location: Location<'a>, history: &mut History) -> Result<World<'a>> {
        let retain = if history.seed < SEEDS { 2 } else { 1 + history.random.below(3) };
        let daily = if history.seed == 2 {
            2
        } else if history.seed < SEEDS {
            0
        } else {
            history.random.pick(&[0, 0, 1, 2])
        };
        location.day = (daily > 0).then_some(1);
        let key = if history.seed % 4 < 2 { "" } else { KEY_OPTION };
        if !key.is_empty() {
            workspace.write(KEY_FILE, KEY)?;
        }
        history.step(format!("to {}, keeping {retain} and {daily} days, with {key:?}", location.url(DIRECT)));

        let source = Source::create(workspace, &mut history.random)?;
        let selection = Selection::Everything;
        Ok(World { workspace, source, location, selection, retain, daily, key, generations: Vec::new() })
    }

    fn take(&mut self, step: Step, history: &mut History) -> Result<()> {
        history.step(format!("{step:?}"));
        match step {
            Step::Narrow => {
                self.selection = history.random.pick(&[Selection::Database, Selection::NoBinaries]);
                self.back_up_for_one_period(history)
            }
            Step::Widen => {
                self.selection = Selection::Everything;
                self.back_up(history).map(drop)
            }
            Step::Revert => {
                self.source.revert(1 + history.random.below(4))?;
                self.back_up_unchanged(history).map(drop)
            }
            Step::OtherSeries => self.try_other_series(history),
            Step::OtherKey => self.try_other_key(history),
            Step::Overlap(phase) => self.overlap(phase, history),
            Step::Kill(phase) => self.kill(phase, history),
            Step::FailRequests => self.fail_requests(history),
            Step::DenyDeletions => self.deny_deletions(history),
            Step::DamageManifest => self.damage_manifest(history),
            Step::DamageObject => self.damage_object(history),
            Step::NextDay => {
                let Some(day) = &mut self.location.day else { return Ok(()) };
                *day += 1 + history.random.below(3);
                self.back_up(history).map(drop)
            }
            Step::RemoveManifest => {
                let index = self.pick_intact(history);
                self.remove_manifest(index, history)
            }
        }
    }

    /// Returns the spec of a backup without its key.
    fn spec_without_key(&self, connection: &str) -> String {
        let to = self.location.url(connection);
        let daily = if self.daily > 0 { format!("keep_daily {}\n", self.daily) } else { String::new() };
        format!("from {SOURCE}/\nto {to}\ngenerations {}\n{daily}{}", self.retain, self.selection.options())
    }

    fn spec(&self, connection: &str) -> String {
        self.spec_without_key(connection) + self.key
    }

    /// Returns what a backup writes if it starts now. The name is not known yet.
    fn next_generation(&self) -> Generation {
        let files = self.source.snapshot(self.selection);
        Generation {
            name: String::new(),
            day: self.location.day,
            selection: self.selection,
            files,
            state: State::Intact,
        }
    }

    /// Runs a backup that must succeed, and adds its generation to the model.
    fn run_backup(&mut self, spec: &str, history: &mut History) -> Result<Run> {
        let run = Run::of(&mut self.location.command(spec)?)?.expect(exit::OK, "")?;
        let name = run.output("generation").to_owned();
        history.step(format!("  backed up {:?} as {name}", self.selection));
        self.generations.push(Generation { name, ..self.next_generation() });
        Ok(run)
    }

    fn back_up(&mut self, history: &mut History) -> Result<Run> {
        self.source.change(history)?;
        self.back_up_unchanged(history)
    }

    /// Runs a backup that nothing disturbs, so it must also delete what has expired.
    fn back_up_unchanged(&mut self, history: &mut History) -> Result<Run> {
        let run = self.run_backup(&self.spec(DIRECT), history)?;
        self.check(history).with_context(|| format!("after {run:#?}"))?;

        let verdicts = self.verdicts();
        let has_damage = verdicts.values().any(|verdict| *verdict == Verdict::Damaged);
        let has_expired = verdicts.values().any(|verdict| *verdict == Verdict::Expired);
        ensure!(has_damage || !has_expired, "an expired generation remains: {verdicts:#?} after {run:#?}");
        Ok(run)
    }

    fn back_up_for_one_period(&mut self, history: &mut History) -> Result<()> {
        (0..self.retain).try_for_each(|_| self.back_up(history).map(drop))
    }

    /// Backs up the same relative path from another directory, or the same directory from another host.
    fn try_other_series(&mut self, history: &mut History) -> Result<()> {
        self.back_up(history)?;

        let mut command = self.location.command(&self.spec(DIRECT))?;
        if history.random.one_in(2) {
            self.workspace.write(format!("elsewhere/{SOURCE}/db/other.txt"), "other")?;
            command.current_dir(self.workspace.path("elsewhere"));
        } else {
            command.env("BERTH_NODE", "another-host");
        }

        self.ensure_refused("series", || Run::of(&mut command))?;
        history.count("refused another series");
        Ok(())
    }

    /// Backs up with a key that the location does not have, or without the one that it has.
    fn try_other_key(&mut self, history: &mut History) -> Result<()> {
        self.back_up(history)?;
        self.source.change(history)?;

        let mut spec = self.spec_without_key(DIRECT);
        if self.key.is_empty() || history.random.one_in(2) {
            self.workspace.write(KEY_FILE, KEY.replace('0', "f"))?;
            spec.push_str(KEY_OPTION);
        } else {
            fs::remove_file(self.workspace.path(KEY_FILE))?;
        }
        self.ensure_refused("key", || self.workspace.run(&spec))?;

        if self.key.is_empty() {
            fs::remove_file(self.workspace.path(KEY_FILE))?;
        } else {
            self.workspace.write(KEY_FILE, KEY)?;
        }
        history.count("refused another key");
        Ok(())
    }

    /// Checks that a backup fails with a message about `subject`, and neither writes nor deletes anything.
    fn ensure_refused(&self, subject: &str, backup: impl FnOnce() -> Result<Run>) -> Result<()> {
        let contents = || anyhow::Ok([self.location.list("generations")?, self.location.list("objects")?]);
        let before = contents()?;

        let run = backup()?;
        ensure!(run.code != exit::OK && run.stderr.contains(subject), "another {subject} got {run:#?}");
        ensure!(contents()? == before, "a refused backup has changed the location: {run:#?}");
        Ok(())
    }

    /// Pauses a backup, and runs others meanwhile. All of them must succeed.
    fn overlap(&mut self, phase: Phase, history: &mut History) -> Result<()> {
        let (mut first, is_paused) = self.interrupt(phase, Signal::SIGSTOP, history)?;
        let position = self.generations.len();
        let generation = self.next_generation();

        let mut waiting = None;
        if self.location.has_lease(&first, "sweep")? {
            // The second backup needs the very objects that the first is deleting.
            self.source.revert(self.retain)?;
            let mut second = Process::start(&self.location, &self.spec(DIRECT))?;
            second.wait_until(|second| self.location.has_lease(second, "backup"))?;
            waiting = Some(second);
            history.count("overlapped a sweep");
        } else if is_paused {
            // Up to a whole period passes, so that the generation on which the first backup builds can expire.
            let original = self.source.set_aside()?;
            for _ in 0..=history.random.below(self.retain) {
                self.source.change(history)?;
                self.run_backup(&self.spec(DIRECT), history)?;
            }
            self.source.put_back(original)?;
            history.count("overlapped a backup");
        }

        let name = first.finish()?;
        history.step(format!("  the paused backup wrote {name}"));
        self.generations.insert(position, Generation { name, ..generation });
        if let Some(mut second) = waiting {
            self.generations.push(Generation { name: second.finish()?, ..self.next_generation() });
        }
        self.check(history)
    }

    fn kill(&mut self, phase: Phase, history: &mut History) -> Result<()> {
        let (mut backup, _) = self.interrupt(phase, Signal::SIGKILL, history)?;
        let is_killed = backup.wait()?.code().is_none();
        let has_published = self.adopt_generation(history)?;

        history.count(match (is_killed, has_published) {
            (false, _) => "finished before the kill",
            (true, false) => "killed before the manifest",
            (true, true) if self.location.has_lease(&backup, "sweep")? => "killed in the sweep",
            (true, true) => "killed after the manifest",
        });
        self.check(history)?;

        // The next attempt builds on what the killed one has left.
        if history.random.one_in(2) {
            self.back_up_unchanged(history)?;
        }
        Ok(())
    }

    /// Changes the source, and interrupts its backup. A backup with nothing to delete never reaches the later
    /// phases, so a few are tried. Also returns whether the last one has reached the phase.
    fn interrupt(&mut self, phase: Phase, signal: Signal, history: &mut History) -> Result<(Process, bool)> {
        let mut attempts_left = self.retain + 2;
        loop {
            self.source.change(history)?;
            let (mut backup, is_reached) = self.location.interrupt(&self.spec(PROXIED), phase, signal)?;
            if is_reached || attempts_left == 0 {
                return Ok((backup, is_reached));
            }

            attempts_left -= 1;
            self.generations.push(Generation { name: backup.finish()?, ..self.next_generation() });
            self.check(history)?;
        }
    }

    /// Fails one request of some kind, or all from some point on. The backup may fail, but must lose nothing.
    fn fail_requests(&mut self, history: &mut History) -> Result<()> {
        let Some((_, proxy)) = self.location.azure else { return Ok(()) };
        let (method, subject) = history.random.pick(&[
            ("GET", "comp=list"),
            ("GET", "/generations/"),
            ("PUT", "/objects/"),
            ("PUT", "/generations/"),
            ("PUT", "/leases/"),
            ("DELETE", "/"),
        ]);

        // The client retries after the status 503, but not after the others.
        let (status, count) = history.random.pick(&[(503, 1), (400, 1), (403, 1), (403, 1_000)]);
        let first = if method == "GET" { history.random.below(12) } else { 0 };
        history.step(format!("  {status} for {count} of `{method} {subject}`, after {first}"));

        let mut seen = 0;
        proxy.intercept(move |head| {
            head.lines().next().filter(|line| line.starts_with(method) && line.contains(subject))?;
            seen += 1;
            let fails = seen > first && seen <= first + count;
            fails.then(|| format!("HTTP/1.1 {status} Injected\r\ncontent-length: 0\r\n\r\n"))
        });

        self.source.change(history)?;
        let run = Run::of(&mut self.location.command(&self.spec(PROXIED))?)?;
        let requests = proxy.requests();
        proxy.reset();
        if requests.iter().filter(|line| line.starts_with(method) && line.contains(subject)).count() > first {
            history.count("failed a request");
        }

        let has_published = self.adopt_generation(history)?;
        ensure!(run.code != exit::OK || has_published, "a successful backup left no generation: {run:#?}");
        ensure!(run.code == exit::OK || status != 503, "a backup did not retry: {run:#?}");
        self.check(history).with_context(|| format!("after {run:#?}"))
    }

    /// Backs up twice, so that the second backup finds the leases that the first could not delete.
    fn deny_deletions(&mut self, history: &mut History) -> Result<()> {
        if self.location.azure.is_none() {
            return Ok(());
        }

        for _ in 0..2 {
            self.source.change(history)?;
            let spec = self.spec(APPEND_ONLY) + "exact true\n";
            self.run_backup(&spec, history)?.expect(exit::OK, "retention")?;
            self.check(history)?;
        }
        history.count("backed up without deleting");
        Ok(())
    }

    /// Damages a manifest, goes on for a retention period, and then removes it as the warning advises.
    fn damage_manifest(&mut self, history: &mut History) -> Result<()> {
        let index = self.pick_intact(history);
        let name = self.generations[index].name.clone();
        self.damage(&self.location.manifest(&name)?, history)?;
        self.generations[index].state = State::Damaged;
        self.check(history)?;

        let objects = self.location.list("objects")?;
        for _ in 0..self.retain {
            self.back_up(history)?.expect(exit::OK, &name)?;
        }
        ensure!(self.location.list("objects")?.is_superset(&objects), "objects were deleted despite {name}");
        history.count("backed up beside a damaged manifest");

        self.remove_manifest(index, history)
    }

    fn remove_manifest(&mut self, index: usize, history: &mut History) -> Result<()> {
        let generation = &mut self.generations[index];
        history.step(format!("  remove {}", generation.name));
        self.location.remove(&self.location.manifest(&generation.name)?)?;
        generation.state = State::Gone;
        self.back_up(history).map(drop)
    }

    /// Damages or removes an object. No restore may then write wrong data or succeed without a file, and the next
    /// generation must be whole. The object is put back afterwards, because older ones may need it.
    fn damage_object(&mut self, history: &mut History) -> Result<()> {
        let objects = Vec::from_iter(self.location.list("objects")?);
        let path = format!("objects/{}", history.random.pick(&objects));
        let original = self.location.read(&path)?;

        let mut spec = self.spec(DIRECT);
        if history.random.one_in(3) {
            history.step(format!("  remove {path}"));
            self.location.remove(&path)?;
        } else if self.damage(&path, history)? == original.len() {
            // Only reading finds damage that leaves the size alone.
            spec.push_str("verify read_back\n");
        }

        for generation in self.generations.iter().filter(|it| it.state == State::Intact) {
            if self.restore_intact_files(generation)?.code != exit::OK {
                history.count("failed to restore a damaged object");
            }
        }

        self.source.change(history)?;
        let run = self.run_backup(&spec, history)?;
        let newest = self.generations.last().context("the model has no generation")?;
        self.restore(newest).with_context(|| format!("after {run:#?}"))?;

        self.location.write(&path, &original)?;
        self.check(history)
    }

    /// Truncates a file of the location, or inverts some of its bytes. Returns its new size.
    fn damage(&self, path: &str, history: &mut History) -> Result<usize> {
        let mut bytes = self.location.read(path)?;
        let offset = history.random.below(bytes.len() - 8);
        if history.random.one_in(3) {
            history.step(format!("  truncate {path} to {offset} bytes"));
            bytes.truncate(offset);
        } else {
            history.step(format!("  invert 8 bytes of {path} at {offset}"));
            bytes[offset..offset + 8].iter_mut().for_each(|byte| *byte = !*byte);
        }

        self.location.write(path, &bytes)?;
        Ok(bytes.len())
    }

    fn pick_intact(&self, history: &mut History) -> usize {
        let is_intact = |index: &usize| self.generations[*index].state == State::Intact;
        let intact: Vec<usize> = (0..self.generations.len()).filter(is_intact).collect();
        history.random.pick(&intact)
    }

    /// Returns the generations that Berth lists, and whether each is complete.
    fn list(&self) -> Result<BTreeMap<String, bool>> {
        let from = self.location.url(DIRECT);
        let spec = format!("from {from}\nto \nonly generations\nallow_empty true\n{}", self.key);
        let run = self.workspace.run(&spec)?.expect(exit::OK, "")?;

        let mut listed = BTreeMap::new();
        for line in run.stdout.lines() {
            let generation: Value = serde_json::from_str(line)?;
            let name = generation["name"].as_str().context("a generation has no name")?;
            listed.insert(name.to_owned(), generation["complete"] == true);
        }
        Ok(listed)
    }

    /// Adds to the model the generation that a failed backup has written. Returns `false` if there is none.
    fn adopt_generation(&mut self, history: &mut History) -> Result<bool> {
        let is_new = |name: &String| self.generations.iter().all(|known| known.name != *name);
        let Some(name) = self.list()?.into_keys().find(is_new) else { return Ok(false) };

        history.step(format!("  the backup wrote {name}"));
        self.generations.push(Generation { name, ..self.next_generation() });
        Ok(true)
    }

    /// Judges the generations that existed at the last check, or were written since.
    fn verdicts(&self) -> BTreeMap<String, Verdict> {
        let mut verdicts = BTreeMap::new();
        for (index, generation) in self.generations.iter().enumerate() {
            if generation.state != State::Gone {
                let later = &self.generations[index + 1..];
                let verdict = retention::judge(generation, later, self.retain, self.daily);
                verdicts.insert(generation.name.clone(), verdict);
            }
        }
        verdicts
    }

    /// Compares the location with the model, and notes which generations have expired.
    fn check(&mut self, history: &mut History) -> Result<()> {
        let listed = self.list()?;
        let verdicts = self.verdicts();
        ensure!(listed.keys().all(|name| verdicts.contains_key(name)), "{listed:#?} is not in {verdicts:#?}");

        for index in 0..self.generations.len() {
            let generation = &self.generations[index];
            let name = &generation.name;
            let Some(&verdict) = verdicts.get(name) else { continue };

            match (listed.get(name).copied(), verdict) {
                (None, Verdict::Optional | Verdict::Expired) => {
                    self.generations[index].state = State::Gone;
                    history.count("expired");
                }
                (None, _) => bail!("generation {name} was deleted, but the model says {verdict:?}"),
                (Some(false), Verdict::Damaged) => {}
                (Some(false), _) => bail!("generation {name} is not listed as complete"),
                (Some(true), _) => {
                    self.restore(generation)
                        .with_context(|| format!("cannot restore {name} ({verdict:?})"))?;
                    history.count("restored");
                }
            }
            match verdict {
                Verdict::LastOfSelection => history.count("kept the last generation of a selection"),
                Verdict::LastOfDay => history.count("kept the last generation of a day"),
                _ => {}
            }
        }
        Ok(())
    }

    fn restore(&self, generation: &Generation) -> Result<()> {
        self.restore_intact_files(generation)?.expect(exit::OK, "").map(drop)
    }

    /// Restores a generation. The restore may leave out files only if it fails, and must get the others right.
    fn restore_intact_files(&self, generation: &Generation) -> Result<Run> {
        let from = self.location.url(DIRECT);
        let spec = format!("from {from}\nto restored/\nrestore {}\n{}", generation.name, self.key);
        let run = self.workspace.run(&spec)?;

        let mut expected = generation.files.clone();
        if run.code != exit::OK {
            expected.retain(|path, _| self.workspace.path("restored").join(path).exists());
            let is_partial = expected.len() < generation.files.len();
            ensure!(run.code == exit::REJECTED && is_partial, "the restore got {run:#?}");
        }

        source::ensure_tree(self.workspace, "restored", &expected)
            .with_context(|| format!("after {run:#?}"))?;
        self.workspace.sh("rm -rf restored")?;
        Ok(run)
    }
}
