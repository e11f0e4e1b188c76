//! Business calendars: `SetCalendar`, `DeleteCalendar`, and their effect on schedules (`docs/adr/0104`).

use std::sync::Arc;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::encoding::canonical::Digested;
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::job_spec::{JobSpec, Recurrence, ScheduleOwner};
use berth_types::model::WorkItem;
use berth_types::name::NameKind;
use berth_types::time::business::BusinessCalendar;

use crate::State;
use crate::apply::Change;
use crate::shares::{Memory, SharedResource};

impl Change<'_> {
    pub(in crate::apply) fn set_calendar(
        &mut self,
        tenant: &str,
        name: String,
        calendar: BusinessCalendar,
    ) -> Result<Reply, Rejection> {
        let tenant = self.state.resolve_tenant(tenant)?;
        if !NameKind::Object.is_valid(&name) {
            return Err(Rejection::Invalid(format!(
                "invalid calendar name: expected {}",
                NameKind::Object.rule()
            )));
        }
        let charged = self.state.calendar(tenant, &name).map_or(0, |old| old.memory());
        self.state.check_share(tenant, SharedResource::Memory, calendar.memory().saturating_sub(charged))?;
        self.state.index.refund(tenant, charged);
        self.state.index.charge(tenant, calendar.memory());
        self.state.tables.calendars.insert((tenant, name.clone()), calendar.into());
        self.reschedule(tenant, Arc::new(name), JobHandle(0));
        Ok(Reply::Done)
    }

    /// Has the leader compute the next scheduled time of a calendar's jobs again. Their cursors stay where they are, so
    /// a time that has moved into the past is subject to the catch-up policy instead of being lost.
    pub(in crate::apply) fn reschedule(
        &mut self,
        tenant: TenantHandle,
        calendar: Arc<String>,
        mut from: JobHandle,
    ) {
        while let Some(job) = self.state.next_calendar_user(tenant, &calendar, from) {
            if !self.try_spend() {
                return self.enqueue_work(WorkItem::Reschedule { tenant, calendar, from: job });
            }
            self.update_schedule(job, |job| {
                if let Some(cursor) = job.cursor.as_mut().filter(|cursor| cursor.remaining != Some(0)) {
                    // The new generation invalidates decisions that the leader has made with the old calendar.
                    job.generation += 1;
                    (cursor.generation, cursor.next) = (job.generation, Some(cursor.last));
                }
            });
            from = JobHandle(job.0 + 1);
        }
    }

    pub(in crate::apply) fn delete_calendar(
        &mut self,
        tenant: String,
        name: String,
    ) -> Result<Reply, Rejection> {
        let owner = self.state.resolve_tenant(&tenant)?;
        if let Some(job) = self.state.next_calendar_user(owner, &name, JobHandle(0)) {
            let job = &self.state.job(job).name;
            return Err(Rejection::InUse(format!(
                "cannot delete calendar `{name}`: job `{job}` uses it; change or delete the job first"
            )));
        }
        let removed = self.state.tables.calendars.remove(&(owner, name.clone()));
        self.state.index.refund(owner, removed.ok_or(Rejection::UnknownCalendar { tenant, name })?.memory());
        Ok(Reply::Done)
    }
}

impl State {
    pub fn calendar(&self, tenant: TenantHandle, name: &str) -> Option<&Digested<BusinessCalendar>> {
        self.tables.calendars.get(&(tenant, name.to_owned()))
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

    fn next_calendar_user(&self, tenant: TenantHandle, name: &str, from: JobHandle) -> Option<JobHandle> {
        let key = |job| (tenant, name.to_owned(), job);
        self.index
            .ledger
            .calendar_users
            .range(key(from)..=key(JobHandle(u64::MAX)))
            .next()
            .map(|(.., job)| *job)
    }
}
