//! Puts a variable into every string of the JSON Schema, and checks what the parser makes of it.
//!
//! A string is named by its fields, as in `container.tmpfs`, relative to its task if it has one. `*` is any value of a
//! map, and `<key>` any of its keys. A name covers the items of a list too, unless they are listed with `[]`.

use std::collections::{BTreeMap, BTreeSet};

use berth_spec::{Diagnostic, Report, Severity, json_schema, parse, to_yaml};
use berth_types::job_spec::JobSpec;
use serde_json::{Value, json};

use Class::{Closed, Description, Grammar, Literal, Nested, Parsed, Pattern, Plain, Refused, Template};

const VARIABLE: &str = "${run.id}";
/// How the `Debug` output of a job shows that variable once it is parsed.
const PARSED_VARIABLE: &str = "RunId";
const ESCAPED: &str = "$${run.id}";
const FOREIGN: &str = "${JAVA_HOME}";

/// What a string does with variables. In each example, `@` marks their place.
#[derive(Debug, Clone, Copy)]
enum Class {
    /// Expands them, and rejects unknown names.
    Template(&'static str),
    /// Expands them, but accepts only text of a certain form.
    Parsed(&'static str),
    /// Expands them, and keeps unknown names as text.
    Pattern(&'static str),
    /// Rejects them unless they are escaped, and keeps unknown names as text.
    Plain(&'static str),
    /// Rejects them unless they are escaped.
    Literal(&'static str),
    /// Rejects them in a spec that is otherwise valid.
    Closed(&'static str),
    /// Rejects them with an error that points at the string, whatever else the spec has.
    Grammar,
    /// Rejects them with this message.
    Refused(&'static str),
    /// Keeps them as text.
    Description(&'static str),
    /// Holds the fields of a task or a transfer, which the schema does not repeat.
    Nested,
}

/// Names of strings, in which `{a,b}` stands for both, and their class.
type Strings = &'static [(&'static str, Class)];

/// Every string of a spec, after the other fields that its example needs. A map's key is always `a`. `root:` marks a
/// field of the job or service that differs from a task's field of that name.
#[rustfmt::skip]
const STRINGS: &[(&str, Strings)] = &[
    ("{}", &[
        ("description params.*.description", Description("a@")),
        ("owner", Plain("a@")),
        ("params.*.default exec.command env.* files.* files.*.text approval.message", Template("a@")),
        ("for_each[] for_each.* for_each.<key> health.command", Literal("a@")),
        ("files.*.{output,outputs}", Refused("an output must be")),
        ("constraints", Plain("class == a@")),
        ("spread.over python.module", Closed("a@")),
        ("python.script", Closed("a@.py")),
        ("python.code", Plain("pass # @")),
        ("volumes", Plain("a:/a@")),
        ("security.devices", Plain("/dev/a@")),
        ("security.capabilities", Closed("NET_RAW@")),
        ("resources.<key>", Closed("gpu@")),
        ("events.files", Closed("/a@/")),
        ("events.queue", Closed("azqueue://a/abc@")),
        ("schedule schedule.cron recycle.cron", Closed("0 2 * * *@")),
        ("schedule.iso", Closed("R/2026-01-31T02:00:00/P1M@")),
        ("{wait,preconditions,postconditions}{,.for}{,.exists,.absent}", Template("/a@")),
        ("{wait,preconditions,postconditions}{,.for}.http", Template("https://example.org/a@")),
        ("{wait,preconditions,postconditions}{,.for}.tcp", Template("a@:80")),
        ("{wait,preconditions,postconditions}{,.for}.command", Template("echo a@")),
        ("{wait,preconditions,postconditions}{,.for}.connection", Closed("a@")),
        ("{tasks,duckdb.inputs.*,duckdb.output}.{*,<key>}", Nested),
        ("after after.jobs", Refused("`${run")),
        ("allow_failure api apiVersion cleanup_timeout concurrency connections count deadline delay distinct
          drain_timeout for_each gang_timeout if inputs kind name network notify on_disconnect on_stale outputs
          queue_timeout replicas semaphores stop_grace stop_scope stop_signal tenant timeout trigger_rule
          wait_for_run window after.{join,on} approval.{on_timeout,role} concurrency.{limit,overlap}
          container.ports.{*,<key>} container.shared_memory deadline.after duckdb.index.password duckdb.inputs.<key>
          env.<key> events.{encoding,every,max_wait,names,quiet} files.*.checksum for_each_tenant.except
          for_each_tenant.params.<key> health.{every,replace_after,start_timeout,timeout,watchdog} inputs.{from,uri}
          job.{name,outputs_from} job.params.<key> metrics.port notify.{channel,on}  on_disconnect.stop_after
          outputs.{readers,uri} params.*.type params.<key> ports.*.protocol python.index.password
          recycle.{age,memory} remote.{every,kind} replicas.idle replicas.schedule.for replicas.target.{cpu,value}
          resources.{*,cpu,cpu_max,disk_max,memory,memory_max} restart.{initial,max}
          retry.backoff.{initial,jitter,max} retry.{not_on,on}
          schedule.{at,business_days,catch_up,dialect,dst,every,jitter,not_after,not_before}
          schedule.business_days.{calendar,roll} schedule.catch_up.{policy,window} schedule.except.{at,every}
          semaphores.<key> sql.connection
          transfer.files.{archive,extract,max_size,min_size,newer_than,older_than,overwrite,server_side}
          transfer.{max_rate,verify} transfer.rows.{mode,new_columns} update.min_healthy wait_for_run.job
          window.{size,timezone} {wait,preconditions,postconditions}{,.for}.{min_size,newer_than,stable_for}", Grammar),
    ]),
    (r#"{"labels": {"a": "b"}}"#, &[
        ("labels.{*,<key>}", Closed("a@")),
    ]),
    (r#"{"params": {"a": {"type": "list"}}}"#, &[
        ("params.*.{default[],options} for_each_tenant.params.*.*[]", Literal("a@")),
    ]),
    (r#"{"params": {"a": {"default": "b"}}, "for_each_tenant": {"params": {"a": {"a": "c"}}}}"#, &[
        ("for_each_tenant.params.*.*", Literal("a@")),
        ("for_each_tenant.params.*.<key>", Closed("a@")),
    ]),
    (r#"{"schedule": {"cron": "0 2 * * *"}}"#, &[
        ("schedule.timezone", Closed("UTC@")),
        ("schedule.except.cron", Closed("0 2 1 1 *@")),
        ("schedule.except.iso", Closed("R/2026-01-31T02:00:00/P1M@")),
    ]),
    (r#"{"notify": {"channel": "a"}}"#, &[
        ("root:notify.to", Closed("a@")),
    ]),
    (r#"{"notify": {"channel": "a", "text": "a"}}"#, &[
        ("notify.{subject,text,to}", Template("a@")),
    ]),
    (r#"{"connections": {"a": "A"}}"#, &[
        ("connections.{*,<key>}", Closed("a@")),
    ]),
    (r#"{"files": {"a": "b"}}"#, &[
        ("files.<key>", Plain("a@")),
    ]),
    (r#"{"files": {"a": {"checksum": "sha256:0000000000000000000000000000000000000000000000000000000000000000"}}}"#, &[
        ("files.*.url", Template("https://example.org/a@")),
    ]),
    (r#"{"volumes": [{"name": "a", "path": "/a"}]}"#, &[
        ("volumes.name", Closed("a@")),
        ("volumes.path", Plain("/a@")),
    ]),
    (r#"{"spread": {"over": "rack", "shares": {"a": 1}}}"#, &[
        ("spread.shares.<key>", Plain("a@")),
    ]),
    (r#"{"container": {"image": "a"}}"#, &[
        ("container.{image,command}", Template("a@")),
        ("container.{entrypoint,work_dir,tmpfs}", Plain("/a@")),
        ("container.pull_secret", Closed("a@")),
    ]),
    (r#"{"python": {"code": "pass", "index": {"url": "https://example.org/a"}}}"#, &[
        ("python.args", Template("a@")),
        ("python.{requirements,index.username}", Plain("a@")),
        ("python.{dependencies,preload}", Closed("a@")),
        ("python.index.url", Closed("https://example.org/a@")),
    ]),
    (r#"{"duckdb": {"inputs": {"a": "pg://a/a"}, "query": "select 1", "output": "pg://b/b",
        "index": {"url": "https://example.org/a"}}}"#, &[
        ("duckdb.{inputs.*,output}", Template("pg://a/a@")),
        ("duckdb.query", Template("select 1@")),
        ("duckdb.{version,index.username}", Plain("1@")),
        ("duckdb.index.url", Closed("https://example.org/a@")),
    ]),
    (r#"{"sql": {"connection": "a"}}"#, &[
        ("sql.run", Template("select 1@")),
    ]),
    (r#"{"job": {"name": "b"}}"#, &[
        ("job.params.*", Template("a@")),
    ]),
    (r#"{"wait_for_run": {"job": "b"}}"#, &[
        ("wait_for_run.date", Parsed("2026-01-31@")),
    ]),
    (r#"{"wait": {"for": "/a"}}"#, &[
        ("wait.{every,timeout,on_timeout}", Grammar),
    ]),
    (r#"{"preconditions": {"for": "/a"}}"#, &[
        ("preconditions.{every,timeout,on_timeout}", Grammar),
    ]),
    (r#"{"postconditions": {"for": "/a"}}"#, &[
        ("postconditions.{every,timeout,on_timeout}", Grammar),
    ]),
    (r#"{"remote": {"kind": "livy", "body": "{}"}}"#, &[
        ("remote.url", Template("https://example.org/a@")),
    ]),
    (r#"{"remote": {"submit": "https://example.org/a", "body": "{key}", "status": "https://example.org/a",
        "succeeded": "b", "failed": "c", "find": "https://example.org/a", "cancel": "https://example.org/a"}}"#, &[
        ("remote.{submit,status,find,cancel}", Template("https://example.org/a@")),
        ("remote.{body,find_body,cancel_body}", Template("{key}@")),
        ("remote.headers", Template("A: a@")),
        ("remote.{ca,id,state,succeeded,failed,progress,next_page}", Template("a@")),
    ]),
    (r#"{"transfer": {"from": "/a/", "to": "/b/"}}"#, &[
        ("transfer.{from,to}", Template("/c@/")),
        ("transfer.{include,exclude}", Pattern("a@")),
        ("transfer.backup.restore", Template("latest@")),
    ]),
    (r#"{"transfer": {"from": "/a/", "to": "/b/", "backup": {"generations": 1}}}"#, &[
        ("transfer.backup.series", Template("a@")),
        ("transfer.backup.encryption_key", Closed("a@")),
    ]),
    (r#"{"transfer": {"from": "/a.csv", "to": "pg://b/b"}}"#, &[
        ("transfer.csv.{null,columns}", Plain("a@")),
        ("transfer.csv.{delimiter,quote,escape}", Closed("^@")),
        ("transfer.csv.encoding", Closed("latin1@")),
    ]),
    (r#"{"transfer": {"from": "pg://a/a", "to": "pg://b/b", "rows": {"mode": "merge", "newer_by": "a",
        "mask": "a", "mask_key": "a", "lookup": {"from": "/a.csv", "by": "a", "take": "b"}, "rename": {"a": "b"},
        "add": {"a": "b"}, "cast": {"a": "round"}, "types": {"a": "text"}, "extract": {"a": "html"}}}}"#, &[
        ("transfer.rows.query", Template("select 1@")),
        ("transfer.rows.{rename,add}.*", Template("c@")),
        ("transfer.rows.lookup.from", Template("/a@.csv")),
        ("transfer.rows.{id,newer_by,mask,drop,lookup.by,lookup.take}", Plain("a@")),
        ("transfer.rows.{rename,add,cast,types,extract}.<key>", Plain("a@")),
        ("transfer.rows.mask_key", Closed("a@")),
        ("transfer.rows.lookback", Closed("1@")),
        ("transfer.rows.cast.*", Closed("round@")),
        ("transfer.rows.types.*", Closed("text@")),
        ("transfer.rows.extract.*", Closed("html@")),
    ]),
    (r#"{"ports": {"a": 80}}"#, &[
        ("ports.<key> health.{tcp,port}", Closed("a@")),
        ("health.http metrics.path", Closed("/a@")),
    ]),
    (r#"{"ports": {"a": 80}, "health": {"http": "/a"}}"#, &[
        ("health.host", Closed("a@")),
    ]),
    (r#"{"ports": {"a": 80}, "leader": {"lock": "a", "publish": {"a": 8080}, "publish_replicas": {"a": 8081}}}"#, &[
        ("leader.lock", Plain("a@")),
        ("leader.{publish,publish_replicas}.<key>", Closed("a@")),
    ]),
    (r#"{"recycle": {"cron": "0 2 * * *"}}"#, &[
        ("recycle.timezone", Closed("UTC@")),
    ]),
    (r#"{"replicas": {"max": 2, "schedule": [{"cron": "0 2 * * *", "for": "1h", "min": 2}]}}"#, &[
        ("replicas.schedule.cron", Closed("0 2 * * *@")),
        ("replicas.schedule.timezone", Closed("UTC@")),
    ]),
    (r#"{"ports": {"a": 80}, "metrics": {}, "replicas": {"max": 2, "target": {"metric": "a", "value": 1}}}"#, &[
        ("replicas.target.metric", Closed("a@")),
    ]),
];

