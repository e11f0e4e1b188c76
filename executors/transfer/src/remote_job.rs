//! Remote jobs: starts a job in another system, polls its status, and cancels it when the task is stopped.
//!
//! A request can arrive although its answer is lost, and an earlier attempt of the task may have started the job. So each job gets a name
//! that no other one has, and is looked for by this name before it is started again. The settings are files of a directory, by the names
//! of the spec's fields; `keys` has the name for this attempt and, below it, those of earlier ones.

use std::fmt;
use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use ureq::http::Method;

use crate::error::{Error, Kind};
use crate::http::{self, Answer};
use crate::task::{progress, shutdown};

/// The name of the directory that says what to run.
pub const REMOTE: &str = "remote";
/// How long a service may give no useful answer. Then the next attempt goes on.
const AWAY_MAX: Duration = Duration::from_secs(600);
/// How long a service may not know a job that it has just started.
const UNKNOWN_MAX: Duration = Duration::from_secs(60);
/// A kill follows the request to stop within this time, unless there is a grace.
const KILL_WITHIN: Duration = Duration::from_secs(1);
/// The most that a message shows of an answer, in characters.
const SHOWN_MAX: usize = 300;

/// A job of another system.
#[derive(Debug)]
pub struct RemoteJob {
    keys: Vec<String>,
    headers: Headers,
    submit: Request,
    status: Request,
    find: Option<Request>,
    cancel: Option<Request>,
    /// Where the answers have what is asked for.
    id: String,
    state: String,
    progress: Option<String>,
    succeeded: Vec<String>,
    failed: Vec<String>,
    every: Duration,
}

/// Sent with each request. There can be secrets in them.
struct Headers(Vec<(String, String)>);

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} headers", self.0.len())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Request {
    method: Method,
    url: String,
    body: String,
}

impl Request {
    /// Reads `POST https://...`, or an address alone.
    fn parse(text: &str, usual: Method, body: Option<String>) -> Result<Request, Error> {
        let (method, url) = match text.trim().split_once(' ') {
            Some((method, url)) => {
                let known = method.to_uppercase().parse();
                (known.map_err(|_| Error::invalid(format!("`{method}` is no method of HTTP")))?, url.trim())
            }
            None => (usual, text.trim()),
        };
        Ok(Request { method, url: url.to_owned(), body: body.unwrap_or_default() })
    }

    /// Whether it is about the job of one name.
    fn has_name(&self) -> bool {
        [&self.url, &self.body].iter().any(|text| text.contains("{key}"))
    }
}

/// What a service says of a job.
#[derive(Debug, PartialEq, Eq)]
enum State {
    /// In its own word, which is empty if it does not say.
    Runs(String),
    Succeeded(String),
    Failed(String),
}

