//! Histories of file transfers between the local disk and Azurite.
//!
//! The model is a map from paths to contents for each side. Git decides which paths a selection covers, and rclone
//! repeats each copy and mirror, so that the model is checked too.

mod interference;
mod place;
mod selection;

use std::collections::BTreeSet;
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::{History, check_histories};
use crate::support::{AzureAccount, Azurite, ObjectStore as _, Run, Workspace, exit};
use place::{Place, Store, Tree, random_path};
use selection::Selection;

const SEEDS: u64 = 4;
const RUNS_PER_HISTORY: usize = 12;
/// The stores of the source and the destination. The seeds take turns.
const ROUTES: [[Store; 2]; 4] = [
    [Store::Disk, Store::Disk],
    [Store::Disk, Store::Azure],
    [Store::Azure, Store::Disk],
    [Store::Azure, Store::Azure],
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Copy,
    /// A mirror with this limit in percent.
    Mirror(usize),
    NeverOverwrite,
    /// A mirror without a limit by two tasks, one after the other.
    Shards,
    /// Packs the selected files, and unpacks all of the archive.
    Pack,
    /// Packs all files, and mirrors the selected ones from the archive.
    Unpack,
    Verify,
    /// A mirror without a limit that is killed.
    Kill,
}

const MODES: [Mode; 11] = [
    Mode::Copy,
    Mode::Mirror(10),
    Mode::Mirror(25),
    Mode::Mirror(50),
    Mode::Mirror(100),
    Mode::NeverOverwrite,
    Mode::Shards,
    Mode::Pack,
    Mode::Unpack,
    Mode::Verify,
    Mode::Kill,
];

#[test]
fn destination_equals_the_model() -> Result<()> {
    let Some(azurite) = Azurite::start()? else { return Ok(()) };
    let account = azurite.account();
    account.create("raw")?;

    let required = [
        "copied",
        "deleted",
        "kept an unselected file",
        "refused to delete",
        "agreed with rclone",
        "verified",
        "passed through an archive",
        "killed",
        "collected during a transfer",
        "renamed during a divided mirror",
    ];
    check_histories(SEEDS, &required, |history| {
        let workspace = Workspace::new()?;
        workspace.connect("lake", &account.connection())?;

        let mut world = World::new(&workspace, account, history)?;
        for _ in 0..RUNS_PER_HISTORY {
            world.change(history)?;
            world.transfer(history)?;
        }

        world.rename_during_divided_mirror(history)?;
        world.deliver_to_collector(history)
    })
}

/// Both sides of one history.
struct World<'a> {
    workspace: &'a Workspace,
    account: &'a AzureAccount,
    source: Place<'a>,
    destination: Place<'a>,
    selection: Selection,
    /// How long the last run took. A kill comes after a fraction of that.
    last_duration: Duration,
}

/// What the model predicts for a run.
struct Prediction {
    /// The selected files of the source.
    wanted: Tree,
    /// The selected paths that only the destination has.
    surplus: BTreeSet<String>,
    exit_code: i32,
    destination: Tree,
}

impl<'a> World<'a> {
    fn new(workspace: &'a Workspace, account: &'a AzureAccount, history: &mut History) -> Result<World<'a>> {
        let [from, to] = ROUTES[usize::try_from(history.seed)? % ROUTES.len()];
        history.step(format!("from {from:?} to {to:?}"));

        let place = |store, name| Place::new(workspace, account, store, format!("{name}-{}", history.seed));
        let mut world = World {
            workspace,
            account,
            source: place(from, "source"),
            destination: place(to, "destination"),
            selection: Selection::default(),
            last_duration: Duration::ZERO,
        };

