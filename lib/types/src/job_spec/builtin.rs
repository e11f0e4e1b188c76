//! Built-in task types that `berth-transfer` runs: transfers, waits for external conditions, and remote jobs.
//!
//! A remote job runs in another system; the node submits and polls it over HTTP.

use super::{Cause, Container, Count, Handling, Placing, ProgramSpec, Retry, Rights, TaskSpec, Trigger};
use crate::encoding::canonical::canonical;
use crate::job_spec::template::{Element, Piece, Template, Variable};
use crate::name::Named;
use crate::reason::EndReason;
use crate::resources::{CPU, MEMORY, NamedResources};
use crate::time::Millis;

/// The connections of a tenant are secrets whose names begin with this.
pub const CONNECTIONS: &str = "connections/";
/// The stores that need a connection: `az://CONNECTION/CONTAINER/PATH`.
pub const STORES: [&str; 7] = ["az", "s3", "sftp", "pg", "mysql", "aztable", "es"];
/// A command in place of a store.
const COMMAND: &str = "pipe:";
/// The setting with a place in which columns are looked up.
const LOOKUP: &str = "lookup";
/// Those in which a write can say what it replaces, whoever runs them.
const FENCED: [&str; 1] = ["az"];
/// Addresses of the web, from which a file can come.
const WEB: [&str; 2] = ["http", "https"];
/// The most further settings of a copy.
pub const OPTIONS_MAX: usize = 128;

/// A copy from one place to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transfer {
    pub from: Template,
    pub to: Template,
    /// What else the spec says. A name may come more than once.
    pub options: Vec<(String, Template)>,
}

canonical!(Transfer { 1: from, 2: to, 3: options });

/// The store and the connection that a place names; `None` for a path of the node.
fn store(place: &Template) -> Option<(&str, Option<&str>)> {
    let text = place.pieces().first()?.text().filter(|text| !text.starts_with(COMMAND))?;
    let (store, rest) = text.split_once("://")?;
    Some((store, rest.split_once('/').map(|(connection, _)| connection)))
}

/// The connection that a place names.
pub(super) fn connection_of(place: &Template) -> Option<&str> {
    store(place).filter(|(store, _)| STORES.contains(store)).and_then(|(_, connection)| connection)
}

impl Transfer {
    /// The names of the connections that it uses.
    pub fn connections(&self) -> impl Iterator<Item = &str> {
        let lookups = self.options.iter().filter(|(name, _)| name == LOOKUP).map(|(_, place)| place);
        let mut names: Vec<&str> =
            [&self.from, &self.to].into_iter().chain(lookups).filter_map(connection_of).collect();
        names.sort_unstable();
        names.dedup();
        names.into_iter()
    }

    /// Whether all tasks of an array would copy the same. Then they divide it.
    pub fn is_divided(&self) -> bool {
        let all = [&self.from, &self.to].into_iter().chain(self.options.iter().map(|(_, value)| value));
        let is_own = |variable: &Variable| {
            let element = matches!(variable, Variable::Output { element: Element::OwnIndex, .. });
            element || matches!(variable, Variable::TaskIndex | Variable::TaskValue)
        };
        !all.flat_map(Template::variables).any(is_own)
    }

    /// How a copy is tried again if its spec does not say: often, because each attempt goes on where the last one stopped,
    /// and not after what no other try can help: see `executors/transfer/src/error.rs`.
    pub fn usual_retry() -> Retry {
        Retry {
            max_attempts: 20,
            initial: Millis::from_secs(5),
            factor_milli: 2000,
            max: Millis::from_secs(300),
            not_on: [64, 66, 73, 77, 79].map(Cause::Exit).into(),
            ..Retry::default()
        }
    }

    /// Whether an old copy that still runs cannot harm a newer one: each write says what it replaces.
    pub fn is_fenced(&self) -> bool {
        store(&self.to).is_some_and(|(store, _)| FENCED.contains(&store))
    }

