//! Histories of two clusters that run the same backup job with one location.
//!
//! The model knows who has really written each generation. A backup may delete only those of its own cluster and
//! parameters, and `latest` must be the newest default run of the only cluster, or else fail. No warning excuses either.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};

use super::{History, check_histories};
use crate::support::{Run, Workspace, exit};

const SEEDS: u64 = 6;
const STEPS: usize = 10;
const CLUSTERS: [&str; 2] = ["aaaa", "bbbb"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Data {
    Default,
    OtherParameters,
    Trial,
}

#[derive(Debug)]
struct Generation {
    name: String,
    content: String,
    cluster: &'static str,
    data: Data,
    /// The cluster had no identity yet.
    is_old: bool,
    /// The cluster has the outputs of its run.
    is_remembered: bool,
}

struct World {
    workspace: Workspace,
    retain: usize,
    options: &'static str,
    /// The generations that exist, from the oldest to the newest.
    generations: Vec<Generation>,
    runs: usize,
}

#[test]
fn clusters_expire_and_restore_only_their_own_generations() -> Result<()> {
    let required = [
        "expired",
        "expired an old generation",
        "kept a forgotten generation",
        "came before the owner of old generations",
        "restored the only cluster",
        "asked which cluster",
        "restored a named series",
    ];
    check_histories(SEEDS, &required, |history| {
        let mut world = World {
            workspace: Workspace::new()?,
            retain: if history.seed % 3 == 0 { 2 } else { 1 + history.random.below(2) },
            options: history.random.pick(&["", "series orders\n"]),
            generations: Vec::new(),
            runs: 0,
        };
        history.step(format!("keeping {}, with {:?}", world.retain, world.options));

        // Each combination of three numbers of old generations and two orders of the clusters occurs in six seeds.
        let old_runs = [3, 1, 0][usize::try_from(history.seed % 3)?];
        for _ in 0..old_runs {
            world.back_up(CLUSTERS[0], Data::Default, true, history)?;
        }
        if world.generations.len() > 1 {
            history.step("the cluster forgets its oldest run");
            world.generations[0].is_remembered = false;
        }

        let second_joins = if history.seed % 2 == 0 { 1 + history.random.below(STEPS) } else { 0 };
        for step in 0..STEPS {
            let cluster = match step.cmp(&second_joins) {
                Ordering::Less => CLUSTERS[0],
                Ordering::Equal => CLUSTERS[1],
                Ordering::Greater => history.random.pick(&CLUSTERS),
            };
            let data =
                history.random.pick(&[Data::Default, Data::Default, Data::OtherParameters, Data::Trial]);
            world.back_up(cluster, data, false, history)?;
            world.check_latest(history)?;
        }
        Ok(())
    })
}

impl World {
    fn back_up(
        &mut self,
        cluster: &'static str,
        data: Data,
        is_old: bool,
        history: &mut History,
    ) -> Result<()> {
        self.runs += 1;
        let content = format!("{data:?} of {cluster}, run {}", self.runs);
        history.step(format!("back up `{content}`{}", if is_old { " without an identity" } else { "" }));
        self.workspace.write("dump", &content)?;

        // Clusters with the same schedule have the same run IDs, and a run can be for any earlier date.
        let own_runs = self.generations.iter().filter(|it| it.cluster == cluster).count();
        let date = format!("2020-01-{:02}T03:00:00Z", 1 + history.random.below(28));
        let spec = format!("from pipe:cat dump\nto bk/\ngenerations {}\n{}", self.retain, self.options);
        let mut command = self.workspace.command(&spec)?;
        command.envs([("BERTH_TENANT", "acme"), ("BERTH_JOB", "nightly"), ("BERTH_TASK", "dump")]);
        command.env("BERTH_RUN_ID", format!("{own_runs}-{}", self.runs));

        if !is_old {
            let remembered = self.generations.iter().filter(|it| it.is_remembered);
            let own = remembered.filter(|it| (it.cluster, it.data) == (cluster, data) && data != Data::Trial);
            let names: Vec<&str> = own.map(|it| it.name.as_str()).collect();
            command.env("BERTH_CLUSTER", cluster).env("BERTH_TASK_GENERATIONS", names.join(" "));
            command.env("BERTH_LOGICAL_DATE", date);
        }
        match data {
            Data::Default => &mut command,
            Data::OtherParameters => command.env("BERTH_VARIANT", "1234"),
            Data::Trial => command.env("BERTH_JOB", "nightly-trial").env("BERTH_TRIAL_OF", "nightly"),
        };

        let run = Run::of(&mut command)?.expect(exit::OK, "")?;
        if self.generations.iter().all(|it| it.is_old && it.cluster != cluster)
            && !self.generations.is_empty()
        {
            history.count("came before the owner of old generations");
        }
        let name = run.output("generation").to_owned();
        self.generations.push(Generation { name, content, cluster, data, is_old, is_remembered: true });
        self.check_expiry(history).with_context(|| format!("after {run:#?}"))
    }

    /// Compares the manifests that the last backup has left with the model.
    fn check_expiry(&mut self, history: &mut History) -> Result<()> {
        let files = self.workspace.sh("ls bk/generations | cut -d . -f 1")?;
        let found: BTreeSet<&str> = files.lines().collect();
        let writer = self.generations.last().context("the model has no generation")?;

        for (position, generation) in self.generations.iter().enumerate() {
            let is_writers = |it: &&Generation| (it.cluster, it.data) == (writer.cluster, writer.data);
            let later_runs = self.generations[position + 1..].iter().filter(is_writers).count();
            let is_due = writer.data != Data::Trial && later_runs >= self.retain;
            let exists = found.contains(generation.name.as_str());

            // The generation of a trial goes once real ones have followed it.
            if generation.data == Data::Trial && generation.cluster == writer.cluster && is_due {
                continue;
            }

            let is_surplus = is_due && is_writers(&generation);
            let must_expire = is_surplus && generation.is_remembered;
            ensure!(exists != must_expire, "expected expiry to be {must_expire} for {generation:?}");
            if must_expire {
                history.count(if generation.is_old && !writer.is_old {
                    "expired an old generation"
                } else {
                    "expired"
                });
            } else if is_surplus {
                history.count("kept a forgotten generation");
            }
        }

        self.generations.retain(|it| found.contains(it.name.as_str()));
        Ok(())
    }

    fn check_latest(&self, history: &mut History) -> Result<()> {
        let newest = |cluster: &str, data| {
            self.generations.iter().rfind(|it| (it.cluster, it.data) == (cluster, data))
        };
        let defaults: Vec<&Generation> = CLUSTERS.iter().filter_map(|it| newest(it, Data::Default)).collect();
        let has_other_parameters = self.generations.iter().any(|it| it.data == Data::OtherParameters);

        let (run, content) = self.restore("")?;
        match defaults.as_slice() {
            // Nothing says which parameters an old generation had.
            [only] if only.is_old && has_other_parameters => {
                drop(run.expect(exit::INVALID, "several series")?)
            }
            [only] => {
                ensure!(
                    content.as_ref() == Some(&only.content),
                    "restored {content:?}, not {only:?}: {run:#?}"
                );
                history.count("restored the only cluster");
            }
            [] => ensure!(
                content.is_none_or(|it| it.starts_with("OtherParameters")),
                "restored a trial: {run:#?}"
            ),
            several => {
                ensure!(content.is_none(), "restored {content:?} without asking: {run:#?}");
                history.count("asked which cluster");

                for generation in several {
                    let suffix = format!(", up to {}", generation.name);
                    let series = run.stderr.lines().find_map(|line| line.trim().strip_suffix(&suffix));
                    let series =
                        series.with_context(|| format!("{generation:?} is not offered: {run:#?}"))?;
                    let (named, content) = self.restore(&format!("series {series}"))?;
                    ensure!(
                        content.as_ref() == Some(&generation.content),
                        "restored {content:?}: {named:#?}"
                    );
                    history.count("restored a named series");
                }
            }
        }
        Ok(())
    }

    /// Restores `latest`. Returns the content if that succeeds, and checks that a failure writes nothing.
    fn restore(&self, options: &str) -> Result<(Run, Option<String>)> {
        self.workspace.sh("rm -rf out")?;
        let run = self.workspace.run(&format!("from bk/\nto out/\nrestore latest\n{options}"))?;
        if run.code != exit::OK {
            ensure!(!self.workspace.path("out").exists(), "a failed restore has written something: {run:#?}");
            return Ok((run, None));
        }
        Ok((run, Some(String::from_utf8(self.workspace.read("out/output")?)?)))
    }
}
