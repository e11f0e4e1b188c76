//! Declared inputs and outputs, and the external events that trigger a job.

use std::convert::Infallible;
use std::fmt;

use super::builtin::connection_of;
use super::{
    Condition, ConditionKind, JobSpec, Overlap, Param, ParamKind, Pattern, ProgramSpec, STORES, Schedule,
    TaskSpec, Transfer, Wait, When,
};
use crate::encoding::canonical::canonical;
use crate::job_spec::template::{Template, Variable};
use crate::name::{NAME_MAX, Named};
use crate::time::Millis;
use crate::time::window::{Size, format};

/// The most earlier windows that an input includes.
pub const BACK_MAX: u32 = 366;
/// The most inputs of a job, the most outputs, and the most readers of one.
const LIST_MAX: usize = 32;
const URI_BYTES_MAX: usize = 512;
/// The URIs of a run must fit into one environment variable.
const ALL_URIS_BYTES_MAX: u64 = 100_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Data {
    pub size: Size,
    /// The time zone of days and months. Empty for UTC.
    pub timezone: String,
    pub inputs: Vec<Input>,
    pub outputs: Vec<Output>,
    /// Stale windows are made again without a repair.
    pub rebuilds: bool,
}

canonical!(Data { 1: size, 2: timezone, 3: inputs, 4: outputs, 5: rebuilds });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Input {
    pub uri: Uri,
    /// The tenant of the producer. Empty for the job's own.
    pub from: String,
    /// A run also reads the time of this many windows before its own.
    pub back: u32,
    /// A run does not wait for what is missing.
    pub optional: bool,
}

canonical!(Input { 1: uri, 2: from, 3: back, 4: optional });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    pub uri: Uri,
    /// Other tenants whose jobs may link to it.
    pub readers: Vec<String>,
    /// Other jobs of the tenant may write it, too.
    pub shared: bool,
}

canonical!(Output { 1: uri, 2: readers, 3: shared });

/// Where the data of each window is: `az://lake/raw/${window:%Y/%m/%d}/*.json`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uri(pub Template);

canonical!(Uri(_));

impl Input {
    pub fn new(uri: Uri) -> Input {
        Input { uri, from: String::new(), back: 0, optional: false }
    }

    /// What a run waits for while no job produces the input. `None` if it does not wait, or no node can look there.
    pub fn condition(&self) -> Option<Condition> {
        let text = self.uri.to_string();
        let is_known =
            text.starts_with('/') || text.starts_with("file://") || self.uri.connection().is_some();
        let condition =
            Condition { kind: ConditionKind::Exists, subject: self.uri.0.clone(), settings: Vec::new() };
        (is_known && !self.optional).then_some(condition)
    }
}

impl Output {
    pub fn new(uri: Uri) -> Output {
        Output { uri, readers: Vec::new(), shared: false }
    }
}

impl Uri {
    /// The same as one text of [`mod@format`].
    pub fn format(&self, tenant: &str, job: &str) -> String {
        // No text of a spec has a zero byte, so it can stand for the percent signs of formats.
        let Ok(text) = self.0.render(|variable| {
            Ok::<_, Infallible>(match variable {
                Variable::Window(format) => format.replace('%', "\0"),
                Variable::Tenant => tenant.to_owned(),
                Variable::JobName => job.to_owned(),
                _ => String::new(),
            })
        });
        text.replace('%', "%%").replace('\0', "%")
    }

    /// The smallest windows that have their own place. `None` if all have the same.
    pub fn size(&self) -> Option<Size> {
        format::size(&self.format("", ""))
    }

    pub fn connection(&self) -> Option<&str> {
        connection_of(&self.0)
    }