/// The map that a string's route starts from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Job,
    Task,
    Defaults,
    RunService,
    Service,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    Field(String),
    Item,
    MapValue,
    MapKey,
}

/// One way to write a string in a spec.
#[derive(Debug, Clone)]
struct Place {
    scope: Scope,
    route: Vec<Step>,
    /// True if the description of the innermost field says that it expands variables.
    is_documented: bool,
}

impl Place {
    fn then(&self, step: Step) -> Place {
        Place { route: [self.route.clone(), vec![step]].concat(), ..self.clone() }
    }

    fn name(&self) -> String {
        let parts = self.route.iter().filter_map(|step| match step {
            Step::Field(name) => Some(name.as_str()),
            Step::MapValue => Some("*"),
            Step::MapKey => Some("<key>"),
            Step::Item => None,
        });
        Vec::from_iter(parts).join(".")
    }
}

/// Collects the strings that `schema` allows at or below `place`.
fn walk(schema: &Value, place: &Place, found: &mut Vec<Place>) {
    for branch in ["oneOf", "anyOf"].iter().filter_map(|key| schema[*key].as_array()).flatten() {
        walk(branch, place, found);
    }

    let allows = |kind: &str| match &schema["type"] {
        Value::Array(kinds) => kinds.iter().any(|own| own.as_str() == Some(kind)),
        own => own.as_str() == Some(kind),
    };
    let is_keyword = schema.get("enum").or(schema.get("const")).is_some();
    if allows("string") || is_keyword || schema.as_bool() == Some(true) {
        found.push(place.clone());
    }

    let any_string = json!({ "type": "string" });
    if allows("array") {
        walk(schema.get("items").unwrap_or(&any_string), &place.then(Step::Item), found);
    }
    if !allows("object") {
        return;
    }

    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let is_documented =
            field["description"].as_str().is_some_and(|text| text.ends_with("Expands variables."));
        walk(field, &Place { is_documented, ..place.then(Step::Field(name.clone())) }, found);
    }

    let values = schema.get("additionalProperties").unwrap_or(&any_string);
    if values.as_bool() != Some(false) {
        found.push(place.then(Step::MapKey));
        walk(values, &place.then(Step::MapValue), found);
    }
}

