//! Declared inputs and outputs, and the external events that trigger a job.
//!
//! A job with `Data` is partitioned into time *windows*, such as days, and each run produces one window. Its
//! inputs and outputs are URIs with a placeholder for the window, such as `/raw/${window:%Y/%m/%d}/`. They
//! tell the scheduler which job produces another's input, and which windows are *stale* after an input has
//! changed. A *repair* rebuilds windows. A job whose runs each replace a whole table has only one window.
//!
//! A job with `Events` runs for batches of named events, new files or queue messages. Files and queues are
//! watched by a *poller*, a second job that `JobSpec::poller` generates.

use std::convert::Infallible;
use std::fmt;

use super::Values;
use berth_transfer_spec::azure;

use super::builtin::connection_of;
use super::{
    Condition, ConditionKind, JobSpec, Metadata, OptionTree, OptionValue, Overlap, Param, ParamKind, Pattern,
    ProgramSpec, Recurrence, Schedule, TaskRole, TaskSpec, Transfer, Wait,
};
use crate::encoding::canonical::canonical;
use crate::job_spec::Tenancy;
use crate::job_spec::template::{Template, Variable};
use crate::name::{NAME_MAX, NameKind};
use crate::time::Millis;
use crate::time::window::{Size, format};

/// The maximum `lookback` of an input: the number of preceding time windows that a run can read.
pub const BACK_MAX: u32 = 366;
/// The maximum number of inputs per job, outputs per job, and readers per output.
pub const DATA_ITEMS_MAX: usize = 32;
const URI_BYTES_MAX: usize = 512;
/// The maximum total size of a run's input or output URIs, which must fit into one environment variable.
const ALL_URIS_BYTES_MAX: u64 = 100_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Data {
    pub size: Size,
    /// The time zone for day and month windows. Empty for UTC.
    pub timezone: String,
    pub inputs: Vec<Input>,
    pub outputs: Vec<Output>,
    /// Whether stale time windows are rebuilt automatically, without a repair being requested.
    pub rebuilds: bool,
}

canonical!(Data { 1: size, 2: timezone, 3: inputs, 4: outputs, 5: rebuilds });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Input {
    pub uri: Uri,
    /// The tenant that produces this input. Empty for the job's own tenant.
    pub from: String,
    /// The number of preceding time windows that a run also reads.
    pub lookback: u32,
    /// Whether runs can start without waiting for this input.
    pub optional: bool,
}

canonical!(Input { 1: uri, 2: from, 3: lookback, 4: optional });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    pub uri: Uri,
    /// Other tenants whose jobs may depend on this output.
    pub readers: Vec<String>,
    /// Allows other jobs of the tenant to write the same output.
    pub shared: bool,
}

canonical!(Output { 1: uri, 2: readers, 3: shared });

/// The location of the data for each time window, such as `az://lake/raw/${window:%Y/%m/%d}/*.json`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uri(pub Template);

canonical!(Uri(_));

impl Input {
    pub fn new(uri: Uri) -> Input {
        Input { uri, from: String::new(), lookback: 0, optional: false }
    }

    /// Returns the condition to wait for when no job produces this input. `None` if the input is optional or
    /// cannot be polled.
    pub fn condition(&self) -> Option<Condition> {
        let text = self.uri.to_string();
        let is_known =
            text.starts_with('/') || text.starts_with("file://") || self.uri.connection().is_some();
        if !is_known || self.optional {
            return None;
        }

        Some(Condition {
            kind: ConditionKind::Exists,
            subject: self.uri.0.clone(),
            settings: OptionTree::default(),
        })
    }
}

impl Output {
    pub fn new(uri: Uri) -> Output {
        Output { uri, readers: Vec::new(), shared: false }
    }
}

impl Uri {
    /// Converts the URI to a [`mod@format`] string.
    pub fn format(&self, tenant: &str, job: &str) -> String {
        // Specs cannot contain NUL, so use it as a stand-in for the `%` of format specifiers while literal
        // `%` signs are escaped.
        let Ok(text) = self.0.render(|variable| {
            Ok::<_, Infallible>(match variable {
                Variable::Window(format) => format.replace('%', "\0"),
                Variable::Tenant => tenant.to_owned(),
                Variable::JobName => job.to_owned(),
                Variable::Var(_) => format!("${{{variable}}}"),
                _ => String::new(),
            })
        });
        text.replace('%', "%%").replace('\0', "%")
    }

