//! Whose data a generation holds (`docs/design/transfers.md#series`).
//!
//! The name of a [series](super::series) comes from a spec, which two clusters, or two runs with different parameters,
//! have in common. So a trailer also has the *cluster* and the *variant*, a hash of those parameters. Each combination
//! is a series of its own in the same location: it expires only its own generations, and a restore must tell which it
//! means.
//!
//! A generation is *unmarked* if it names no cluster. A cluster *adopts* those that it can show to be its own, and never
//! expires the others.

use std::collections::BTreeMap;
use std::env;

use berth_transfer_spec::provenance;

use super::generation::Generation;
use super::manifest::Trailer;
use crate::error::Error;
use crate::report::Report;
use crate::spec::TransferSpec;

/// Stands for the cluster of unmarked generations, next to marked ones.
const UNKNOWN_CLUSTER: &str = "unknown";

impl Trailer {
    /// Returns the identity of the cluster, if it is known.
    fn known_cluster(&self) -> Option<&str> {
        self.cluster.as_deref().filter(|cluster| !cluster.is_empty())
    }

    /// Returns `true` if both backups have run in the same place with the same parameters. Clusters without an identity
    /// cannot be told apart, so they do not even match themselves.
    pub(super) fn has_owner_of(&self, other: &Trailer) -> bool {
        self.cluster.as_deref() != Some("") && self.cluster == other.cluster && self.variant == other.variant
    }

    /// Returns `true` if the backup with this trailer may count and expire a generation.
    pub(super) fn owns(&self, generation: &Generation) -> bool {
        let has_same_variables = match (&self.variables, &generation.trailer.variables) {
            (Some(own), Some(other)) => own == other,
            (Some(own), None) => own.is_empty(),
            (None, _) => true,
        };
        self.adopted.contains(&generation.name)
            || (self.has_owner_of(&generation.trailer)
                && has_same_variables
                && !self.is_edit_of(&generation.trailer))
    }

    /// Returns `true` if the job has given its command other variables than for an earlier backup. Those of a trial
    /// are expected to differ.
    fn is_edit_of(&self, earlier: &Trailer) -> bool {
        let digests = self.job_variables.as_ref().zip(earlier.job_variables.as_ref());
        !earlier.trial && digests.is_some_and(|(own, other)| own != other)
    }

    /// Returns `true` unless a generation is known to be another cluster's.
    pub(super) fn may_share_cluster_with(&self, other: &Trailer) -> bool {
        other.known_cluster().is_none_or(|cluster| self.known_cluster() == Some(cluster))
    }

    /// Returns the name of the series, with its cluster and variant.
    fn full_series(&self, default_cluster: Option<&str>) -> String {
        self.series_in(self.known_cluster().or(default_cluster))
    }

    /// Returns the name of the series, with the given cluster and its own variant.
    fn series_in(&self, cluster: Option<&str>) -> String {
        let mut name = self.series.clone();
        for (mark, part) in [('@', cluster), ('+', self.variant.as_deref())] {
            name.extend(part.map(|part| format!("{mark}{part}")));
        }
        name
    }
}

/// Returns a trailer with the cluster and the variant of this process.
pub(super) fn of_this_task() -> Trailer {
    Trailer {
        cluster: env::var(provenance::CLUSTER).ok(),
        variant: env::var(provenance::VARIANT).ok().filter(|variant| !variant.is_empty()),
        ..Trailer::default()
    }
}

/// Returns a trailer that says whose generation a backup of the series `name` writes after the sorted `earlier`.
pub(super) fn claim(spec: &TransferSpec, name: String, earlier: &[Generation]) -> Trailer {
    let mut own = Trailer { series: name, ..of_this_task() };
    if spec.options.series.is_some()
        && let Some(named) = find_named(&own, earlier)
    {
        own.series.clone_from(&named.trailer.series);
        own.variant = own.variant.or_else(|| named.trailer.variant.clone());
        take_over(&mut own, named, earlier);
    }
    if own.successors.is_empty() {
        own.successors = successors_of(&own, earlier);
    }
    if own.cluster.is_none() {
        return own;
    }

    // The cluster forgets its runs, so each generation passes on what is known.
    let listed = env::var(provenance::GENERATIONS).ok();
    let predecessors = || earlier.iter().map(|it| &it.trailer).filter(|it| own.has_owner_of(it));
    let is_shown = |name: &String| {
        listed.iter().flat_map(|names| names.split(' ')).any(|listed| listed == name)
            || predecessors().any(|it| it.adopted.contains(name))
    };
    let unmarked = || earlier.iter().filter(|it| !it.is_damaged && it.trailer.known_cluster().is_none());
    let adopted: Vec<String> = unmarked().map(|it| it.name.clone()).filter(is_shown).collect();

    // If the cluster knows its generations, and none of a task's is among them, that task ran elsewhere.
    let has_other_task = unmarked().any(|it| it.trailer.tenant.is_some() && !it.trailer.trial);
    let is_stranger = listed.is_some() && has_other_task && adopted.is_empty();
    let continues = own.variant.is_none() && (!is_stranger || predecessors().any(|it| it.continues));
    Trailer { adopted, continues, ..own }
}