impl RemoteJob {
    /// Reads what an agent has written into this directory.
    pub fn read(dir: &Path) -> Result<RemoteJob, Error> {
        let get = |name: &str| fs::read_to_string(dir.join(name)).ok();
        let need = |name: &str| get(name).ok_or_else(|| Error::invalid(format!("`{name}` is missing")));
        let lines = |text: String| text.lines().map(|line| line.trim().to_owned()).collect::<Vec<_>>();
        let request = |name: &str, usual: Method, body: &str| {
            get(name).map(|text| Request::parse(&text, usual, get(body))).transpose()
        };
        let headers = get("headers").map(lines).unwrap_or_default().into_iter().map(|line| {
            let (name, value) =
                line.split_once(':').ok_or_else(|| Error::invalid("a header has the form `Name: value`"))?;
            Ok((name.trim().to_owned(), value.trim().to_owned()))
        });
        let mut headers = headers.collect::<Result<Vec<_>, Error>>()?;
        if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("content-type")) {
            headers.push(("Content-Type".to_owned(), "application/json".to_owned()));
        }
        let every = get("every").and_then(|ms| ms.trim().parse().ok()).unwrap_or(15_000);
        Ok(RemoteJob {
            keys: lines(need("keys")?),
            headers: Headers(headers),
            submit: Request::parse(&need("submit")?, Method::POST, get("body"))?,
            status: Request::parse(&need("status")?, Method::GET, None)?,
            find: request("find", Method::GET, "find_body")?,
            cancel: request("cancel", Method::DELETE, "cancel_body")?,
            id: get("id").unwrap_or_else(|| "id".to_owned()),
            state: get("state").unwrap_or_else(|| "state".to_owned()),
            progress: get("progress"),
            succeeded: lines(need("succeeded")?),
            failed: lines(need("failed")?),
            every: Duration::from_millis(every),
        })
    }

    /// Runs the job, or goes on with that of an earlier attempt. Returns its id and its last state.
    ///
    /// # Errors
    /// It has failed, or the task is to stop.
    pub fn run(&self) -> Result<(String, String), Error> {
        let (key, earlier) = self.keys.split_first().ok_or_else(|| Error::invalid("the job has no name"))?;
        // The oldest first: a newer one was started only because that one had failed.
        for key in earlier.iter().rev() {
            let known = match &self.find {
                Some(find) => self.look_for(find, key)?,
                None => Some(self.start(key)?),
            };
            if let Some(id) = known
                && !matches!(self.ask(&id)?, State::Failed(_))
            {
                progress::note(&format!("goes on with the job {id}, which an earlier attempt has started"));
                return self.follow(&id);
            }
        }
        self.follow(&self.start(key)?)
    }

    fn send(&self, request: &Request, key: &str, id: &str) -> Result<Answer, String> {
        let fill = |text: &str| text.replace("{key}", key).replace("{id}", id);
        http::once((&request.method, &fill(&request.url)), &self.headers.0, &fill(&request.body))
    }

    /// Sends a request that changes nothing, until there is an answer. `None` if the service does not know what it is asked for.
    fn get(&self, request: &Request, key: &str, id: &str) -> Result<Option<Value>, Error> {
        let began = Instant::now();
        loop {
            let why = match self.send(request, key, id) {
                Ok(answer) if answer.is_good() => return json(&answer).map(Some),
                Ok(answer) if answer.status == 404 => return Ok(None),
                Ok(answer) if !http::is_passing(answer.status) => return Err(refused(&answer)),
                Ok(answer) => format!("it answers {}", answer.status),
                Err(why) => why,
            };
            if began.elapsed() > AWAY_MAX {
                return Err(Error::new(Kind::Away, format!("the service gives no answer: {why}")));
            }
            progress::note(&format!("waits for the service: {why}"));
            shutdown::pause(self.every)?;
        }
    }

    /// Starts the job. An answer that is lost does not start it twice.
    fn start(&self, key: &str) -> Result<String, Error> {
        let began = Instant::now();
        loop {
            let why = match self.send(&self.submit, key, "") {
                Ok(answer) if answer.is_good() => {
                    let answer = json(&answer)?;
                    return at(&answer, &self.id).ok_or_else(|| {
                        Error::invalid(format!(
                            "the answer has no `{}`, which would be the job's id: {}",
                            self.id,
                            shown(&answer.to_string())
                        ))
                    });
                }
                Ok(answer) if answer.status != 409 && !http::is_passing(answer.status) => {
                    return Err(refused(&answer));
                }
                Ok(answer) => format!("it answers {}", answer.status),
                Err(why) => why,
            };
            progress::note(&format!("looks whether the job has started: {why}"));
            let paused = shutdown::pause(self.every);
            if let Some(find) = &self.find
                && let Some(id) = self.look_for(find, key)?
            {
                return Ok(id);
            }
            paused?;
            if began.elapsed() > AWAY_MAX {
                return Err(Error::new(Kind::Away, format!("the service does not start the job: {why}")));
            }
        }
    }

    fn look_for(&self, find: &Request, key: &str) -> Result<Option<String>, Error> {
        match self.get(find, key, "")? {
            Some(answer) => Ok(with_name(&answer, key, &self.id)),
            // It was asked for this job alone, which it does not have.
            None if find.has_name() => Ok(None),
            None => Err(Error::invalid("`find` names no list of jobs: the service answers 404")),
        }
    }

    /// What the service says of a job that it has. It may need a moment until it knows a new one.
    fn status_of(&self, id: &str) -> Result<Value, Error> {
        let began = Instant::now();
        loop {
            if let Some(answer) = self.get(&self.status, "", id)? {
                return Ok(answer);
            }
            if began.elapsed() > UNKNOWN_MAX {
                return Err(Error::invalid(format!(
                    "the service does not know the job {id}: it answers 404"
                )));
            }
            progress::note(&format!("waits until the service knows the job {id}"));
            shutdown::pause(self.every)?;
        }
    }

    fn ask(&self, id: &str) -> Result<State, Error> {
        let answer = self.status_of(id)?;
        let state = at(&answer, &self.state).unwrap_or_default();
        let is_in = |states: &[String]| states.iter().any(|one| one.eq_ignore_ascii_case(&state));
        if is_in(&self.succeeded) {
            return Ok(State::Succeeded(state));
        }
        if is_in(&self.failed) {
            return Ok(State::Failed(state));
        }
        let percent = self.progress.as_deref().and_then(|path| at(&answer, path)?.parse::<f64>().ok());
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is from 0 to 100")]
        let percent = percent.map(|percent| percent.clamp(0.0, 100.0) as u64);
        let word = if state.is_empty() { "no state yet" } else { &state };
        let ends = self.succeeded.iter().chain(&self.failed).cloned().collect::<Vec<_>>().join(", ");
        progress::percent(percent, &format!("job {id}: {word}, until it is one of {ends}"));
        Ok(State::Runs(state))
    }

    /// Waits for the end of the job, and ends it when the task is to stop.
    fn follow(&self, id: &str) -> Result<(String, String), Error> {
        loop {
            let looked = self.ask(id).and_then(|state| match state {
                State::Runs(_) => shutdown::pause(self.every).map(|()| None),
                State::Succeeded(state) => Ok(Some(state)),
                State::Failed(state) => {
                    Err(Error::new(Kind::Failed, format!("the job {id} has ended: {state}")))
                }
            });
            match looked {
                Ok(None) => {}
                Ok(Some(state)) => return Ok((id.to_owned(), state)),
                Err(fault) if fault.kind == Kind::Stopped => return Err(self.end(id)),
                Err(fault) => return Err(fault),
            }
        }
    }

    /// Ends the job, and waits until it has ended, so that nobody takes it for one that runs.
    fn end(&self, id: &str) -> Error {
        // A node that has lost the servers kills its tasks without waiting. Then the job goes on, with another node.
        thread::sleep(KILL_WITHIN);
        let Some(cancel) = &self.cancel else {
            return Error::new(Kind::Stopped, format!("the job {id} goes on: its spec has no `cancel`"));
        };
        let text = match self.send(cancel, "", id) {
            Ok(answer) if answer.is_good() => {
                // Whoever stops the task does not wait for ever.
                while let Ok(State::Runs(_)) = self.ask(id) {
                    thread::sleep(KILL_WITHIN);
                }
                format!("the job {id} is cancelled")
            }
            Ok(answer) => format!("the job {id} cannot be cancelled: the service answers {}", answer.status),
            Err(why) => format!("the job {id} cannot be cancelled: {why}"),
        };
        Error::new(Kind::Stopped, text)
    }
}

