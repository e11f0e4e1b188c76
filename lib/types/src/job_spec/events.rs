//! Jobs that start when something arrives from outside: an event with a name, or a file.

use super::{
    Condition, ConditionKind, JobSpec, Overlap, Param, ParamKind, Pattern, ProgramSpec, Schedule, TaskSpec,
    Transfer, Wait, When,
};
use crate::encoding::canonical::canonical;
use crate::job_spec::template::Template;
use crate::name::{NAME_MAX, Named};
use crate::time::Millis;

/// The parameter in which a run gets its arrivals, a line for each.
pub const EVENTS_PARAM: &str = "events";
/// The job that lists files has the name of their job with this ending.
pub const LISTER_ENDING: &str = "-files";
const NAMES_MAX: usize = 32;

/// Which arrivals start a job, and how many of them one run takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Events {
    pub names: Vec<String>,
    /// Each new or changed file in this place is an arrival.
    pub files: Option<Template>,
    /// The time between two listings.
    pub every: Millis,
    /// A run starts when nothing has arrived for this time,
    pub quiet: Millis,
    /// or when the oldest arrival has waited for this time,
    pub max_wait: Millis,
    /// or when this many arrivals wait. It takes no more than these.
    pub max: u32,
    /// No run starts while the job has this many at work.
    pub max_parallel: u32,
}

canonical!(Events { 1: names, 2: files, 3: every, 4: quiet, 5: max_wait, 6: max, 7: max_parallel });

impl Events {
    /// The parameter of a job whose spec does not describe it.
    pub fn param() -> Param {
        let (name, default) = (EVENTS_PARAM.to_owned(), Some(Template::default()));
        Param { name, kind: ParamKind::Text, default, description: String::new() }
    }
}

impl JobSpec {
    /// Says what is wrong with `events`. `None` if it can be used.
    pub fn events_mistake(&self) -> Option<String> {
        let events = self.events.as_ref()?;
        if events.names.is_empty() && events.files.is_none() {
            return Some("`events` has neither `names` nor `files`".into());
        }
        if events.names.len() > NAMES_MAX || !events.names.iter().all(|name| Named::Ours.fits(name)) {
            return Some(format!(
                "a job has at most {NAMES_MAX} events, and a name has {}",
                Named::Ours.rule()
            ));
        }
        if !self.params.iter().any(|param| param.name == EVENTS_PARAM && param.kind == ParamKind::Text) {
            return Some(format!(
                "a run gets its events in the parameter `{EVENTS_PARAM}`, which must be a text"
            ));
        }
        if let Some(param) = self.params.iter().find(|param| param.default.is_none()) {
            return Some(format!(
                "parameter `{}` needs a default, because events give no values",
                param.name
            ));
        }
        let files = events.files.as_ref()?;
        let longest = NAME_MAX - LISTER_ENDING.len();
        if self.name.len() > longest {
            return Some(format!("the name of a job with `files` has at most {longest} characters"));
        }
        let text = files.to_string();
        let is_place =
            ["/", "file://", "az://", "s3://", "sftp://"].iter().any(|start| text.starts_with(start));
        if !is_place || files.variables().next().is_some() || !(text.ends_with('/') || text.contains('*')) {
            return Some(format!(
                "`{text}` is no fixed folder: write /PATH/ or az://CONNECTION/CONTAINER/PATH/, or a pattern such as /PATH/**/*.csv"
            ));
        }
        Transfer::place_mistake(files).map(|mistake| format!("`{text}` {mistake}"))
    }

    /// The job that lists the files of this one. It sees what the first task sees.
    pub fn lister(&self) -> Option<JobSpec> {
        let events = self.events.as_ref()?;
        let condition =
            Condition { kind: ConditionKind::New, subject: events.files.clone()?, settings: Vec::new() };
        let wait = Wait { every: events.every, ..Wait::until(vec![condition]) };
        Some(JobSpec {
            kind: self.kind,
            tenant: self.tenant.clone(),
            name: format!("{}{LISTER_ENDING}", self.name),
            priority: self.priority,
            schedule: Some(Schedule::new(When::new(Pattern::Every(events.every)), Overlap::Skip)),
            tasks: vec![TaskSpec::waiting_for(self.tasks.first()?, "list".to_owned(), wait)],
            params: Vec::new(),
            after: None,
            timeout: None,
            queue_timeout: None,
            data: None,
            events: None,
            notify: self.notify.clone(),
            deadline: None,
            upload: None,
        })
    }

    pub fn is_lister(&self) -> bool {
        self.tasks.iter().any(|task| match &task.program {
            ProgramSpec::Wait(wait) => {
                wait.conditions.iter().any(|condition| condition.kind == ConditionKind::New)
            }
            _ => false,
        })
    }
}
