//! Lets a [`Site`] carry out the typed remedies of a job's stalls.

use berth_types::command::Command;
use berth_types::command::reply::Reply;

use super::Site;
use crate::health::{Diagnosis, Remedy, diagnose};

impl Site {
    /// Returns the job's only diagnosis, after checking that its health says the same.
    fn diagnosis(&mut self, job: &str) -> Diagnosis {
        let handle = self.job(job);
        let mut found =
            diagnose(&self.cluster.state, &mut self.calendar, |_, _, _| None, handle, self.cluster.now);
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].describe(&self.cluster.state), self.health(job));
        found.remove(0)
    }

    pub(super) fn follow_remedies(&mut self, job: &str) {
        for remedy in self.diagnosis(job).remedies {
            self.follow(remedy);
        }
    }

    pub(super) fn follow_alternative(&mut self, job: &str) {
        let first = self.diagnosis(job).alternatives.remove(0);
        self.follow(first);
    }

    fn follow(&mut self, remedy: Remedy) {
        let name_of = |site: &Site, job| site.cluster.state.job(job).name.clone();
        match remedy {
            Remedy::Retry(run) => self.retry(run),
            Remedy::Run { job, time, values: None } => {
                self.run(&name_of(self, job), &time.rfc3339()[..16], None);
            }
            Remedy::SetPermits { semaphore, permits, .. } => {
                assert_eq!(self.cluster.set_semaphore(&semaphore, permits.try_into().unwrap()), Reply::Done);
            }
            Remedy::Cancel(runs) => {
                for run in runs {
                    self.execute(Command::CancelRun { run, skip_finally: false });
                }
            }
            Remedy::Dismiss { job, .. } => {
                self.dismiss(&name_of(self, job));
            }
            other => panic!("cannot follow {other:?}"),
        }
        self.settle();
    }
}