fn places(schema: &Value) -> Vec<Place> {
    let mut job = schema["oneOf"][0].clone();
    let mut take = |field: &str| job["properties"].as_object_mut().unwrap().remove(field).unwrap();
    let task = take("tasks")["items"].take();
    let defaults = take("defaults");
    let run_service = take("services")["items"].take();
    for handlers in ["on_failure", "finally"] {
        assert!(
            take(handlers)["items"] == task,
            "`{handlers}` differs from `tasks`, and needs its own scope"
        );
    }

    let mut found = Vec::new();
    for (scope, root) in [
        (Scope::Job, &job),
        (Scope::Task, &task),
        (Scope::Defaults, &defaults),
        (Scope::RunService, &run_service),
        (Scope::Service, &schema["oneOf"][1]),
    ] {
        walk(root, &Place { scope, route: Vec::new(), is_documented: false }, &mut found);
    }
    found
}

/// Writes `text` at the end of `route`, creating or replacing the maps and lists on the way.
fn put(node: &mut Value, route: &[Step], text: &str) {
    let Some((step, rest)) = route.split_first() else {
        *node = json!(text);
        return;
    };

    if *step == Step::Item && !node.is_array() {
        *node = Value::Array(vec![node.take()]);
    } else if *step != Step::Item && !node.is_object() {
        *node = json!({});
    }

    match step {
        Step::Field(name) => put(&mut node[name.as_str()], rest, text),
        Step::Item => put(&mut node[0], rest, text),
        Step::MapValue => put(&mut node["a"], rest, text),
        Step::MapKey => {
            let value = node.as_object_mut().unwrap().remove("a");
            node[text] = value.unwrap_or(json!(1));
        }
    }
}