fn json(answer: &Answer) -> Result<Value, Error> {
    serde_json::from_slice(&answer.text).map_err(|_| {
        Error::invalid(format!("the answer is no JSON: {}", shown(&String::from_utf8_lossy(&answer.text))))
    })
}

fn refused(answer: &Answer) -> Error {
    let kind = if matches!(answer.status, 401 | 403) { Kind::Access } else { Kind::Invalid };
    let text = shown(&String::from_utf8_lossy(&answer.text));
    Error::new(kind, format!("the service answers {}: {text}", answer.status))
}

fn shown(text: &str) -> String {
    text.chars().take(SHOWN_MAX).collect()
}

/// The text or number to which these names lead: `job.state`.
fn at(answer: &Value, path: &str) -> Option<String> {
    let step = |value: &Value, name: &str| match value {
        Value::Array(values) => values.get(name.parse::<usize>().ok()?).cloned(),
        value => value.get(name).cloned(),
    };
    match path.trim().split('.').try_fold(answer.clone(), |value, name| step(&value, name))? {
        Value::String(text) => Some(text),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

/// The id of the job that has this name anywhere in it.
fn with_name(answer: &Value, key: &str, id: &str) -> Option<String> {
    let inner = match answer {
        Value::Array(values) => values.iter().find_map(|value| with_name(value, key, id)),
        Value::Object(fields) => fields.values().find_map(|value| with_name(value, key, id)),
        _ => None,
    };
    inner.or_else(|| has(answer, key).then(|| at(answer, id)).flatten())
}

fn has(value: &Value, key: &str) -> bool {
    match value {
        Value::String(text) => text.contains(key),
        Value::Array(values) => values.iter().any(|value| has(value, key)),
        Value::Object(fields) => fields.values().any(|value| has(value, key)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use serde_json::json;

    use super::*;

    #[test]
    fn a_job_is_found_by_its_name_wherever_that_is() {
        let list = json!({ "id": 1, "jobs": [
            { "id": 7, "name": "berth-1-0-5" },
            { "id": 8, "conf": { "tags": ["x", "by berth-1-0-6"] } },
            { "job": { "id": "nine" }, "name": "berth-1-0-7" },
        ] });
        assert_eq!(with_name(&list, "berth-1-0-6", "id").as_deref(), Some("8"));
        assert_eq!(with_name(&list, "berth-1-0-7", "job.id").as_deref(), Some("nine"));
        assert_eq!(with_name(&list, "berth-1-0-8", "id"), None);
        assert_eq!(at(&list, "jobs.0.name").as_deref(), Some("berth-1-0-5"));
    }

    /// A service with one job, `7`, that answers 404 to whatever else it is asked for.
    fn service() -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = BufReader::new(stream.unwrap());
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).unwrap() > 0 {}
                let (status, text) = match head.split(' ').nth(1).unwrap_or_default() {
                    "/submit" => ("200 OK", r#"{"id":7}"#),
                    "/jobs/7" => ("200 OK", r#"{"state":"done"}"#),
                    _ => ("404 Not Found", "{}"),
                };
                let answer = format!(
                    "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{text}",
                    text.len()
                );
                stream.get_mut().write_all(answer.as_bytes()).unwrap();
            }
        });
        address
    }

    #[test]
    fn a_job_that_the_service_does_not_know_by_its_name_is_started() {
        let (home, address) = (tempfile::tempdir().unwrap(), service());
        let run = |find: &str| {
            for (name, text) in [
                ("keys", "berth-1-0-2\nberth-1-0-1\n"),
                ("submit", &format!("{address}/submit")),
                ("status", &format!("{address}/jobs/{{id}}")),
                ("find", &format!("{address}{find}")),
                ("succeeded", "done"),
                ("failed", "failed"),
                ("every", "10"),
            ] {
                fs::write(home.path().join(name), text).unwrap();
            }
            RemoteJob::read(home.path()).unwrap().run()
        };
        let began = Instant::now();
        assert_eq!(run("/by-name/{key}"), Ok(("7".to_owned(), "done".to_owned())));
        assert!(began.elapsed() < UNKNOWN_MAX / 2, "it does not wait for a job that was never started");
        // A wrong address must not start a job twice.
        assert!(run("/lisst").unwrap_err().text.contains("`find`"));
    }

    #[test]
    fn a_request_has_its_method_before_it() {
        let request = |text| Request::parse(text, Method::DELETE, None).map(|request| request.method);
        assert_eq!(request("post https://h/x"), Ok(Method::POST));
        assert_eq!(request("https://h/x"), Ok(Method::DELETE));
        assert!(request("§ https://h/x").is_err());
    }
}