    /// Says what is wrong with a place to copy to. `None` if it can be used.
    pub fn destination_mistake(place: &Template) -> Option<String> {
        let is_web = store(place).is_some_and(|(scheme, _)| WEB.contains(&scheme));
        let web = || is_web.then(|| "is an address of the web, from which files can only come".to_owned());
        let text = place.to_string();
        let is_relative =
            store(place).is_none() && !text.starts_with(['/', '$']) && !text.starts_with(COMMAND);
        let lost = || {
            is_relative.then(|| {
                "is in the working directory of the task, which goes with it: write /PATH, ${run.dir}/PATH or az://CONNECTION/CONTAINER/PATH".to_owned()
            })
        };
        Transfer::place_mistake(place).or_else(web).or_else(lost)
    }

    /// Says what is wrong with a place. `None` if it can be used.
    pub fn place_mistake(place: &Template) -> Option<String> {
        let text = place.to_string();
        let how = "write a path of the node, az://CONNECTION/CONTAINER/PATH, s3://CONNECTION/BUCKET/PATH, sftp://CONNECTION/PATH, pg://CONNECTION/SCHEMA.TABLE, mysql://CONNECTION/TABLE, aztable://CONNECTION/TABLE, es://CONNECTION/INDEX, https://... or pipe:COMMAND";
        match store(place) {
            _ if text.is_empty() || text == COMMAND => Some(format!("is empty: {how}")),
            _ if text.starts_with(COMMAND) => None,
            None => {
                let scheme = text.split(':').next().unwrap_or_default();
                let is_meant = text.contains(':') && STORES.iter().chain(&WEB).any(|known| *known == scheme);
                is_meant.then(|| format!("has no `//` after `{scheme}:`: {how}"))
            }
            Some(("file", _)) => None,
            Some((scheme, _)) if WEB.contains(&scheme) => None,
            Some((known, Some(connection))) if STORES.contains(&known) => {
                let fits = Named::Ours.fits(connection);
                (!fits).then(|| {
                    format!(
                        "names no connection: {how}, where CONNECTION is what `berth connection list` shows"
                    )
                })
            }
            Some((known, None)) if STORES.contains(&known) => {
                Some(format!("needs the name of its connection as plain text: {how}"))
            }
            Some((other, _)) => Some(format!("names `{other}://`, which is no known store: {how}")),
        }
    }
}

/// The most conditions of one task.
pub const CONDITIONS_MAX: usize = 64;

/// What a task waits for. It ends with success when all conditions hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wait {
    pub conditions: Vec<Condition>,
    /// The time between two looks.
    pub every: Millis,
    /// How long it waits, counted from its first attempt; `None` for no limit.
    pub timeout: Option<Millis>,
    /// After the timeout it counts as a success, so that what comes next runs anyway.
    pub runs_anyway: bool,
    /// After the timeout it counts as skipped, and so does what comes next.
    pub skips: bool,
}

canonical!(Wait { 1: conditions, 2: every, 3: timeout, 4: runs_anyway, 5: skips });

/// The exit code of a look that has waited long enough.
const TIMED_OUT: i32 = 80;

/// A condition that a node can look at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    pub kind: ConditionKind,
    /// A place, an address of the web, or `HOST:PORT`.
    pub subject: Template,
    /// What must hold of it beside that, by name.
    pub settings: Vec<(String, String)>,
}

canonical!(Condition { 1: kind, 2: subject, 3: settings });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConditionKind {
    /// A file is there, or a folder with a file in it.
    Exists,
    /// There is no such file.
    Absent,
    /// An address of the web answers.
    Http,
    /// A port accepts connections.
    Tcp,
    /// A command of a shell ends with success.
    Command,
    /// The store of a connection lets us in.
    Connection,
    /// A folder has files that a job has not had. Only [`super::JobSpec::lister`] waits for this.
    New,
}

canonical!(enum ConditionKind { 1: Exists, 2: Absent, 3: Http, 4: Tcp, 5: Command, 6: Connection, 7: New });

impl ConditionKind {
    /// Those that people can write.
    pub const ALL: [ConditionKind; 6] = [
        ConditionKind::Exists,
        ConditionKind::Absent,
        ConditionKind::Http,
        ConditionKind::Tcp,
        ConditionKind::Command,
        ConditionKind::Connection,
    ];