/// Adds the entries of `defaults` that `map` lacks.
fn complete(mut map: Value, defaults: &Value) -> Value {
    for (key, value) in defaults.as_object().unwrap() {
        if map.get(key).is_none() {
            map[key.as_str()] = value.clone();
        }
    }
    map
}

/// Builds the specs that try one place.
struct Probe<'a> {
    place: &'a Place,
    /// The other fields of its scope, as JSON.
    base: &'a str,
    executors: &'a [&'a str],
}

impl Probe<'_> {
    fn spec(&self, text: &str) -> String {
        let mut fields: Value = serde_json::from_str(self.base).unwrap();
        put(&mut fields, &self.place.route, text);

        let task = |fields: Value| {
            // A service's `notify` names its channels.
            let is_executor = |key: &str| key != "notify" || !matches!(self.place.scope, Scope::Service);
            let has_executor =
                self.executors.iter().any(|key| is_executor(key) && fields.get(*key).is_some());
            let fields = complete(fields, &json!({ "name": "a" }));
            if has_executor { fields } else { complete(fields, &json!({ "exec": { "command": ["a"] } })) }
        };
        let root = match self.place.scope {
            Scope::Job => complete(fields, &json!({ "tasks": [task(json!({}))] })),
            Scope::Task => json!({ "tasks": [task(fields)] }),
            Scope::Defaults => {
                // An executor's defaults apply only to a task that has this executor.
                let mut own = json!({});
                for executor in self.executors.iter().filter(|executor| fields.get(**executor).is_some()) {
                    own[*executor] = json!({});
                }
                json!({ "defaults": fields, "tasks": [task(own)] })
            }
            Scope::RunService => {
                let user = task(json!({ "name": "b", "after": ["a"] }));
                json!({ "services": [task(fields)], "tasks": [user] })
            }
            Scope::Service => complete(task(fields), &json!({ "kind": "Service" })),
        };

        let root = complete(root, &json!({ "apiVersion": "berth/v1", "kind": "Job", "name": "a" }));
        serde_json::to_string_pretty(&root).unwrap()
    }

    fn accept(&self, text: &str) -> Result<JobSpec, String> {
        let parsed = parse(self.spec(text).as_bytes(), "job.json");
        parsed.map(|parsed| parsed.job).map_err(|report| format!("rejects `{text}`: {}", messages(&report)))
    }

    fn reject(&self, text: &str) -> Result<Report, String> {
        parse(self.spec(text).as_bytes(), "job.json").err().ok_or_else(|| format!("accepts `{text}`"))
    }

    /// Checks that the example with `inserted` is accepted, and that the job has the text `kept` instead of a variable.
    fn keeps(&self, example: &str, inserted: &str, kept: &str) -> Result<(), String> {
        let text = example.replace('@', inserted);
        let job = format!("{:?}", self.accept(&text)?);
        ensure(
            job.contains(kept) && !job.contains(PARSED_VARIABLE),
            format!("does not keep `{kept}` of `{text}`"),
        )
    }

    fn expands(&self, example: &str) -> Result<(), String> {
        self.keeps(example, "", "")?;
        let job = format!("{:?}", self.accept(&example.replace('@', VARIABLE))?);
        ensure(
            job.contains(PARSED_VARIABLE) && !job.contains(VARIABLE),
            "keeps the variable as text".to_owned(),
        )
    }

    /// Checks that the variable alone makes the example invalid.
    fn rejects(&self, example: &str) -> Result<(), String> {
        self.accept(&example.replace('@', ""))?;
        self.reject(&example.replace('@', VARIABLE)).map(drop)
    }

    fn rejects_at_string(&self) -> Result<(), String> {
        let spec = self.spec(VARIABLE);
        let (line, column) = (1u32..)
            .zip(spec.lines())
            .find_map(|(number, line)| Some((number, u32::try_from(line.find(VARIABLE)?).unwrap())))
            .unwrap();

        // Columns count from 1, so the variable's offset is the column of the quote before it.
        let report = self.reject(VARIABLE)?;
        let is_at_string =
            errors(&report).any(|error| error.span.line == line && error.span.column >= column);
        ensure(is_at_string, format!("has no error at the variable: {}", messages(&report)))
    }

    fn round_trips(&self, text: &str) -> Result<(), String> {
        let job = self.accept(text)?;
        let written = parse(to_yaml(&job).as_bytes(), "job.yaml").map_err(|report| messages(&report))?;
        ensure(written.job == job, format!("`{text}` changes when the job is written and read"))
    }

    fn check(&self, class: Class) -> Result<(), String> {
        match class {
            Template(example) => {
                self.expands(example)?;
                self.keeps(example, ESCAPED, VARIABLE)?;
                self.reject(&example.replace('@', FOREIGN)).map(drop)
            }
            Parsed(example) => self.expands(example),
            Pattern(example) => {
                self.expands(example)?;
                self.keeps(example, ESCAPED, VARIABLE)?;
                self.keeps(example, FOREIGN, FOREIGN)?;
                [VARIABLE, ESCAPED, FOREIGN]
                    .into_iter()
                    .try_for_each(|text| self.round_trips(&example.replace('@', text)))
            }
            Plain(example) => {
                self.rejects(example)?;
                self.keeps(example, ESCAPED, VARIABLE)?;
                self.keeps(example, FOREIGN, FOREIGN)
            }
            Literal(example) => {
                self.rejects(example)?;
                self.keeps(example, ESCAPED, VARIABLE)
            }
            Closed(example) => self.rejects(example),
            Grammar => self.rejects_at_string(),
            Refused(message) => {
                let found = messages(&self.reject(VARIABLE)?);
                ensure(found.contains(message), format!("is rejected for another reason: {found}"))
            }
            Description(example) => {
                [VARIABLE, ESCAPED, FOREIGN].into_iter().try_for_each(|text| self.keeps(example, text, text))
            }
            Nested => Ok(()),
        }
    }
}

