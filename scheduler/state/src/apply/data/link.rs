//! Gives each job with data its stage, and links producers and consumers whenever one of them changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::command::DataFacts;
use berth_types::command::reply::Refusal;
use berth_types::id::{JobHandle, RunHandle, StageHandle, TenantHandle};
use berth_types::job_spec::address::overlap;
use berth_types::job_spec::{Data, JobSpec};
use berth_types::model::{Cost, Making, Recipe, Stage};
use berth_types::time::Timestamp;
use berth_types::time::window::format::shown;

use crate::apply::Change;
use crate::lineage::address::{EDGES_OF_WINDOW_MAX, stages_at};

/// The most stages of a tenant. They are never forgotten.
const STAGES_MAX: usize = 10_000;
/// The most recipes of a tenant. They are never forgotten either, and one change can give one to each of many readers.
const RECIPES_OF_TENANT_MAX: u64 = 50_000;
/// The most jobs of a tenant that share an output.
const WRITERS_MAX: usize = 32;

impl Change<'_> {
    /// Links a job whose spec is new. A refusal comes late, and only for a spec with data.
    pub(in crate::apply) fn declare_data(&mut self, job: JobHandle, facts: DataFacts) -> Result<(), Refusal> {
        let (tenant, spec) =
            (self.state.job(job).tenant, Arc::clone(self.state.spec(self.state.job(job).spec)));
        let Some(data) = &spec.data else {
            self.leave_stage(job);
            return Ok(());
        };
        if !facts.offsets.is_empty() {
            self.state.tables.zones.insert(data.timezone.clone(), Arc::new(facts.offsets));
        }
        let stage = match self.find_stage(job, data) {
            Some(stage) => stage,
            None => self.add_stage(job, data)?,
        };
        if self.state.stage_of(job) != Some(stage) {
            self.leave_stage(job);
            let since = self.unique_instant();
            self.state.tables.stages.update(&stage, |stage| stage.since = since);
        }
        for (connection, store) in facts.stores {
            self.set_store(tenant, connection, store)?;
        }
        self.state.tables.stages.update(&stage, |stage| stage.job = Some(job));
        self.link_with_readers(stage);
        self.look_at_stage(stage);
        self.check_links(stage).map_err(Refusal::Invalid)?;
        self.check_room_for_recipes(tenant)
    }

    /// Unlinks a job. Its windows stay, and its outputs are external inputs from now on.
    pub(in crate::apply) fn leave_stage(&mut self, job: JobHandle) {
        let Some(stage) = self.state.stage_of(job) else { return };
        let recipe = Arc::clone(self.state.present_recipe(stage));
        self.state.index.links.leave(stage, &recipe);
        self.state.tables.stages.update(&stage, |stage| stage.job = None);
        self.stages_reading(&recipe).into_iter().for_each(|reader| self.link(reader));
        self.look_at_stage(stage);
    }

    /// Notes where a connection leads. A refusal comes late.
    pub(in crate::apply) fn set_store(
        &mut self,
        tenant: TenantHandle,
        connection: String,
        store: String,
    ) -> Result<(), Refusal> {
        if self.state.tables.stores.insert((tenant, connection), store.clone()) == Some(store) {
            return Ok(());
        }
        let stages: Vec<StageHandle> =
            self.state.stages_of(tenant).filter(|stage| self.state.stage(*stage).job.is_some()).collect();
        stages.iter().for_each(|stage| self.link_with_readers(*stage));
        stages.iter().try_for_each(|stage| self.check_links(*stage)).map_err(Refusal::Invalid)?;
        self.check_room_for_recipes(tenant)
    }

    fn check_room_for_recipes(&self, tenant: TenantHandle) -> Result<(), Refusal> {
        let newest = |stage| self.state.tables.recipes.range((stage, 0)..=(stage, u16::MAX)).next_back();
        let all: u64 = self.state.stages_of(tenant).filter_map(newest).map(|(key, _)| u64::from(key.1)).sum();
        let what = "changes of the declared data of a tenant".into();
        if all > RECIPES_OF_TENANT_MAX {
            Err(Refusal::Full { what, limit: RECIPES_OF_TENANT_MAX })
        } else {
            Ok(())
        }
    }

    pub(super) fn find_stage(&self, job: JobHandle, data: &Data) -> Option<StageHandle> {
        let job = self.state.job(job);
        self.state.stages_named(job.tenant, &job.name).find(|stage| {
            let stage = self.state.stage(*stage);
            stage.size == data.size && stage.timezone == data.timezone
        })
    }

    /// The number of the recipe that a spec of the stage's job has now.
    pub(super) fn number_of_recipe(&mut self, handle: StageHandle, spec: &JobSpec) -> u16 {
        let stage = self.state.stage(handle);
        let (recipe, _) = self.state.recipe_for(stage.tenant, &stage.name, spec);
        let known = || self.state.tables.recipes.range((handle, 0)..=(handle, u16::MAX));
        if let Some(((_, number), _)) = known().rfind(|(_, known)| ***known == recipe) {
            return *number;
        }
        // `check_links` refuses the owner's changes long before the numbers end.
        let Ok(number) = u16::try_from(known().count()) else { return stage.recipe };
        self.state
            .index
            .links
            .read_by
            .extend(recipe.producers().map(|producer| (producer, (handle, number))));
        self.state.tables.recipes.insert((handle, number), Arc::new(recipe));
        number
    }

    fn add_stage(&mut self, job: JobHandle, data: &Data) -> Result<StageHandle, Refusal> {
        let (tenant, name) = (self.state.job(job).tenant, self.state.job(job).name.clone());
        let number = u32::try_from(self.state.tables.stages.len())
            .ok()
            .filter(|_| self.state.stages_of(tenant).count() < STAGES_MAX);
        let full = || Refusal::Full {
            what: "jobs of a tenant that have ever declared data".into(),
            limit: STAGES_MAX as u64,
        };
        let handle = StageHandle(number.ok_or_else(full)?);
        self.state.index.links.named.insert((tenant, name.clone(), handle));
        let (size, timezone, cost) = (data.size, data.timezone.clone(), Cost::default());
        let stage = Stage {
            tenant,
            name,
            size,
            timezone,
            job: None,
            recipe: 0,
            pages: 0,
            cost,
            told: Timestamp(0),
            since: self.now,
            deferred: 0,
        };
        self.state.tables.stages.insert(handle, stage);
        self.state
            .tables
            .recipes
            .insert((handle, 0), Arc::new(Recipe { reads: Vec::new(), writes: Vec::new() }));
        Ok(handle)
    }

    fn stages_reading(&self, recipe: &Recipe) -> BTreeSet<StageHandle> {
        recipe
            .writes
            .iter()
            .flat_map(|write| stages_at(&self.state.index.links.readers, &write.address))
            .collect()
    }

    fn link_with_readers(&mut self, stage: StageHandle) {
        let mut readers = self.stages_reading(self.state.present_recipe(stage));
        self.link(stage);
        readers.extend(self.stages_reading(self.state.present_recipe(stage)));
        readers.into_iter().for_each(|reader| self.link(reader));
    }

    /// Gives the present links to a stage, and to those of its runs that wait.
    fn link(&mut self, stage: StageHandle) {
        let Stage { job: Some(job), recipe: before, .. } = *self.state.stage(stage) else { return };
        let number = self.number_of_recipe(stage, &Arc::clone(self.state.spec(self.state.job(job).spec)));
        let [old, new] = [before, number].map(|number| Arc::clone(self.state.recipe(stage, number)));
        self.state.index.links.leave(stage, &old);
        self.state.index.links.enter(stage, &new);
        if number == before {
            return;
        }
        self.state.tables.stages.update(&stage, |stage| stage.recipe = number);
        let runs: Vec<RunHandle> = self.state.index.active_runs_of(job).collect();
        for handle in runs {
            let run = self.state.run(handle);
            if let Some(&Making { window, begun: None, .. }) = run.making.as_deref()
                && window.stage == stage
            {
                let recipe = self.number_of_recipe(stage, &Arc::clone(self.state.spec(run.spec)));
                self.set_making(handle, Making { window, recipe, begun: None });
            }
        }
        self.look_at_stage(stage);
    }

    fn check_links(&self, handle: StageHandle) -> Result<(), String> {
        const RECIPES_MAX: u16 = 1_000;
        let state = &*self.state;
        let (stage, recipe) = (state.stage(handle), state.present_recipe(handle));
        if stage.recipe > RECIPES_MAX {
            return Err(format!(
                "the data of `{}` has changed {RECIPES_MAX} times; give the job a new name",
                stage.name
            ));
        }
        for write in &recipe.writes {
            let is_rival = |other: &StageHandle| {
                let mut writes = state.present_recipe(*other).writes.iter();
                *other != handle
                    && state.stage(*other).tenant == stage.tenant
                    && writes.any(|same| same.address == write.address && !(same.shared && write.shared))
            };
            if let Some(rival) = state.offers(stage.tenant, &write.address).find(is_rival) {
                let (rival, uri) = (&state.stage(rival).name, shown(&write.uri));
                return Err(format!(
                    "job `{rival}` writes `{uri}` already; if both are meant to, give the output `shared: true` in both"
                ));
            }
            let is_own = |other: &StageHandle| state.stage(*other).tenant == stage.tenant;
            if state.offers(stage.tenant, &write.address).filter(is_own).count() > WRITERS_MAX {
                let uri = shown(&write.uri);
                return Err(format!("{WRITERS_MAX} jobs write `{uri}` already; let an array do their work"));
            }
        }
        for read in &recipe.reads {
            let is_own =
                read.back > 0 && recipe.writes.iter().any(|write| overlap(&write.address, &read.address));
            if is_own || state.with_producers(read.producers.iter().copied()).contains(&handle) {
                return Err(format!(
                    "the input `{}` is made from an output of `{}` itself; jobs cannot read in a circle",
                    shown(&read.uri),
                    stage.name
                ));
            }
        }
        // A reader of another tenant only loses its link.
        let readers =
            self.stages_reading(recipe).into_iter().chain([handle]).map(|reader| state.stage(reader));
        for reader in readers.filter(|reader| reader.tenant == stage.tenant) {
            let spec = reader.job.map(|job| state.spec(state.job(job).spec));
            if let Some(uri) = spec.and_then(|spec| state.recipe_for(reader.tenant, &reader.name, spec).1) {
                return Err(format!(
                    "`{uri}` links a window of `{}` to more than {EDGES_OF_WINDOW_MAX} others; add a job with windows of a size between",
                    reader.name
                ));
            }
        }
        Ok(())
    }
}