        // No change deletes these, so that neither side is ever empty.
        for place in [&mut world.source, &mut world.destination] {
            place.write("permanent", "permanent")?;
            for _ in 0..8 {
                place.write_random(&random_path(&mut history.random), history)?;
            }
        }
        Ok(world)
    }

    /// Changes both sides with their stores' own clients, and perhaps the selection.
    fn change(&mut self, history: &mut History) -> Result<()> {
        for place in [&mut self.source, &mut self.destination] {
            for _ in 0..history.random.below(4) {
                place.change(history)?;
            }
        }
        if !history.random.one_in(3) {
            self.selection = Selection::generate(&mut history.random);
        }
        Ok(())
    }

    /// Runs a transfer in a random mode, and compares its result with the model.
    fn transfer(&mut self, history: &mut History) -> Result<()> {
        let mode = history.random.pick(&MODES);
        history.step(format!("{mode:?} with {:?}", self.selection.options()));
        let expected = self.predict(mode)?;
        if mode == Mode::Kill {
            return self.kill(&expected, history);
        }

        let started = Instant::now();
        let runs = self.run(mode)?;
        self.last_duration = started.elapsed();

        let found = self.destination.read()?;
        ensure_equal(&found, &expected.destination, &format!("Berth: {runs:#?}"))?;
        self.check_messages(mode, &runs, &expected)?;
        if expected.exit_code == exit::OK && matches!(mode, Mode::Copy | Mode::Mirror(_)) {
            self.compare_with_rclone(mode, &found)?;
            history.count("agreed with rclone");
        }

        self.count_outcomes(mode, &expected, history);
        self.destination.model = found;
        Ok(())
    }

    fn predict(&self, mode: Mode) -> Result<Prediction> {
        let before = &self.destination.model;
        let wanted = self.selection.apply(self.workspace, &self.source.model)?;
        let selected = self.selection.apply(self.workspace, before)?;
        let surplus: BTreeSet<String> =
            selected.into_keys().filter(|path| !wanted.contains_key(path)).collect();

        let mut destination = before.clone();
        for (path, content) in &wanted {
            let is_kept = mode == Mode::Verify || (mode == Mode::NeverOverwrite && before.contains_key(path));
            if !is_kept {
                destination.insert(path.clone(), content.clone());
            }
        }

        let limit = match mode {
            Mode::Mirror(percent) => Some(percent),
            Mode::Shards | Mode::Unpack | Mode::Kill => Some(100),
            Mode::Copy | Mode::NeverOverwrite | Mode::Pack | Mode::Verify => None,
        };
        let is_current = wanted.iter().all(|(path, content)| before.get(path) == Some(content));
        let exit_code = match limit {
            None if mode == Mode::Verify && !is_current => exit::REJECTED,
            Some(percent) if surplus.len() * 100 > (wanted.len() + surplus.len()) * percent => exit::CONFLICT,
            _ => exit::OK,
        };

        if limit.is_some() && exit_code == exit::OK {
            destination.retain(|path, _| !surplus.contains(path));
        }
        Ok(Prediction { wanted, surplus, exit_code, destination })
    }

    /// Returns the spec of a transfer between both sides.
    fn spec(&self, options: &str) -> String {
        let [from, to] = [&self.source, &self.destination].map(Place::location);
        format!("from {from}\nto {to}\nallow_empty true\n{}{options}", self.selection.options())
    }

    /// Returns the runs that wrote to the destination, or verified it.
    fn run(&self, mode: Mode) -> Result<Vec<Run>> {
        let selection = self.selection.options();
        let specs = match mode {
            Mode::Copy => vec![self.spec("verify read_back")],
            Mode::Mirror(percent) => vec![self.spec(&format!("mirror {percent}"))],
            Mode::NeverOverwrite => vec![self.spec("overwrite never\nverify read_back")],
            Mode::Shards => vec![self.spec("mirror 100\nshare 1/2"), self.spec("mirror 100\nshare 0/2")],
            Mode::Pack => vec![self.pack(&selection)?],
            Mode::Unpack => vec![format!("{}{selection}mirror 100", self.pack("")?)],
            Mode::Verify => vec![self.spec("only verify")],
            Mode::Kill => Vec::new(),
        };
        specs.iter().map(|spec| self.workspace.run(spec)).collect()
    }

    /// Packs the source, and returns the spec that unpacks the archive at the destination.
    fn pack(&self, options: &str) -> Result<String> {
        let pack = format!("from {}\nto all.zip\narchive pack\n{options}", self.source.location());
        self.workspace.run(&pack)?.expect(exit::OK, "complete")?;
        Ok(format!("from all.zip\nto {}\narchive unpack\nallow_empty true\n", self.destination.location()))
    }

    /// Checks the exit codes and the count of files, and that only the files that the options keep are named.
    fn check_messages(&self, mode: Mode, runs: &[Run], expected: &Prediction) -> Result<()> {
        ensure!(
            runs.iter().all(|run| run.code == expected.exit_code),
            "not {}: {runs:#?}",
            expected.exit_code
        );
        if expected.exit_code != exit::OK {
            return Ok(());
        }

        let files = runs.iter().map(|run| run.output("files").parse::<usize>()).sum::<Result<usize, _>>()?;
        ensure!(files == expected.wanted.len(), "{mode:?} did not count {:?}: {runs:#?}", expected.wanted);

        for (path, content) in &expected.wanted {
            let is_named = runs.iter().any(|run| run.stderr.contains(&format!("skipped {path}:")));
            let is_different = expected.destination.get(path) != Some(content);
            ensure!(is_named == is_different, "wrong warnings about {path}: {runs:#?}");
        }
        Ok(())
    }

    fn count_outcomes(&self, mode: Mode, expected: &Prediction, history: &mut History) {
        let before = &self.destination.model;
        let after = &expected.destination;
        let has_deleted = before.keys().any(|path| !after.contains_key(path));
        let outcomes = [
            ("copied", after.iter().any(|(path, content)| before.get(path) != Some(content))),
            ("deleted", has_deleted),
            ("kept an unselected file", has_deleted && after.keys().any(|path| !self.source.has(path))),
            ("refused to delete", expected.exit_code == exit::CONFLICT),
            ("verified", mode == Mode::Verify && expected.exit_code == exit::OK),
            ("failed verification", expected.exit_code == exit::REJECTED),
            ("passed through an archive", matches!(mode, Mode::Pack | Mode::Unpack)),
        ];
        for (outcome, is_reached) in outcomes {
            if is_reached {
                history.count(outcome);
            }
        }
    }

    /// Kills a mirror. Each file must then be as it was before, or as it will be afterwards.
    fn kill(&mut self, expected: &Prediction, history: &mut History) -> Result<()> {
        let mut command = self.workspace.command(&self.spec("mirror 100\nat_once 1"))?;
        let mut child = command.stderr(Stdio::null()).spawn()?;
        thread::sleep(self.last_duration * u32::try_from(history.random.below(100))? / 100);
        child.kill()?;
        history.count(if child.wait()?.code().is_none() { "killed" } else { "finished before the kill" });

        let before = &self.destination.model;
        let found = self.destination.read()?;
        for path in before.keys().chain(found.keys()) {
            let allowed = [before.get(path), expected.destination.get(path)];
            ensure!(allowed.contains(&found.get(path)), "the kill left {path} as {:?}", found.get(path));
        }

        let has_deleted = expected.surplus.iter().any(|path| !found.contains_key(path));
        let has_copied_all = expected.wanted.iter().all(|(path, content)| found.get(path) == Some(content));
        ensure!(has_copied_all || !has_deleted, "the mirror deleted before it had copied everything");

        self.destination.model = found;
        Ok(())
    }

    /// Repeats the last transfer with rclone, between local copies of what both sides held before it.
    fn compare_with_rclone(&self, mode: Mode, berth_result: &Tree) -> Result<()> {
        let mut sides = ["rclone-source", "rclone-destination"]
            .map(|name| Place::new(self.workspace, self.account, Store::Disk, name.to_owned()));
        for (side, original) in sides.iter_mut().zip([&self.source, &self.destination]) {
            side.replace_all(&original.model)?;
        }

        let [from, to] = sides.each_ref().map(Place::location);
        let rules = self.selection.rclone_rules();
        let mut arguments = vec![if mode == Mode::Copy { "copy" } else { "sync" }, "--checksum", &from, &to];
        arguments.extend(rules.iter().map(String::as_str));
        self.account.rclone(&arguments)?;

        ensure_equal(&sides[1].read()?, berth_result, "rclone")
    }
}

fn ensure_equal(found: &Tree, expected: &Tree, writer: &str) -> Result<()> {
    let paths: BTreeSet<&String> = found.keys().chain(expected.keys()).collect();
    let differences: Vec<String> = paths
        .into_iter()
        .filter(|path| found.get(*path) != expected.get(*path))
        .map(|path| format!("{path} is {:?} instead of {:?}", found.get(path), expected.get(path)))
        .collect();
    ensure!(differences.is_empty(), "{differences:#?} after {writer}");
    Ok(())
}
