//! Business calendars: `SetCalendar`, `DeleteCalendar`, and their effect on schedules (`docs/design/schedules.md`).

use std::sync::Arc;

use berth_types::command::UpdateMask;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::encoding::canonical::Digested;
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::job_spec::{JobSpec, Recurrence, ScheduleOwner};
use berth_types::model::WorkItem;
use berth_types::name::NameKind;
use berth_types::time::business::BusinessCalendar;

use super::tables;
use crate::cluster::keys_of;
use crate::store::{Change, Memory, SharedResource};
use crate::{State, runs, store};

pub(crate) fn set_calendar(
    cx: &mut Change<'_>,
    tenant: &str,
    name: String,
    update: &BusinessCalendar,
    mask: &UpdateMask,
) -> Result<Reply, Rejection> {
    let tenant = cx.state.resolve_tenant(tenant)?;
    if !NameKind::Object.is_valid(&name) {
        return Err(Rejection::Invalid(format!(
            "invalid calendar name: expected {}",
            NameKind::Object.rule()
        )));
    }

    let before = cx.state.calendar(tenant, &name);
    let calendar = before.map(|old| (**old).clone()).unwrap_or_default().with_update(update, mask);
    calendar.check().map_err(|error| Rejection::Invalid(error.to_string()))?;

    let charged = before.map_or(0, |old| old.memory());
    store::check_share(cx.state, tenant, SharedResource::Memory, calendar.memory().saturating_sub(charged))?;
    tables::calendars::insert(cx.state, (tenant, name.clone()), calendar.into());
    reschedule(cx, tenant, Arc::new(name), JobHandle(0));
    Ok(Reply::Done)
}

/// Has the leader compute the next scheduled time of a calendar's jobs again. Their cursors stay where they are, so
/// a time that has moved into the past is subject to the catch-up policy instead of being lost.
pub(crate) fn reschedule(
    cx: &mut Change<'_>,
    tenant: TenantHandle,
    calendar: Arc<String>,
    mut from: JobHandle,
) {
    while let Some(job) = next_calendar_user(cx.state, tenant, &calendar, from) {
        if !cx.try_spend() {
            return cx.enqueue_work(WorkItem::Reschedule { tenant, calendar, from: job });
        }
        runs::update_schedule(cx, job, |job| {
            if let Some(cursor) = job.cursor.as_mut().filter(|cursor| cursor.remaining != Some(0)) {
                // The new generation invalidates decisions that the leader has made with the old calendar.
                job.generation += 1;
                (cursor.generation, cursor.next) = (job.generation, Some(cursor.last));
            }
        });
        let at = store::unique_timestamp(cx);
        runs::retime(cx, job, at);
        from = JobHandle(job.0 + 1);
    }
}

pub(crate) fn delete_calendar(cx: &mut Change<'_>, tenant: String, name: String) -> Result<Reply, Rejection> {
    let owner = cx.state.resolve_tenant(&tenant)?;
    if let Some(job) = next_calendar_user(cx.state, owner, &name, JobHandle(0)) {
        let job = &cx.state.job(job).name;
        return Err(Rejection::InUse(format!(
            "cannot delete calendar `{name}`: job `{job}` uses it; change or delete the job first"
        )));
    }
    tables::calendars::remove(cx.state, &(owner, name.clone()))
        .ok_or(Rejection::UnknownCalendar { tenant, name })?;
    Ok(Reply::Done)
}

impl State {
    pub fn calendar(&self, tenant: TenantHandle, name: &str) -> Option<&Digested<BusinessCalendar>> {
        self.tables.calendars().get(&(tenant, name.to_owned()))
    }

    /// Rejects a spec that names a calendar which its tenant does not have.
    pub fn check_calendar(&self, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Rejection> {
        match spec.calendar().filter(|name| self.calendar(tenant, name).is_none()) {
            Some(name) => {
                Err(Rejection::UnknownCalendar { tenant: spec.tenant.clone(), name: name.to_owned() })
            }
            None => Ok(()),
        }
    }

    /// Returns the context in which to evaluate a job's recurrence. A job's former schedule may name a calendar that
    /// has been deleted since, and then gets the default calendar.
    pub fn schedule_owner<'a>(
        &'a self,
        tenant: TenantHandle,
        job: &'a str,
        when: &Recurrence,
    ) -> ScheduleOwner<'a> {
        let calendar = when.calendar().and_then(|name| self.calendar(tenant, name));
        ScheduleOwner { tenant: &self.tenant(tenant).name, job, calendar }
    }
}

fn next_calendar_user(state: &State, tenant: TenantHandle, name: &str, from: JobHandle) -> Option<JobHandle> {
    let key = |job| (tenant, name.to_owned(), job);
    state.index.calendar_users().range(key(from)..=key(JobHandle(u64::MAX))).next().map(|(.., job)| *job)
}

/// Removes one of a deleted tenant's calendars. Returns false if it has none.
pub(crate) fn erase_calendar(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let first = cx.state.tables.calendars().range(keys_of(tenant)).next().map(|(key, _)| key.clone());
    let Some(key) = first else { return false };

    tables::calendars::remove(cx.state, &key);
    true
}