    /// Returns the smallest time unit in the URI's window placeholders, or `None` if the URI does not depend
    /// on the time window.
    pub fn size(&self) -> Option<Size> {
        format::size(&self.format("", ""))
    }

    /// Replaces the tenant's variables with their values. Returns `None` if that gives no valid URI.
    pub fn with_variables(&self, values: &Values) -> Option<Uri> {
        let used = self.0.tenant_variables().filter_map(|name| values.get(name));
        let mut bytes = self.0.plain_len();
        for value in used {
            bytes += value.len();
            if bytes > URI_BYTES_MAX || value.contains(char::is_control) {
                return None;
            }
        }
        Some(Uri(self.0.with_variables(values)))
    }

    pub fn connection(&self) -> Option<&str> {
        connection_of(&self.0)
    }

    /// Returns an error message if the URI is invalid.
    pub fn validation_error(&self) -> Option<String> {
        let text = self.to_string();
        // Reject Azure's own URL forms only if they contain a credential. Without one, a URI such as
        // `abfss://...` is accepted like any other custom scheme.
        if azure::has_secret(&text)
            && let Some(error) = azure::location_error(&text)
        {
            return Some(error);
        }

        let is_fixed = |variable: &&Variable| {
            matches!(variable, Variable::Window(_) | Variable::Tenant | Variable::JobName | Variable::Var(_))
        };
        if let Some(variable) = self.0.variables().find(|variable| !is_fixed(variable)) {
            return Some(format!(
                "uses `{variable}`; only `${{window:%Y/%m/%d}}`, `${{vars.NAME}}`, `${{tenant}}` and \
                 `${{job.name}}` are allowed"
            ));
        }

        if text.len() > URI_BYTES_MAX || text.contains(char::is_control) {
            return Some(format!("must be a single line of at most {URI_BYTES_MAX} bytes"));
        }
        if let Some(letter) = format::missing_specifier(&self.format("", "")) {
            return Some(format!("has no `%{letter}`, so later time windows would overwrite earlier ones"));
        }

        match text.split_once("://") {
            Some((store, _)) if super::builtin::has_connections(store) => Transfer::location_error(&self.0),
            Some((store, _)) if store.chars().all(char::is_alphanumeric) => None,
            _ if text.starts_with('/') => None,
            _ => Some(
                "is not a URI: use /PATH, az://CONNECTION/CONTAINER/PATH, or a custom scheme such as \
             table://sales"
                    .into(),
            ),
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

    /// Returns an error message if the values of the tenant's variables do not fit into a URI.
    pub fn variables_error(&self, values: &Values) -> Option<String> {
        let uri = self.uris().find(|uri| uri.with_variables(values).is_none())?;
        Some(format!(
            "with the values of its variables, `{uri}` must be a single line of at most {URI_BYTES_MAX} bytes"
        ))
    }

    /// Returns an error message if a job without time windows declares something that needs them.
    fn whole_table_error(&self) -> Option<String> {
        if self.size != Size::Whole {
            return None;
        }
        if let Some(output) = self.outputs.iter().find(|output| output.uri.size().is_some()) {
            return Some(format!("`{}` has time windows; remove `window: none`", output.uri));
        }

        let input = self.inputs.iter().find(|input| input.lookback > 0)?;
        Some(format!("a job without time windows reads all of `{}`; remove `lookback`", input.uri))
    }
}

impl JobSpec {
    /// Returns whether the job is triggered by its inputs, which is the case when it has no other trigger.
    pub fn is_input_triggered(&self) -> bool {
        self.schedule.is_none() && self.after.is_none() && self.events.is_none()
    }

    /// Returns whether the job can start without a request: by a schedule, upstream jobs, events or its data.
    pub fn has_triggers(&self) -> bool {
        !self.is_only_run_on_demand() || self.data.as_ref().is_some_and(|data| data.rebuilds)
    }

    /// Returns true if the job has no schedule, upstream jobs, events or inputs that could start a run.
    pub fn is_only_run_on_demand(&self) -> bool {
        self.is_input_triggered() && self.data.as_ref().is_none_or(|data| data.inputs.is_empty())
    }

    /// Returns an error message if the declared inputs or outputs are invalid.
    pub fn data_error(&self) -> Option<String> {
        if !self.has_windows() {
            let defaults = self.params.iter().flat_map(|param| &param.default);
            // A wait for an input checks the directory that holds all of its windows.
            let is_awaited_input = |task: &TaskSpec, template: &Template| {
                let mut inputs = self.data.iter().flat_map(|data| &data.inputs);
                matches!(task.program, ProgramSpec::Wait(_)) && inputs.any(|input| input.uri.0 == *template)
            };
            let of_tasks = self
                .tasks
                .iter()
                .flat_map(|task| task.templates().filter(move |it| !is_awaited_input(task, it)));
            let templates = of_tasks.chain(defaults);
            if let Some(used) = templates.flat_map(Template::variables).find(|used| used.is_window_variable())
            {
                return Some(format!(
                    "the job uses `{used}` but has no time windows; declare `outputs`, or add `window: day`"
                ));
            }
        }

        let data = self.data.as_ref()?;
        if let Some(error) = data.whole_table_error() {
            return Some(error);
        }

        let lists = data.outputs.iter().map(|output| output.readers.len());
        if lists.chain([data.inputs.len(), data.outputs.len()]).any(|length| length > DATA_ITEMS_MAX) {
            return Some(format!(
                "`inputs`, `outputs` and `readers` are limited to {DATA_ITEMS_MAX} items each"
            ));
        }

        let producers = data.inputs.iter().map(|input| &input.from).filter(|name| !name.is_empty());
        let mut tenants = producers.chain(data.outputs.iter().flat_map(|output| &output.readers));
        if !tenants.all(|name| NameKind::Object.is_valid(name)) {
            return Some(format!("a tenant name must have {}", NameKind::Object.rule()));
        }

        if let Some((uri, diagnostic)) = data.uris().find_map(|uri| Some((uri, uri.validation_error()?))) {
            return Some(azure::redact(&format!("`{uri}` {diagnostic}")));
        }
        if let Some(param) = self.required_param() {
            return Some(format!(
                "parameter `{}` needs a default, because repairs do not set parameters",
                param.name
            ));
        }

        if self.uri_list_bytes(data) > ALL_URIS_BYTES_MAX {
            return Some(format!(
                "the input or output URIs of one run exceed {ALL_URIS_BYTES_MAX} bytes in total; add an \
            upstream job with smaller time windows"
            ));
        }

        self.unknown_writer_error(data).or_else(|| self.partial_transfer_error(data))
    }

    /// Estimates the size of one run's list of input URIs or of output URIs, whichever is larger.
    ///
    /// A URI is listed once for each of its own time units. A daily job with an hourly input and a `lookback`
    /// of 1 reads 24 × 2 locations.
    fn uri_list_bytes(&self, data: &Data) -> u64 {
        let bytes = |uri: &Uri, back: u32| {
            let locations = uri.size().map_or(1, |part| data.size.parts(part) * (u64::from(back) + 1));
            locations * (uri.format(&self.tenant, &self.name).len() as u64 + 3)
        };
        let read: u64 = data.inputs.iter().map(|input| bytes(&input.uri, input.lookback)).sum();
        let written: u64 = data.outputs.iter().map(|output| bytes(&output.uri, 0)).sum();
        read.max(written)
    }

    /// Returns an error message if a transfer's location covers only a part of the job's time window.
    fn partial_transfer_error(&self, data: &Data) -> Option<String> {
        self.tasks.iter().find_map(|task| {
            let ProgramSpec::Transfer(Transfer { from, to, .. }) = &task.program else { return None };
            let part = [from, to].into_iter().filter_map(|location| Uri(location.clone()).size()).min()?;
            let name = &task.name;
            let size = data.size.as_str();
            (part < data.size).then(|| {
                format!(
                    "task `{name}` would transfer only the first {0} of each {size}; transfer the whole \
             {size}'s directory, or add `window: {0}`",
                    part.as_str()
                )
            })
        })
    }

    /// Returns an error message if a successful run would not prove that an output was written.
    ///
    /// That is the case if the run can succeed without one of its tasks, and no task claims the output. The
    /// task that was skipped or failed might then be the writer.
    fn unknown_writer_error(&self, data: &Data) -> Option<String> {
        // A single task is known to be the writer.
        if self.tasks.iter().filter(|task| task.can_write_data()).count() < 2 {
            return None;
        }

        let task = self.tasks.iter().find(|task| task.role == TaskRole::Main && task.is_dispensable())?;
        let has_writer = |position: &u16| self.tasks.iter().any(|task| task.flow.outputs.contains(position));
        let (_, output) = (0u16..).zip(&data.outputs).find(|(position, _)| !has_writer(position))?;
        Some(format!(
            "cannot tell whether a run has written `{}`, because task `{}` can be skipped or tolerated; move it to \
             the `outputs` of the task that writes it",
            output.uri, task.name
        ))
    }
}

/// The parameter that passes trigger events to a run, one per line.
pub const EVENTS_PARAM: &str = "events";
/// The suffixes appended to a job's name to form the name of the generated job that polls for its events.
pub const POLLER_SUFFIXES: [&str; 2] = [FILES_SUFFIX, QUEUE_SUFFIX];
const FILES_SUFFIX: &str = "-files";
const QUEUE_SUFFIX: &str = "-queue";
const NAMES_MAX: usize = 32;

/// The events that trigger a job, and how they are batched into runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Events {
    pub names: Vec<String>,
    /// A location to watch. Each new or modified file becomes an event.
    pub files: Option<Template>,
    /// A queue or topic to watch, unless `files` is set.
    pub queue: Option<Queue>,
    /// The poll interval for `files` and `queue`.
    pub every: Millis,
    /// The debounce period: a run starts once no event has arrived for this long.
    pub quiet: Millis,
    /// A run also starts once the oldest event has waited this long.
    pub max_wait: Millis,
    /// The maximum batch size. A run also starts once this many events are queued.
    pub max: u32,
}

canonical!(Events { 1: names, 2: files, 3: every, 4: quiet, 5: max_wait, 6: max, 7: queue });

/// An Azure queue, each of whose messages becomes an event, or a Kafka topic, whose new offsets do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Queue {
    /// `azqueue://CONNECTION/QUEUE` or `kafka://CONNECTION/TOPIC`.
    pub location: Template,
    /// The sender encodes each message in Base64.
    pub base64: bool,
}

