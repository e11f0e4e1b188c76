//! Finds out which URIs of different jobs mean the same data.

use std::collections::BTreeSet;

use berth_types::id::{StageHandle, TenantHandle};
use berth_types::job_spec::address::{folder, overlap};
use berth_types::job_spec::{JobSpec, Uri};
use berth_types::model::{Read, Recipe, Write};
use berth_types::time::window::format;
use imbl::OrdSet;

use crate::State;

/// The most windows that a window reads, and the most of one job that read it. One entry may look at all of them.
pub(crate) const EDGES_OF_WINDOW_MAX: u64 = 3_000;

/// The stages with an address that overlaps this one.
pub(crate) fn stages_at(stages: &OrdSet<(String, StageHandle)>, address: &str) -> BTreeSet<StageHandle> {
    let mut folders = address.match_indices('/').map(|(at, _)| &address[..at]);
    let top = folders.find(|folder| format::size(folder).is_some()).unwrap_or(address);
    let near =
        stages.range((top.to_owned(), StageHandle(0))..).take_while(|(other, _)| other.starts_with(top));
    near.filter(|(other, _)| overlap(address, other)).map(|(_, stage)| *stage).collect()
}

impl State {
    /// The recipe that a spec has now, as that of the job with this name. It leaves out the links that would give a window
    /// too many edges, and then also returns the first such input.
    pub fn recipe_for(&self, tenant: TenantHandle, job: &str, spec: &JobSpec) -> (Recipe, Option<Uri>) {
        let (owner, mut edges, mut left_out) = (&self.tenant(tenant).name, 0, None);
        let inputs = spec.data.iter().flat_map(|data| data.inputs.iter().map(|input| (data.size, input)));
        let reads = inputs.map(|(size, input)| {
            let (address, back) = (self.address(tenant, job, spec, &input.uri), u64::from(input.back));
            let from = if input.from.is_empty() { owner } else { &input.from };
            let producers = self.offers(tenant, &address).filter(|producer| {
                let producer = self.stage(*producer);
                self.tenant(producer.tenant).name == *from
                    && (producer.tenant, producer.name.as_str()) != (tenant, job)
            });
            let mut producers: Vec<StageHandle> = producers.collect();
            let sizes = producers.iter().map(|producer| self.stage(*producer).size);
            edges += sizes
                .map(|other| (size.parts(other) * (back + 1)).max(other.parts(size) + back))
                .sum::<u64>();
            if edges > EDGES_OF_WINDOW_MAX && !producers.is_empty() {
                producers.clear();
                left_out.get_or_insert_with(|| input.uri.clone());
            }
            Read {
                uri: input.uri.format(owner, job),
                address,
                producers,
                back: input.back,
                optional: input.optional,
            }
        });
        let reads = reads.collect();
        let writes = spec.data.iter().flat_map(|data| &data.outputs).map(|output| Write {
            uri: output.uri.format(owner, job),
            address: self.address(tenant, job, spec, &output.uri),
            readers: output.readers.clone(),
            shared: output.shared,
        });
        (Recipe { reads, writes: writes.collect() }, left_out)
    }

    /// The stages that write at an address, and let this tenant link to them.
    pub fn offers(&self, tenant: TenantHandle, address: &str) -> impl Iterator<Item = StageHandle> {
        let allows = move |write: &Write| {
            overlap(&write.address, address) && write.readers.contains(&self.tenant(tenant).name)
        };
        stages_at(&self.index.links.writers, address).into_iter().filter(move |stage| {
            self.stage(*stage).tenant == tenant || self.present_recipe(*stage).writes.iter().any(allows)
        })
    }

    /// Puts the store in place of a connection, and the volume in place of the path at which tasks see it.
    fn address(&self, tenant: TenantHandle, job: &str, spec: &JobSpec, uri: &Uri) -> String {
        let owner = &self.tenant(tenant).name;
        let format = uri.format(owner, job);
        let path = folder(&format);
        if let Some(connection) = uri.connection() {
            let store = self.tables.stores.get(&(tenant, connection.to_owned()));
            let store =
                store.map_or_else(|| format!("{connection}@{owner}"), |store| store.replace('%', "%%"));
            return path.replacen(&format!("://{connection}"), &format!("://{store}"), 1);
        }
        let in_volume = spec.tasks.iter().flat_map(|task| &task.volumes).find_map(|volume| {
            let rest = path.strip_prefix(volume.path.trim_end_matches('/'))?;
            (rest.is_empty() || rest.starts_with('/'))
                .then(|| format!("volume://{owner}/{}{rest}", volume.name))
        });
        in_volume.unwrap_or_else(|| path.to_owned())
    }
}