fn ensure(holds: bool, problem: String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(problem) }
}

fn errors(report: &Report) -> impl Iterator<Item = &Diagnostic> {
    report.diagnostics.iter().filter(|found| found.severity == Severity::Error)
}

fn messages(report: &Report) -> String {
    Vec::from_iter(errors(report).map(|error| error.message.as_str())).join("; ")
}

/// Returns the names that one with `{a,b}` stands for.
fn expand_braces(name: &str) -> Vec<String> {
    let Some((before, rest)) = name.split_once('{') else { return vec![name.to_owned()] };
    let (choices, after) = rest.split_once('}').unwrap();
    choices.split(',').flat_map(|choice| expand_braces(&format!("{before}{choice}{after}"))).collect()
}

/// Returns the base and the class of each name in [`STRINGS`].
fn listed() -> BTreeMap<String, (&'static str, Class)> {
    let mut listed = BTreeMap::new();
    for &(base, strings) in STRINGS {
        for &(names, class) in strings {
            for name in names.split_whitespace().flat_map(expand_braces) {
                assert!(listed.insert(name.clone(), (base, class)).is_none(), "{name} is listed twice");
            }
        }
    }
    listed
}

#[test]
fn every_string_expands_or_rejects_variables() {
    let schema = json_schema();
    let choices = schema["oneOf"][0]["properties"]["tasks"]["items"]["oneOf"].as_array().unwrap();
    let executors = Vec::from_iter(choices.iter().map(|choice| choice["required"][0].as_str().unwrap()));

    let listed = listed();
    let mut unused: BTreeSet<&String> = listed.keys().collect();
    let mut problems = BTreeSet::new();
    for place in places(&schema) {
        let at_root = format!("root:{}", place.name());
        let is_root = matches!(place.scope, Scope::Job | Scope::Service);
        let name = if is_root && listed.contains_key(&at_root) { at_root } else { place.name() };
        let as_item = format!("{name}[]");
        let has_own_entry = place.route.last() == Some(&Step::Item) && listed.contains_key(&as_item);
        let name = if has_own_entry { as_item } else { name };
        let Some(&(base, class)) = listed.get(&name) else {
            problems.insert(format!("{name}: is not listed in `STRINGS`"));
            continue;
        };
        unused.remove(&name);

        let probe = Probe { place: &place, base, executors: &executors };
        if let Err(problem) = probe.check(class) {
            problems.insert(format!("{name} in {:?}, listed as {class:?}: {problem}", place.scope));
        }

        // A field's description is about its own values.
        let is_described =
            !has_own_entry && place.route.last() != Some(&Step::MapKey) && !matches!(class, Nested);
        let expands = matches!(class, Template(_) | Parsed(_) | Pattern(_));
        if is_described && place.is_documented != expands {
            let remedy = if expands { "lacks" } else { "must not have" };
            problems.insert(format!("{name} in {:?}: its definition {remedy} `with Variables`", place.scope));
        }
    }

    problems.extend(unused.iter().map(|name| format!("{name}: is listed, but is not in the schema")));
    assert!(problems.is_empty(), "{} problems:\n{}", problems.len(), Vec::from_iter(problems).join("\n"));
}
