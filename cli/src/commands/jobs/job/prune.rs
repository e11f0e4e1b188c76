//! `berth job apply --prune`: deletes the jobs that a directory no longer defines.
//!
//! The servers record from which repository and file each job was applied. `find` lists the jobs whose file
//! was within one of the given directories (the *checkouts*), and subtracts those that are defined now. The
//! rest are *orphans*. An orphan is not deleted if it has an *obstacle*: its file was merely skipped or not
//! checked out, another job depends on it, or it has unfinished work.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use berth_client::api::JobView;
use berth_client::{Client, Error};
use berth_types::job_spec::JobSpec;
use berth_types::name::pluralize;
use serde_json::{Value, json};

use super::checkout::Checkout;
use super::registered_spec;
use super::specs;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::contexts::default_tenant;
use crate::spec_file::Spec;

/// A registered job that was applied from a directory, and that is not among the directory's specs now.
#[derive(Debug)]
pub(super) struct Orphan {
    spec: JobSpec,
    file: PathBuf,
    /// Why the job cannot be deleted.
    obstacle: Option<String>,
}

/// Finds the orphans of directories, downstream jobs first. `tenant` is the value of `--tenant`.
///
/// Also returns the jobs, as `TENANT/NAME`, that are kept because they may belong to another tenant's deployment.
pub(super) async fn find(
    client: &Client,
    checkouts: &[Checkout],
    current: &[Spec],
    tenant: Option<&str>,
) -> Result<(Vec<Orphan>, BTreeSet<String>), Failure> {
    let defined = specs::names(current);
    let mut tenants: BTreeSet<&str> = current.iter().map(|spec| spec.parsed.job.tenant.as_str()).collect();
    if tenants.is_empty() {
        tenants.insert(tenant.unwrap_or(default_tenant()));
    }

    let mut gone = BTreeMap::new();
    let mut kept = BTreeSet::new();
    for checkout in checkouts {
        for job in client.jobs_from(&checkout.repository).collect().await? {
            let Some(source) = job.source else { continue };
            let Some(file) = checkout.file_of(&source) else { continue };

            // One directory can be applied once per tenant with `--tenant`, and those deployments must not
            // prune each other's jobs. Without the flag, consider only jobs whose file named their tenant, or
            // that are in the default one.
            let is_candidate = match tenant {
                Some(tenant) => job.tenant == tenant,
                None => source.sets_tenant || job.tenant == default_tenant(),
            };
            let key = (job.tenant, job.name);
            if !is_candidate || defined.contains(&key) {
                continue;
            }

            // The tenant that a file names can depend on the environment or the branch. If no current spec
            // uses this job's tenant, the job may belong to another deployment, so only report it.
            if tenants.contains(key.0.as_str()) {
                gone.insert(key, file);
            } else {
                kept.insert(format!("{}/{}", key.0, key.1));
            }
        }
    }

    let orphans = load_orphans(client, checkouts, current, gone).await?;
    Ok((downstream_first(orphans)?, kept))
}

/// Loads each job in `gone`, which maps a tenant and a name to the job's former file, and checks whether it can be deleted.
async fn load_orphans(
    client: &Client,
    checkouts: &[Checkout],
    current: &[Spec],
    gone: BTreeMap<(String, String), PathBuf>,
) -> Result<Vec<Orphan>, Failure> {
    let omitted: Vec<PathBuf> = checkouts.iter().flat_map(Checkout::omitted_paths).collect();
    let mut orphans = Vec::new();
    for ((tenant, name), file) in gone {
        let job = client.job(&tenant, &name, 0).await?;
        let spec = registered_spec(&job)?.ok_or(Error::Malformed { what: "the spec" })?;
        let dependent = current.iter().find(|other| specs::is_needed_by(&spec, &other.parsed.job));
        let has_queue = spec.events.is_some() && !job.is_template && !job.triggers_inactive;
        let pending_events = if has_queue { client.events(&tenant, &name).await?.waiting } else { 0 };

        let was_skipped = file.exists() && !current.iter().any(|other| Path::new(&other.file) == file);
        let obstacle = if was_skipped {
            Some(format!(
                "`{}` exists but was skipped; fix or remove it, or run `berth job delete {tenant}/{name}`",
                file.display()
            ))
        } else if let Some(path) = omitted.iter().find(|path| file.starts_with(path)) {
            Some(format!("`{}` is not checked out; use a full checkout, with submodules", path.display()))
        } else if let Some(dependent) = dependent {
            Some(format!("`{}` depends on it", dependent.file))
        } else {
            unfinished_work(&spec, &job, pending_events)
        };
        orphans.push(Orphan { spec, file, obstacle });
    }
    Ok(orphans)
}

/// Describes the work that keeps a job from being deleted, if it has any.
fn unfinished_work(spec: &JobSpec, job: &JobView, pending_events: u64) -> Option<String> {
    let JobView { tenant, name, .. } = job;
    if spec.service.is_some() && job.enabled {
        return Some(format!(
            "it is a service that has not been stopped; run `berth service delete {tenant}/{name}`"
        ));
    }

    if job.active_runs > 0 {
        let runs = pluralize(job.active_runs, "active run");
        return Some(format!("it has {runs}; apply again later, or after `berth job stop {tenant}/{name}`"));
    }

    if pending_events > 0 {
        let events = pluralize(pending_events, "pending event");
        return Some(format!(
            "it has {events}; let them run first, or discard them with `berth job delete {tenant}/{name}`"
        ));
    }
    None
}

/// Sorts orphans so that each is deleted before the jobs that it depends on. If one cannot be deleted, those
/// jobs get an obstacle too.
fn downstream_first(orphans: Vec<Orphan>) -> Result<Vec<Orphan>, Failure> {
    let mut sorted: Vec<Orphan> = Vec::new();
    for mut orphan in specs::sort_by_dependencies(orphans, |orphan| &orphan.spec)?.into_iter().rev() {
        let dependent = sorted
            .iter()
            .find(|other| other.obstacle.is_some() && specs::is_needed_by(&orphan.spec, &other.spec));
        if orphan.obstacle.is_none() {
            orphan.obstacle = dependent.map(|other| format!("job `{}` depends on it", other.spec.name));
        }
        sorted.push(orphan);
    }
    Ok(sorted)
}

impl Orphan {
    /// Describes what [`Orphan::delete`] would do, as text and as JSON.
    pub(super) fn plan(&self) -> (String, Value) {
        match &self.obstacle {
            Some(obstacle) => self.describe(&format!("cannot be pruned: {obstacle}")),
            None => self.describe(&format!("would be deleted (was in {})", self.file.display())),
        }
    }

    /// Deletes the job. Returns the output as text and as JSON.
    pub(super) async fn delete(&self, client: &Client) -> Result<(String, Value), Failure> {
        let JobSpec { tenant, name, .. } = &self.spec;
        if let Some(obstacle) = &self.obstacle {
            return Err(Failure::new(
                Exit::QuotaOrConflict,
                None,
                format!("cannot prune {tenant}/{name}: {obstacle}"),
            ));
        }

        client.delete_job(tenant, name).await?;
        Ok(self.describe(&format!("deleted (was in {})", self.file.display())))
    }

    fn describe(&self, outcome: &str) -> (String, Value) {
        let JobSpec { tenant, name, .. } = &self.spec;
        let file = self.file.display().to_string();
        let json = json!({ "tenant": tenant, "job": name, "file": file, "obstacle": self.obstacle });
        (format!("{tenant}/{name}: {}\n", berth_spec::escape(outcome)), json)
    }
}