canonical!(Queue { 1: location, 2: base64 });

impl Queue {
    fn validation_error(&self) -> Option<String> {
        // The name of the poison queue is seven characters longer, and Azure allows 63.
        const QUEUE_NAME_MAX: usize = 56;
        const TOPIC_NAME_MAX: usize = 249;

        let text = self.location.to_string();
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let name = rest.split_once('/').map_or("", |(_, name)| name);
        let is_name = |max, is_allowed: fn(char) -> bool| {
            (1..=max).contains(&name.len()) && name.chars().all(is_allowed)
        };
        if let Some(error) = azure::location_error(&text) {
            return Some(format!("the queue {error}"));
        }

        let error = match scheme {
            "azqueue" if !is_name(QUEUE_NAME_MAX, |c| matches!(c, 'a'..='z' | '0'..='9' | '-')) => {
                format!("needs a queue name of up to {QUEUE_NAME_MAX} lowercase letters, digits and dashes")
            }
            "kafka" if !is_name(TOPIC_NAME_MAX, |c| c.is_ascii_alphanumeric() || "._-".contains(c)) => {
                "needs a topic name of letters, digits, `.`, `_` and `-`".to_owned()
            }
            "kafka" if self.base64 => "reports offsets, not messages; remove `encoding`".to_owned(),
            "azqueue" | "kafka" => Transfer::location_error(&self.location)?,
            _ => "is not a queue: use azqueue://CONNECTION/QUEUE or kafka://CONNECTION/TOPIC".to_owned(),
        };
        Some(format!("`{text}` {error}"))
    }
}

