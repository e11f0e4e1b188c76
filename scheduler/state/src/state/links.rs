use berth_types::id::{JobHandle, RunHandle, StageHandle, TenantHandle};
use berth_types::model::{RebuildState, Recipe, Window};
use imbl::OrdSet;

use super::{End, Tables};

/// The part of the index that is about declared data and arrivals.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Links {
    pub(crate) named: OrdSet<(TenantHandle, String, StageHandle)>,
    /// Stages with a job, by the addresses of their outputs and of their inputs.
    pub(crate) writers: OrdSet<(String, StageHandle)>,
    pub(crate) readers: OrdSet<(String, StageHandle)>,
    /// A producer, and a stage with the number of a recipe that reads it.
    pub(crate) read_by: OrdSet<(StageHandle, (StageHandle, u16))>,
    /// Runs that are not over.
    pub(crate) runs: OrdSet<(Window, RunHandle)>,
    pub(crate) rebuilds: OrdSet<(u64, RebuildState, Window)>,
    /// The names and ids of the arrivals that are remembered.
    pub(crate) arrivals: OrdSet<(JobHandle, String, String)>,
}

impl Links {
    pub(super) fn of(tables: &Tables) -> Links {
        let mut links = Links::default();
        for (handle, stage) in tables.stages.iter() {
            links.named.insert((stage.tenant, stage.name.clone(), *handle));
            if let Some(recipe) = stage.job.and(tables.recipes.get(&(*handle, stage.recipe))) {
                links.enter(*handle, recipe);
            }
        }
        for (key, recipe) in tables.recipes.iter() {
            links.read_by.extend(recipe.producers().map(|producer| (producer, *key)));
        }
        for (handle, run) in tables.runs.iter().filter(|(_, run)| End::of(run).is_none()) {
            links.runs.extend(run.making.as_ref().map(|making| (making.window, handle)));
        }
        links
            .rebuilds
            .extend(tables.rebuilds.iter().map(|((window, id), rebuild)| (*id, rebuild.state, *window)));
        let arrivals = tables.arrivals.iter().filter(|(_, arrival)| !arrival.name.is_empty());
        links
            .arrivals
            .extend(arrivals.map(|((job, _), arrival)| (*job, arrival.name.clone(), arrival.id.clone())));
        links
    }

    pub(crate) fn enter(&mut self, stage: StageHandle, recipe: &Recipe) {
        self.readers.extend(recipe.reads.iter().map(|read| (read.address.clone(), stage)));
        self.writers.extend(recipe.writes.iter().map(|write| (write.address.clone(), stage)));
    }

    pub(crate) fn leave(&mut self, stage: StageHandle, recipe: &Recipe) {
        for read in &recipe.reads {
            self.readers.remove(&(read.address.clone(), stage));
        }
        for write in &recipe.writes {
            self.writers.remove(&(write.address.clone(), stage));
        }
    }
}