    /// The word in specs.
    pub fn word(self) -> &'static str {
        match self {
            ConditionKind::Exists => "exists",
            ConditionKind::Absent => "absent",
            ConditionKind::Http => "http",
            ConditionKind::Tcp => "tcp",
            ConditionKind::Command => "command",
            ConditionKind::Connection => "connection",
            ConditionKind::New => "new",
        }
    }

    /// Says what is wrong with a subject. `None` if it can be used.
    pub fn mistake(self, subject: &Template) -> Option<String> {
        let text = subject.to_string();
        match self {
            ConditionKind::Exists | ConditionKind::Absent | ConditionKind::New => {
                Transfer::place_mistake(subject)
            }
            ConditionKind::Http => (!text.starts_with("http://") && !text.starts_with("https://"))
                .then(|| "is no address of the web: write https://...".to_owned()),
            ConditionKind::Tcp => (!text.contains(':')).then(|| "has no port: write HOST:PORT".to_owned()),
            ConditionKind::Command => text.trim().is_empty().then(|| "is no command".to_owned()),
            ConditionKind::Connection => {
                let why = "is no name of a connection, which `berth connection list` shows";
                (!Named::Ours.fits(&text)).then(|| why.to_owned())
            }
        }
    }
}

impl Condition {
    /// The connection that it needs.
    fn connection(&self) -> Option<&str> {
        match self.kind {
            ConditionKind::Exists | ConditionKind::Absent | ConditionKind::New => {
                connection_of(&self.subject)
            }
            ConditionKind::Connection => self.subject.pieces().first().and_then(Piece::text),
            ConditionKind::Http | ConditionKind::Tcp | ConditionKind::Command => None,
        }
    }
}

impl Wait {
    /// Waits without a limit, with the usual time between two looks.
    pub fn until(conditions: Vec<Condition>) -> Wait {
        Wait { conditions, every: Millis::from_secs(30), timeout: None, runs_anyway: false, skips: false }
    }

    /// What a task needs that only looks now and then: thousandths of a core, and bytes.
    pub fn usual_resources() -> NamedResources {
        [(CPU.to_owned(), 10), (MEMORY.to_owned(), 64 << 20)].into()
    }

    /// The names of the connections that it uses.
    pub fn connections(&self) -> impl Iterator<Item = &str> {
        let mut names: Vec<&str> = self.conditions.iter().filter_map(Condition::connection).collect();
        names.sort_unstable();
        names.dedup();
        names.into_iter()
    }

    /// Whether this end of a look says that what comes next is not needed.
    pub fn is_skipped_by(&self, reason: &EndReason) -> bool {
        self.skips && *reason == EndReason::FailedExit(TIMED_OUT)
    }

    /// A look lasts a few minutes and is then begun again, until the timeout. What no other look can change ends it: see
    /// `executors/transfer/src/error.rs`.
    pub fn usual_retry() -> Retry {
        Retry {
            max_attempts: u32::MAX,
            initial: Millis::from_secs(1),
            factor_milli: 1000,
            max: Millis::from_secs(1),
            not_on: [64, 77, TIMED_OUT].map(Cause::Exit).into(),
            ..Retry::default()
        }
    }
}

impl TaskSpec {
    /// A task that waits on behalf of another one, with what that sees and reaches.
    pub fn waiting_for(other: &TaskSpec, name: String, wait: Wait) -> TaskSpec {
        TaskSpec {
            name,
            after: Vec::new(),
            trigger: Trigger::default(),
            count: Count::Single,
            program: ProgramSpec::Wait(wait),
            resources: Wait::usual_resources(),
            memory_max: None,
            env: Vec::new(),
            retry: Wait::usual_retry(),
            handling: Handling { timeout: None, ..other.handling },
            on_disconnect: None,
            constraints: other.constraints.clone(),
            volumes: other.volumes.clone(),
            container: Container::default(),
            files: Vec::new(),
            one_per_node: false,
            placing: Placing::default(),
            cpu_max: None,
            disk_max: None,
            rights: Rights::default(),
        }
    }
}

/// Stands for the name of the job elsewhere, which no other one has.
const KEY: &str = "{key}";

/// A job of another system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remote {
    /// The requests and what their answers mean, by the names of the spec's fields. A name comes once; lists have a line for each
    /// value.
    pub settings: Vec<(String, Template)>,
}

canonical!(Remote { 1: settings });