/// Returns an error message if `events.files` is not a location that can be watched.
fn watched_files_error(files: &Template) -> Option<String> {
    let text = files.to_string();
    if let Some(error) = azure::location_error(&text) {
        return Some(format!("the location {error}"));
    }

    let is_supported =
        ["/", "file://", "az://", "s3://", "sftp://", "hdfs://"].iter().any(|start| text.starts_with(start));
    let is_fixed = files.variables().all(|variable| matches!(variable, Variable::Var(_) | Variable::Tenant));
    let is_directory_or_glob = text.ends_with('/') || text.contains('*');
    if !is_supported || !is_fixed || !is_directory_or_glob {
        return Some(format!(
            "`{text}` is not a fixed directory: use /PATH/, az://CONNECTION/CONTAINER/PATH/, or \
                 a glob such as /PATH/**/*.csv"
        ));
    }
    Transfer::location_error(files).map(|diagnostic| format!("`{text}` {diagnostic}"))
}

impl Events {
    /// Returns the suffix of the poller's name and the condition that it waits for.
    fn polled(&self) -> Option<(&'static str, Condition)> {
        if let Some(Queue { location, base64 }) = &self.queue {
            let settings = OptionTree::from_iter(base64.then_some(("base64", OptionValue::Bool(true))));
            let kind = ConditionKind::Messages;
            return Some((QUEUE_SUFFIX, Condition { kind, subject: location.clone(), settings }));
        }
        let subject = self.files.clone()?;
        Some((FILES_SUFFIX, Condition { kind: ConditionKind::New, subject, settings: OptionTree::default() }))
    }

