//! What ties the tasks of a step to some nodes.

use berth_types::id::NodeHandle;
use berth_types::model::{Files, Node, Step, Volume, Writes};

use super::State;

/// Files that the tasks of a step need, and that are not on every node.
#[derive(Debug, Clone, Copy)]
pub struct Tie<'a> {
    pub files: &'a Files,
    /// The name of the volume that they belong to. `None` for the directory of the run.
    pub volume: Option<&'a str>,
}

impl Tie<'_> {
    /// True if they can be used on the node.
    pub fn reaches(self, handle: NodeHandle, node: &Node) -> bool {
        match self.files {
            Files::Node(home) => *home == handle,
            Files::Shared(name) => node.facts.shared.as_ref() == Some(name),
        }
    }

    /// The one node that has them; `None` if they are in a shared directory.
    pub fn home(self) -> Option<NodeHandle> {
        match self.files {
            Files::Node(home) => Some(*home),
            Files::Shared(_) => None,
        }
    }

    /// `files`, or ``volume `data` ``.
    pub fn words(self) -> String {
        self.volume.map_or_else(|| "files".to_owned(), |name| format!("volume `{name}`"))
    }
}

impl State {
    /// What the tasks of a step need of the run's directory and of volumes. Volumes that nobody has used yet are on no
    /// node, and tie nothing.
    pub fn ties(&self, step: &Step) -> Vec<Tie<'_>> {
        let run = self.run(step.run);
        let uses_run_dir = self.class(self.step_class(step)).uses_run_dir;
        let files = run.files.as_ref().filter(|_| uses_run_dir).map(|files| Tie { files, volume: None });
        let tenant = self.job(run.job).tenant;
        let volumes = self.volumes_for(step).filter_map(|(name, its_own)| {
            let files = &self.volume(tenant, name)?.files;
            (its_own || !self.is_beside_shared_runs(files)).then_some(Tie { files, volume: Some(name) })
        });
        files.into_iter().chain(volumes).collect()
    }

    /// True if the tasks of a step need the run's directory, and the one node that had it is forgotten. Such a task can
    /// still be live if a restored cluster has adopted it on another node.
    pub(crate) fn has_lost_its_files(&self, step: &Step) -> bool {
        let Some(Files::Node(home)) = self.run(step.run).files else { return false };
        self.tables.nodes.get(home).is_none() && self.class(self.step_class(step)).uses_run_dir
    }

    /// The volumes that decide where the tasks of a step can go, and whether they use them themselves. The first task that
    /// uses the run's directory takes all others that use it to its node, so their volumes count as well.
    pub fn volumes_for(&self, step: &Step) -> impl Iterator<Item = (&str, bool)> {
        let run = self.run(step.run);
        let record = self.spec_record(run.spec);
        let own = usize::from(step.position);
        let leads = run.files.is_none() && self.class(record.classes[own]).uses_run_dir;
        let follows = move |place: usize| leads && self.class(record.classes[place]).uses_run_dir;
        let tasks = record.spec.tasks.iter().enumerate();
        let tasks =
            tasks.filter(move |(place, task)| !task.volumes.is_empty() && (*place == own || follows(*place)));
        tasks.flat_map(move |(place, task)| {
            task.volumes.iter().map(move |volume| (volume.name.as_str(), place == own))
        })
    }

    /// Where the tasks of a step can leave files.
    pub fn writes(&self, step: &Step) -> Writes {
        let volume = self.task_spec(step).volumes.iter().any(|volume| !volume.read_only);
        Writes { volume, run_dir: self.class(self.step_class(step)).uses_run_dir }
    }

    /// Explains why the disk budget of their tenant keeps the tasks of a step from a node; `None` if it does not.
    pub fn budget_refusal<'a>(&self, step: &Step, node: &'a Node) -> Option<&'a str> {
        let tenant = self.tenant(self.job(self.run(step.run).job).tenant);
        node.facts.budget_refusal(&tenant.name, self.writes(step))
    }

    /// True if other nodes see the directories of runs that are on the node of a volume.
    fn is_beside_shared_runs(&self, files: &Files) -> bool {
        let Files::Node(home) = files else { return false };
        self.tables.nodes.get(*home).is_some_and(|node| node.facts.shared.is_some())
    }

    /// Returns a volume of a tenant, if some task has used it.
    pub fn volume(&self, tenant: berth_types::id::TenantHandle, name: &str) -> Option<&Volume> {
        self.tables.volumes.get(&(tenant, name.to_owned()))
    }
}