/// The series that a spec names.
#[derive(Debug, Clone, Copy)]
struct Named<'a> {
    /// The trailer of one of its generations.
    trailer: &'a Trailer,
    /// The cluster in the name: that of the trailer, or one of its successors.
    cluster: &'a str,
}

/// Returns the cluster's series that the user has named: by its full name, or in a shell by a name that only one cluster
/// uses.
fn find_named<'a>(own: &Trailer, generations: &'a [Generation]) -> Option<Named<'a>> {
    let marked = || generations.iter().filter(|it| is_marked(it)).map(|it| &it.trailer);
    let by_successor = marked()
        .flat_map(|trailer| trailer.successors.iter().map(move |it| Named { trailer, cluster: it.as_str() }));
    let by_cluster =
        || marked().filter_map(|trailer| Some(Named { trailer, cluster: trailer.known_cluster()? }));

    let mut names = by_successor.chain(by_cluster());
    if let Some(named) = names.find(|it| it.trailer.series_in(Some(it.cluster)) == own.series) {
        return Some(named);
    }

    let first = by_cluster().find(|it| {
        own.cluster.is_none() && it.trailer.series == own.series && it.trailer.variant.is_none()
    })?;
    marked().all(|it| it.cluster == first.trailer.cluster).then_some(first)
}

/// Gives `own` the cluster of the named series, if it may write in that cluster's place.
///
/// The name stays in the spec, which other clusters may run too. So a series passes only from the cluster that holds it,
/// and never to a trial restore. Any other cluster has a series of its own.
fn take_over(own: &mut Trailer, named: Named<'_>, earlier: &[Generation]) {
    let mut successors = successors_of(named.trailer, earlier);
    let holder = successors.last().map(String::as_str).or(named.trailer.known_cluster());

    if let Some(cluster) = own.cluster.as_deref()
        && own.cluster != named.trailer.cluster
        && holder != Some(cluster)
    {
        // The highest of an identity's 64 bits marks a trial restore.
        let is_real = u64::from_str_radix(cluster, 16).is_ok_and(|identity| identity >> 63 == 0);
        if !is_real || holder != Some(named.cluster) {
            return;
        }
        successors.push(cluster.to_owned());
    }

    own.cluster.clone_from(&named.trailer.cluster);
    own.successors = successors;
}

/// Returns the clusters that have taken over from that of `trailer`.
fn successors_of(trailer: &Trailer, generations: &[Generation]) -> Vec<String> {
    let of_cluster = generations.iter().filter(|it| is_marked(it) && it.trailer.cluster == trailer.cluster);
    of_cluster.map(|it| &it.trailer.successors).max_by_key(|it| it.len()).cloned().unwrap_or_default()
}

fn is_marked(generation: &Generation) -> bool {
    generation.trailer.known_cluster().is_some() && !generation.trailer.trial
}

/// Reports the generations that stay because they may hold other data.
pub(super) fn report_others(own: &Trailer, others: &[Generation], report: &Report) {
    let intact = || others.iter().filter(|it| !it.is_damaged);
    let unmarked: Vec<&Generation> = intact().filter(|it| it.trailer.known_cluster().is_none()).collect();
    if let Some(Generation { name, file, .. }) = unmarked.last() {
        report.notice(format_args!(
            "generations that this backup cannot show to be its own never expire ({}, up to {name}); delete their \
             manifests, such as generations/{}, once you no longer need them",
            unmarked.len(),
            file.path
        ));
    }

    let before_edit = intact().rfind(|it| own.has_owner_of(&it.trailer) && own.is_edit_of(&it.trailer));
    if let Some(Generation { name, .. }) = before_edit {
        report.notice(format_args!(
            "generations up to {name} do not expire, because the job's `env` or parameters were different; if they \
             have the same data, set `series` to `{}`",
            own.series
        ));
    }

    let mut marked =
        intact().filter(|it| is_marked(it) && !own.has_owner_of(&it.trailer)).map(|it| &it.trailer);
    let (difference, other) = match own.variant {
        Some(_) => ("cluster or parameters", marked.next_back()),
        None => ("cluster", marked.rfind(|it| it.cluster != own.cluster)),
    };
    if let Some(other) = other {
        report.notice(format_args!(
            "this backup has the series `{}`, apart from `{}`, which differs in its {difference}; name it in `series` \
             to restore it",
            own.full_series(None),
            other.full_series(None)
        ));
        if own.variant.is_some() && other.cluster == own.cluster {
            report.notice(
                "runs with other parameters never expire each other's generations; if the parameters do not choose \
                 the data, set `BERTH_VARIANT: \"\"` in the task's `env`",
            );
        }
        if let Some(holder) = other.successors.last().filter(|_| other.cluster != own.cluster) {
            report.notice(format_args!(
                "another cluster has taken over that series; to replace it, set `series` to `{}`",
                other.series_in(Some(holder.as_str()))
            ));
        }
    }
}