    /// Returns the implicit `events` parameter, for specs that do not declare it.
    pub fn param() -> Param {
        let name = EVENTS_PARAM.to_owned();
        let default = Some(Template::default());
        Param { name, kind: ParamKind::Text, default, ..Param::default() }
    }
}

impl JobSpec {
    /// Returns an error message if `events` is invalid.
    pub fn events_error(&self) -> Option<String> {
        let events = self.events.as_ref()?;
        if events.names.is_empty() && events.polled().is_none() {
            return Some("`events` needs `names`, `files` or `queue`".into());
        }
        if events.files.is_some() && events.queue.is_some() {
            return Some("`events` cannot have both `files` and `queue`; use two jobs".into());
        }

        if events.names.len() > NAMES_MAX || !events.names.iter().all(|name| NameKind::Object.is_valid(name))
        {
            return Some(format!(
                "a job can have at most {NAMES_MAX} event names, and each must have {}",
                NameKind::Object.rule()
            ));
        }

        if !self.params.iter().any(|param| param.name == EVENTS_PARAM && param.kind == ParamKind::Text) {
            return Some(format!(
                "parameter `{EVENTS_PARAM}` receives the run's events and must be of type text"
            ));
        }
        if let Some(param) = self.required_param() {
            return Some(format!(
                "parameter `{}` needs a default, because events do not set parameters",
                param.name
            ));
        }

        // The remaining rules concern the poller, which a job with only `names` does not have.
        let (suffix, _) = events.polled()?;
        let max_len = NAME_MAX - suffix.len();
        if self.name.len() > max_len {
            return Some(format!(
                "the name of a job that sets `events.files` or `events.queue` is limited to {max_len} characters"
            ));
        }

        let Some(files) = &events.files else { return events.queue.as_ref()?.validation_error() };
        watched_files_error(files)
    }

    /// Returns the companion job that polls for this job's events. It inherits the network mode, constraints
    /// and volumes of this job's first task.
    pub fn poller(&self) -> Option<JobSpec> {
        let events = self.events.as_ref()?;
        let (suffix, condition) = events.polled()?;
        let first = self.tasks.iter().find(|task| task.service.is_none() && task.boundary().is_none())?;
        let wait = Wait { every: events.every, ..Wait::until(vec![condition]) };

        Some(JobSpec {
            service: None,
            metadata: Metadata::default(),
            tenant: self.tenant.clone(),
            name: format!("{}{suffix}", self.name),
            priority: self.priority,
            schedule: Some(Schedule::new(Recurrence::new(Pattern::Every(events.every)), Overlap::Skip)),
            tasks: vec![TaskSpec::waiting_for(first, "list".to_owned(), wait)],
            params: Vec::new(),
            after: None,
            tenancy: Tenancy::Own,
            depends_on_past: false,
            timeout: None,
            queue_timeout: None,
            cleanup_timeout: None,
            values_are_text: false,
            data: None,
            events: None,
            notify: self.notify.clone(),
            deadline: None,
            upload: None,
            semaphores: [].into(),
            // Each run continues from the checkpoint of the previous one.
            concurrency_limit: events.queue.as_ref().map(|_| 1),
        })
    }

    pub fn is_poller(&self) -> bool {
        self.tasks.iter().any(|task| match &task.program {
            ProgramSpec::Wait(wait) => wait.conditions.iter().any(|condition| condition.kind.finds_events()),
            _ => false,
        })
    }
}