impl Remote {
    fn get(&self, wanted: &str) -> Option<String> {
        self.settings.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.to_string())
    }

    /// Says why this cannot work. `None` if it can.
    pub fn mistake(&self) -> Option<String> {
        for name in ["submit", "status", "find", "cancel"] {
            let Some(request) = self.get(name) else { continue };
            let address = request.split_once(' ').map_or(request.as_str(), |(_, address)| address);
            if !address.starts_with("http://") && !address.starts_with("https://") {
                return Some(format!("`{name}` is no request: write `https://...` or `POST https://...`"));
            }
        }
        if let Some(missing) =
            ["submit", "status", "succeeded", "failed"].into_iter().find(|name| self.get(name).is_none())
        {
            return Some(format!("`{missing}` is missing"));
        }
        let has_key =
            ["submit", "body"].into_iter().filter_map(|name| self.get(name)).any(|text| text.contains(KEY));
        if !has_key {
            return Some(format!(
                "`body` does not say {KEY}, the name by which the job is found again when an answer was lost"
            ));
        }
        (self.get("find").is_none() && self.get("repeatable").is_none()).then(|| {
            "without `find`, a list of jobs in which the name is looked for, a job could be started twice; write `repeatable: true` \
             if the service starts only one job of a name"
                .to_owned()
        })
    }

    /// How it is tried again if its spec does not say: as often as a copy, after anything but a failure of the job itself, and
    /// what no other try can help: see `executors/transfer/src/error.rs`.
    pub fn usual_retry() -> Retry {
        Retry { not_on: [1, 64, 77].map(Cause::Exit).into(), ..Transfer::usual_retry() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_names_its_connection_before_any_variable() {
        let place = |text: &str| Template::parse(text).unwrap();
        let transfer = Transfer {
            from: place("az://lake/raw/${run.date}/"),
            to: place("${run.dir}/in"),
            options: Vec::new(),
        };
        assert_eq!(transfer.connections().collect::<Vec<_>>(), ["lake"]);
        assert!(!transfer.is_fenced() && transfer.is_divided());
        let own = Transfer { to: place("/x/${task.index}"), ..transfer.clone() };
        let looks_up =
            Transfer { options: vec![("lookup".to_owned(), place("pg://crm/regions"))], ..transfer.clone() };
        assert!(!own.is_divided());
        assert_eq!(looks_up.connections().collect::<Vec<_>>(), ["crm", "lake"]);
        for (text, is_good) in [
            ("/data", true),
            ("${run.dir}/x", true),
            ("az://lake/raw", true),
            ("s3://lake/raw/x", true),
            ("https://${params.host}/x.csv", true),
            ("pipe:curl https://x/y", true),
            ("pipe:", false),
            ("az://${tenant}/raw/", false),
            ("az://lake", false),
            ("az:/lake/raw/", false),
            ("a:b/c", true),
            ("az:///x/", false),
            ("gopher://x/", false),
            ("", false),
        ] {
            assert_eq!(Transfer::place_mistake(&place(text)).is_none(), is_good, "{text}");
        }
        for (text, is_good) in
            [("https://h/x", false), ("lake/raw/x/", false), ("${run.dir}/x", true), ("pipe:cat", true)]
        {
            assert_eq!(Transfer::destination_mistake(&place(text)).is_none(), is_good, "{text}");
        }
    }

    #[test]
    fn a_job_elsewhere_can_always_be_found_again() {
        let remote = |settings: &[(&str, &str)]| {
            let setting =
                |(name, value): &(&str, &str)| ((*name).to_owned(), Template::parse(value).unwrap());
            Remote { settings: settings.iter().map(setting).collect() }.mistake()
        };
        let good = [
            ("submit", "https://h/jobs"),
            ("body", r#"{"name": "{key}"}"#),
            ("status", "https://h/jobs/{id}"),
            ("succeeded", "success"),
            ("failed", "dead\nkilled"),
            ("find", "POST https://h/jobs"),
        ];
        assert_eq!(remote(&good), None);
        for (left_out, expected) in
            [(0, "`submit`"), (1, "{key}"), (2, "`status`"), (4, "`failed`"), (5, "repeatable")]
        {
            let mut settings = good.to_vec();
            settings.remove(left_out);
            let mistake = remote(&settings).unwrap();
            assert!(mistake.contains(expected), "{mistake}");
        }
        assert!(remote(&[("submit", "h/jobs")]).unwrap().contains("no request"));
    }
}