    /// Says what is wrong with it. `None` if it can be used.
    pub fn mistake(&self) -> Option<String> {
        let text = self.to_string();
        let is_fixed = |variable: &&Variable| {
            matches!(variable, Variable::Window(_) | Variable::Tenant | Variable::JobName)
        };
        if let Some(variable) = self.0.variables().find(|variable| !is_fixed(variable)) {
            return Some(format!(
                "uses `{variable}`; it can use `{{window:%Y/%m/%d}}`, `${{tenant}}` and `${{job.name}}`"
            ));
        }
        if text.len() > URI_BYTES_MAX || text.contains(char::is_control) {
            return Some(format!("is not one line of at most {URI_BYTES_MAX} bytes"));
        }
        if let Some(letter) = format::gap(&self.format("", "")) {
            return Some(format!("has no `%{letter}`, so later windows would overwrite earlier ones"));
        }
        match text.split_once("://") {
            Some((store, _)) if STORES.contains(&store) => Transfer::place_mistake(&self.0),
            Some((store, _)) if store.chars().all(char::is_alphanumeric) => None,
            _ if text.starts_with('/') => None,
            _ => Some("is no URI: write /PATH, az://CONNECTION/CONTAINER/PATH, or a name of your own such as table://sales".into()),
        }
    }
}

impl fmt::Display for Uri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Data {
    pub fn uris(&self) -> impl Iterator<Item = &Uri> {
        self.inputs.iter().map(|input| &input.uri).chain(self.outputs.iter().map(|output| &output.uri))
    }
}

impl JobSpec {
    /// True if the job starts when other jobs have made its inputs, because nothing else starts it.
    pub fn starts_by_inputs(&self) -> bool {
        self.schedule.is_none() && self.after.is_none() && self.events.is_none()
    }

    /// Says what is wrong with the declared data. `None` if it can be used.
    pub fn data_mistake(&self) -> Option<String> {
        let Some(data) = &self.data else {
            let defaults = self.params.iter().flat_map(|param| &param.default);
            let templates = self.tasks.iter().flat_map(TaskSpec::templates).chain(defaults);
            let used = templates.flat_map(Template::variables).find(|variable| variable.is_of_window())?;
            return Some(format!(
                "the job uses `{used}` and has no windows; declare `outputs`, or add `window: day`"
            ));
        };
        let lists = data.outputs.iter().map(|output| output.readers.len());
        if lists.chain([data.inputs.len(), data.outputs.len()]).any(|length| length > LIST_MAX) {
            return Some(format!("`inputs`, `outputs` and `readers` have at most {LIST_MAX} items each"));
        }
        let producers = data.inputs.iter().map(|input| &input.from).filter(|name| !name.is_empty());
        let mut tenants = producers.chain(data.outputs.iter().flat_map(|output| &output.readers));
        if !tenants.all(|name| Named::Ours.fits(name)) {
            return Some(format!("the name of a tenant has {}", Named::Ours.rule()));
        }
        if let Some((uri, mistake)) = data.uris().find_map(|uri| Some((uri, uri.mistake()?))) {
            return Some(format!("`{uri}` {mistake}"));
        }
        if let Some(param) = self.params.iter().find(|param| param.default.is_none()) {
            return Some(format!(
                "parameter `{}` needs a default, because a repair gives no values",
                param.name
            ));
        }
        let bytes = |uri: &Uri, back: u32| {
            let places = uri.size().map_or(1, |part| data.size.parts(part) * (u64::from(back) + 1));
            places * (uri.format(&self.tenant, &self.name).len() as u64 + 3)
        };
        let read: u64 = data.inputs.iter().map(|input| bytes(&input.uri, input.back)).sum();
        if read.max(data.outputs.iter().map(|output| bytes(&output.uri, 0)).sum()) > ALL_URIS_BYTES_MAX {
            return Some(format!(
                "the URIs of one run have more than {ALL_URIS_BYTES_MAX} bytes; add a job with smaller windows before this one"
            ));
        }
        self.tasks.iter().find_map(|task| {
            let ProgramSpec::Transfer(Transfer { from, to, .. }) = &task.program else { return None };
            let part = [from, to].into_iter().filter_map(|place| Uri(place.clone()).size()).min()?;
            let (name, size) = (&task.name, data.size.word());
            (part < data.size).then(|| format!("task `{name}` would copy only the first {0} of each {size}; copy the folder of the {size}, or add `window: {0}`", part.word()))
        })
    }
}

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