/// The series of the generations in a location, as a restore sees them.
#[derive(Debug, Clone, Copy)]
pub struct Families<'a>(pub &'a [Generation]);

impl<'a> Families<'a> {
    /// Returns the full name of a generation's series. It is empty in format 1, and if the manifest is damaged.
    pub fn name_of(self, generation: &Generation) -> String {
        if generation.trailer.series.is_empty() {
            return String::new();
        }

        let has_marked = self.0.iter().any(is_marked);
        self.head_of(generation).full_series(has_marked.then_some(UNKNOWN_CLUSTER))
    }

    /// Returns the newest generation that follows `selected`, and whose series differs from it only by parameters.
    pub(super) fn newer_variant(
        self,
        selected: &Generation,
        matches: impl Fn(&Generation) -> bool,
    ) -> Option<&'a Generation> {
        let head = self.head_of(selected);
        let is_variant = |other: &Trailer| {
            !other.trial && other.cluster == head.cluster && other.variant.is_some() && head.variant.is_none()
        };
        let mut newer = self.0.iter().rev().take_while(|it| it.name != selected.name);
        newer.find(|it| is_variant(&it.trailer) && matches(it))
    }

    /// Returns the trailer that decides a generation's series. An unmarked one belongs to the series that has adopted
    /// it, or else to the only one that continues it.
    fn head_of<'b>(self, generation: &'b Generation) -> &'b Trailer
    where
        'a: 'b,
    {
        let Generation { name, trailer, .. } = generation;
        if trailer.known_cluster().is_some() {
            return trailer;
        }

        let marked = || self.0.iter().filter(|it| is_marked(it)).map(|it| &it.trailer);
        if let Some(adopter) = marked().find(|it| it.adopted.contains(name)) {
            return adopter;
        }

        let is_heir = |it: &&Trailer| {
            it.continues
                && it.sequence > trailer.sequence
                && it.series == trailer.series
                && trailer.variant.is_none()
        };
        let mut heirs = marked().filter(is_heir);
        heirs.next().filter(|first| heirs.all(|other| other.cluster == first.cluster)).unwrap_or(trailer)
    }

    /// Returns the generations among which `latest` or a time selects: those of the only series, or of the one that
    /// `requested` names, and those whose series is unknown. A run with parameters of its own counts only if it is
    /// requested, or if no run has the defaults.
    ///
    /// # Errors
    /// Returns an error that lists the series, unless exactly one fits.
    pub(super) fn choose(
        self,
        requested: Option<&str>,
        location: &str,
    ) -> Result<Vec<&'a Generation>, Error> {
        let real = || self.0.iter().filter(|it| !it.trailer.trial);
        let mut newest: BTreeMap<String, &Generation> = real().map(|it| (self.name_of(it), it)).collect();
        newest.remove("");

        let mut fitting: Vec<(&String, &Trailer)> =
            newest.iter().map(|(name, generation)| (name, self.head_of(generation))).collect();
        if let Some(requested) = requested {
            let is_full_name = newest.contains_key(requested);
            fitting.retain(
                |(name, head)| if is_full_name { *name == requested } else { head.series == requested },
            );
        }

        // Unmarked generations may have had any parameters, so a cluster's variant does not give way to them.
        let defaults: Vec<&Trailer> =
            fitting.iter().map(|it| it.1).filter(|it| it.variant.is_none()).collect();
        let gives_way = |head: &Trailer| {
            let outranks =
                |default: &&Trailer| default.known_cluster().is_some() || head.known_cluster().is_none();
            head.variant.is_some() && defaults.iter().any(outranks)
        };
        fitting.retain(|(_, head)| !gives_way(head));

        let chosen = match (fitting.as_slice(), requested) {
            ([(name, _)], _) => name.as_str(),
            ([], None) => "",
            (several, _) => {
                let cause =
                    if several.is_empty() { "it has no such series" } else { "it has several series" };
                let series: String = newest
                    .iter()
                    .map(|(series, newest)| format!("\n  {series}, up to {}", newest.name))
                    .collect();
                return Err(Error::invalid(format!(
                    "cannot choose a generation in {location}: {cause}; name a generation, or one of these in \
                     `backup.series` (`--series`):{series}"
                )));
            }
        };
        Ok(real().filter(|it| [chosen, ""].contains(&self.name_of(it).as_str())).collect())
    }
}
