//! `kind: http`, against scripted services with the behaviors of real APIs.
//!
//! All attempts of a task share a key, by which they find a job that was already submitted. `task.run()` runs
//! one attempt to its end. `task.start(text)` returns a running attempt once its progress contains `text`,
//! and dropping that attempt kills it. `.expect(code, text)` checks the exit code and that stderr contains
//! `text`.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::service::{Fault, Request, Response, respond, serve};
use super::{Task, has_received};
use crate::support::{exit, wait_for};

const KEY: &str = "berth-a-1";
const PAGE_SIZE: usize = 2;

struct Job {
    name: String,
    state: &'static str,
}

/// A service that already holds several pages of other users' jobs. A job's ID is its index.
#[derive(Clone)]
struct Jobs(Arc<Mutex<Vec<Job>>>);

impl Jobs {
    /// Starts the service, and returns it with its URL.
    fn start() -> Result<(Jobs, String)> {
        // These take the IDs 0 to 4, so the task's job is always job 5. Their names start with the key, but
        // must not be taken for it.
        let others = (0..5).map(|index| Job { name: format!("{KEY}{index}"), state: "done" });
        let jobs = Jobs(Arc::new(Mutex::new(others.collect())));
        let served = jobs.clone();
        Ok((jobs, serve(move |request| served.handle(request))?))
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Job>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn submissions(&self) -> usize {
        self.lock().iter().filter(|job| job.name == KEY).count()
    }

    fn handle(&self, request: &Request) -> Option<Response> {
        let mut jobs = self.lock();
        let (route, argument) =
            request.target[1..].split_once(['/', '=']).unwrap_or((&request.target[1..], ""));
        let number = argument.parse().unwrap_or(0);
        match route {
            "submit" | "accept" => {
                let state = if argument == "slow" { "running" } else { "done" };
                jobs.push(Job { name: request.body.clone(), state });
                if route == "submit" {
                    respond(201, json!({ "id": jobs.len() - 1 }))
                } else {
                    respond(202, "")
                }
            }
            "state" => respond(200, json!({ "state": jobs[number].state })),
            "job" => respond(200, json!({ "name": jobs[number].name, "state": jobs[number].state })),
            "cancel" => {
                jobs[number].state = "killed";
                respond(204, "")
            }
            "named" => match jobs.iter().position(|job| job.name == argument) {
                Some(id) => respond(200, json!({ "id": id, "state": jobs[id].state })),
                None => respond(404, ""),
            },
            "list?from" => page(&jobs, number),
            "linked?from" => page(&jobs, number).map(|mut response| {
                if number + PAGE_SIZE < jobs.len() {
                    response.headers =
                        format!("Link: </linked?from={}>; rel=\"next\"\r\n", number + PAGE_SIZE);
                }
                response
            }),
            _ => respond(404, ""),
        }
    }
}

fn page(jobs: &[Job], from: usize) -> Option<Response> {
    let listed = jobs.iter().enumerate().skip(from).take(PAGE_SIZE);
    let listed: Value = listed.map(|(id, job)| json!({ "id": id, "name": job.name })).collect();
    let token = Some(from + PAGE_SIZE).filter(|next| *next < jobs.len());
    let url = token.map(|next| format!("/list?from={next}"));
    respond(200, json!({ "total": jobs.len(), "jobs": listed, "more": { "token": token, "url": url } }))
}

/// Returns a task for the service at `url`. A setting that starts with `/` is a path on it.
fn task(url: &str, settings: &[(&str, &str)]) -> Result<Task> {
    let task = Task::new(KEY, &[("body", "{key}"), ("succeeded", "done"), ("failed", "killed")])?;
    let defaults = [("submit", "/submit"), ("status", "/state/{id}"), ("cancel", "/cancel/{id}")];
    for (name, value) in defaults.iter().chain(settings) {
        task.set(name, &format!("{}{value}", if value.starts_with('/') { url } else { "" }))?;
    }
    Ok(task)
}

#[test]
fn job_is_found_on_any_page_after_lost_or_empty_response() -> Result<()> {
    // A lookup by name, and lists that are paged by a `Link` header, an offset, a token and a URL.
    let lookups: [&[(&str, &str)]; 5] = [
        &[("find", "/named/{key}")],
        &[("find", "/linked?from=0")],
        &[("find", "/list?from={offset}")],
        &[("find", "/list?from={page}"), ("next_page", "more.token")],
        &[("find", "/list?from=0"), ("next_page", "more.url")],
    ];
    for lookup in lookups {
        for (submit, fault) in [("/submit", Fault::ResponseLost), ("/accept", Fault::RequestLost)] {
            let (jobs, url) = Jobs::start()?;
            let task = task(&url, lookup)?;
            task.set("submit", &(fault.proxy(&url)? + submit))?;
            task.run()?.expect(exit::OK, "job 5 finished: done")?;
            task.run()?.expect(exit::OK, "job 5 finished: done")?;
            ensure!(jobs.submissions() == 1, "{lookup:?}, {fault:?}");
        }
    }
    Ok(())
}

#[test]
fn unreliable_lookup_fails_before_submission() -> Result<()> {
    let (jobs, url) = Jobs::start()?;
    task(&url, &[("find", "/list?from=0")])?
        .run()?
        .expect(exit::INVALID, "the list continues after 2 jobs")?;
    task(&url, &[("find", "/mistyped")])?.run()?.expect(exit::INVALID, "HTTP 404 instead of a list")?;
    ensure!(jobs.submissions() == 0);
    Ok(())
}

#[test]
fn job_addressed_by_key_needs_no_id() -> Result<()> {
    let (jobs, url) = Jobs::start()?;
    let settings = [("submit", "/accept"), ("status", "/named/{key}"), ("cancel", "/named/{key}")];
    task(&url, &settings)?.run()?.expect(exit::OK, "job berth-a-1 finished: done")?;
    ensure!(jobs.submissions() == 1);
    Ok(())
}

#[test]
fn reused_id_is_neither_reported_nor_cancelled() -> Result<()> {
    // Either setting lets the task check that an ID belongs to its key.
    for identity in [("status", "/job/{id}"), ("find", "/named/{key}")] {
        for state in ["done", "running"] {
            let (jobs, url) = Jobs::start()?;
            let task = task(&url, &[("submit", "/submit/slow"), identity])?;
            let attempt = task.start("job 5: running")?;

            // The service gives the ID to someone else's job, as it might after a restart.
            jobs.lock()[5] = Job { name: "other".to_owned(), state };
            if state == "running" {
                attempt.signal(Signal::SIGTERM)?;
            }
            attempt.expect(exit::CONFLICT, "job 5 is unknown to the service")?;
            ensure!(jobs.submissions() == 0 && jobs.lock()[5].state == state);
        }
    }
    Ok(())
}

#[test]
fn job_that_an_earlier_attempt_was_cancelling_counts_as_cancelled_unless_it_succeeds() -> Result<()> {
    for (state, code, text) in
        [("killed", exit::STOPPED, "cancelled job 5"), ("done", exit::OK, "finished: done")]
    {
        let (jobs, url) = Jobs::start()?;
        jobs.lock().push(Job { name: KEY.to_owned(), state });
        let task = task(&url, &[("submit", "/submit/slow"), ("find", "/named/{key}")])?;
        task.set("cancelling", "true")?;
        task.run()?.expect(code, text)?;
        ensure!(jobs.submissions() == 1);
    }
    Ok(())
}

#[test]
fn attempt_of_a_stopped_task_cancels_the_job_and_submits_none() -> Result<()> {
    for exists in [true, false] {
        let (jobs, url) = Jobs::start()?;
        if exists {
            jobs.lock().push(Job { name: KEY.to_owned(), state: "running" });
        }
        let task = task(&url, &[("submit", "/submit/slow"), ("find", "/named/{key}")])?;
        task.set("cancels", "true")?;
        task.run()?.expect(exit::STOPPED, "cancelled job")?;
        ensure!(jobs.submissions() == usize::from(exists));
        ensure!(!exists || jobs.lock()[5].state == "killed");
    }
    Ok(())
}

#[test]
fn stop_cancels_job() -> Result<()> {
    let (jobs, url) = Jobs::start()?;
    let task = task(&url, &[("submit", "/submit/slow"), ("find", "/named/{key}")])?;
    let attempt = task.start(r#""remote_job":"submitted""#)?;
    let socket = task.listen()?;
    attempt.signal(Signal::SIGTERM)?;
    wait_for("the cancellation", || has_received(&socket, r#""remote_job":"cancelled""#).then_some(()))?;
    drop(socket);
    attempt.expect(exit::STOPPED, "cancelled job 5")?;
    ensure!(jobs.lock()[5].state == "killed");
    Ok(())
}

#[test]
fn cancellation_outlasts_a_brief_outage_or_says_that_the_job_is_left_running() -> Result<()> {
    for (refusal, expected, state) in
        [(503, "cancelled job 5", "killed"), (403, "job 5 may still be running: cannot cancel it", "running")]
    {
        let (jobs, url) = Jobs::start()?;
        let upstream = url.clone();
        let mut has_refused = false;
        let gateway = serve(move |request| {
            if std::mem::replace(&mut has_refused, true) {
                request.forward(&upstream)
            } else {
                respond(refusal, "")
            }
        })?;

        let task = task(&url, &[("submit", "/submit/slow"), ("find", "/named/{key}")])?;
        task.set("cancel", &format!("{gateway}/cancel/{{id}}"))?;
        let attempt = task.start("job 5: running")?;
        attempt.signal(Signal::SIGTERM)?;
        attempt.expect(exit::STOPPED, expected)?;
        ensure!(jobs.lock()[5].state == state);
    }
    Ok(())
}

#[test]
fn state_that_the_spec_does_not_list_is_logged() -> Result<()> {
    let url = serve(|_| respond(200, json!({ "id": 1, "state": "ABORTED" })))?;
    let task = task(&url, &[])?;
    let mut attempt = task.start("job 1: ABORTED")?;

    // The log is written before the next poll.
    let socket = task.listen()?;
    wait_for("another poll", || has_received(&socket, "job 1: ABORTED").then_some(()))?;
    attempt.signal(Signal::SIGKILL)?;
    let (_, log) = attempt.result()?;
    ensure!(log.contains("job 1: ABORTED: waiting for one of done, killed"), "{log}");
    Ok(())
}

/// Returns the list that the guide's Databricks example gives for a setting, with one item per line.
fn databricks_setting(name: &str) -> Result<String> {
    let guide = include_str!("../../../../../docs/guides/remote-jobs.md");
    let (_, example) = guide.split_once("### Databricks").context("the guide has no example")?;
    let (_, rest) = example.split_once(&format!("\n  {name}: [")).context("the example has no such list")?;
    let (items, _) = rest.split_once(']').context("the list does not end")?;
    Ok(items.replace(',', "\n"))
}

#[test]
fn databricks_example_ends_for_every_final_state_and_logs_the_error() -> Result<()> {
    let results = [
        "FAILED",
        "TIMEDOUT",
        "CANCELED",
        "MAXIMUM_CONCURRENT_RUNS_REACHED",
        "EXCLUDED",
        "SUCCESS_WITH_FAILURES",
        "UPSTREAM_FAILED",
        "UPSTREAM_CANCELED",
        "DISABLED",
    ];
    let with_result = results.map(|result| ("TERMINATED", Some(result)));
    let without_result = ["TERMINATED", "SKIPPED", "INTERNAL_ERROR"].map(|state| (state, None));

    for (life_cycle, result) in with_result.into_iter().chain(without_result) {
        let state =
            json!({ "life_cycle_state": life_cycle, "result_state": result, "state_message": "no cluster" });
        let url = serve(move |_| respond(200, json!({ "id": 1, "state": state, "page": "https://h/1" })))?;
        let task = task(&url, &[])?;
        for name in ["state", "failed"] {
            task.set(name, &databricks_setting(name)?)?;
        }

        let reason = format!("job 1 finished: {}: no cluster", result.unwrap_or(life_cycle));
        task.run()?.expect(exit::FAILED, &reason)?.expect(exit::FAILED, "page: https://h/1")?;
    }
    Ok(())
}
