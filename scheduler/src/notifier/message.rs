//! The text of a notification, with the last output of the task that failed.

use berth_types::id::ClusterId;
use berth_types::model::{News, Notice};
use berth_types::reason::SkipReason;
use berth_types::time::Timestamp;

use super::failure_excerpt::FailureExcerpt;

/// A message to people.
#[derive(Debug)]
pub(super) struct Message<'a> {
    /// The same whenever the message is sent, also by another leader. Receivers drop what they have already.
    pub(super) id: String,
    pub(super) cluster: ClusterId,
    pub(super) notice: &'a Notice,
    /// The task that failed first, or the last one of a run that succeeded. `None` if its record is gone.
    pub(super) excerpt: Option<FailureExcerpt>,
    /// The address of the page, if the server knows one.
    pub(super) page_url: Option<&'a str>,
}

impl Message<'_> {
    /// The job with its tenant, such as `acme/orders`. For a test, the channel.
    pub(super) fn subject(&self) -> String {
        match &self.notice.news {
            News::Test { .. } => self.notice.channel.clone(),
            News::Failed { .. }
            | News::Recovered { .. }
            | News::Late { .. }
            | News::NeverStarted { .. }
            | News::Data(_)
            | News::Succeeded { .. } => format!("{}/{}", self.notice.tenant, self.notice.job),
        }
    }

    /// One line that says what has happened.
    pub(super) fn title(&self) -> String {
        let subject = self.subject();
        match &self.notice.news {
            News::Failed { reason, .. } => {
                let same = self.excerpt.as_ref().filter(|excerpt| excerpt.reason == *reason);
                let cause = same.map_or_else(|| reason.to_string(), FailureExcerpt::cause);
                format!("{subject} has failed: {cause}")
            }
            News::Recovered { .. } => format!("{subject} works again"),
            News::Succeeded { .. } => format!("{subject} has succeeded"),
            News::Late { nominal, .. } => {
                format!("{subject} is late: its run for {} is not over", seconds(*nominal))
            }
            News::NeverStarted { nominal, .. } => {
                format!("{subject} has not begun for {}", seconds(*nominal))
            }
            News::Data(news) => format!("{subject} {}", news.what),
            News::Test { by } => format!("{by} tries the channel {subject}: it works"),
        }
    }

    /// Where the page shows the run, or else the job.
    pub(super) fn link(&self) -> Option<String> {
        let page = self.page_url?.trim_end_matches('/');
        Some(match (self.notice.news.run(), &self.notice.news) {
            (Some(run), _) => format!("{page}/runs/{run}"),
            (None, News::Test { .. }) => format!("{page}/notifications"),
            (None, _) => format!("{page}/jobs/{}", self.subject()),
        })
    }

    /// The commands that show more, and the one that repairs a failed run.
    pub(super) fn commands(&self) -> Vec<String> {
        let Some(run) = self.notice.news.run() else {
            return match &self.notice.news {
                News::NeverStarted { nominal, .. } => {
                    let (subject, nominal) = (self.subject(), nominal.rfc3339());
                    vec![
                        format!("berth job history {subject}"),
                        format!("berth job run {subject} --as-of {nominal}"),
                    ]
                }
                News::Data(news) => vec![news.command.clone()],
                _ => vec![format!("berth notify deliveries --channel {}", self.notice.channel)],
            };
        };
        let mut commands = vec![format!("berth run show {run}")];
        if let Some(excerpt) = &self.excerpt {
            let index = excerpt.index.map(|index| format!(" --index {index}")).unwrap_or_default();
            commands.push(format!("berth logs {run} --task {}{index}", excerpt.task));
        }
        if let News::Failed { .. } = self.notice.news {
            commands.push(format!("berth run retry {run}"));
        }
        commands
    }

    /// The whole message as text.
    pub(super) fn text(&self) -> String {
        let mut text = format!("{}\n\n", self.title());
        let mut fact = |name: &str, value: String| text.push_str(&format!("{name:<14} {value}\n"));
        if let Some(link) = self.link() {
            fact("page", link);
        }
        if let Some(run) = self.notice.news.run() {
            fact("run", run.to_string());
        }
        match &self.notice.news {
            News::Failed { failing, .. } => fact("failing since", seconds(failing.since)),
            News::Recovered { failing, .. } => {
                fact("failed since", seconds(failing.since));
                fact("failed runs", failing.runs.to_string());
            }
            News::Late { due, .. } => fact("was due", seconds(*due)),
            News::Succeeded { .. } => {}
            News::NeverStarted { due, skipped, .. } => {
                fact("was due", seconds(*due));
                if let Some(reason) = skipped {
                    fact("skipped", why_skipped(*reason).to_owned());
                }
            }
            News::Data(news) => {
                fact("from", seconds(news.from));
                fact("until", seconds(news.until));
                news.outputs.iter().for_each(|output| fact("output", output.clone()));
            }
            News::Test { .. } => fact("cluster", self.cluster.to_string()),
        }
        if let Some(excerpt) = &self.excerpt {
            fact("task", excerpt.to_string());
            for (name, lines) in [("stdout", &excerpt.stdout), ("stderr", &excerpt.stderr)] {
                if !lines.is_empty() {
                    text.push_str(&format!("\nlast lines of {name}:\n{}\n", lines.join("\n")));
                }
            }
            if let Some(why) = &excerpt.no_output {
                text.push_str(&format!("\nThe output is not here: {why}.\n"));
            }
        }
        text.push('\n');
        for command in self.commands() {
            text.push_str(&format!("{command}\n"));
        }
        text
    }
}

fn why_skipped(reason: SkipReason) -> &'static str {
    match reason {
        SkipReason::Overlap => "an earlier run was active",
        SkipReason::CatchUp => "no server was up",
        SkipReason::Full => "the cluster had as many active runs as it may have",
        SkipReason::Upstream => "a job before this one has not succeeded",
        SkipReason::Superseded => "the schedule was changed",
        SkipReason::Paused => "the job was paused",
    }
}

/// The instant for people, without parts of a second.
fn seconds(instant: Timestamp) -> String {
    Timestamp(instant.0 / 1000 * 1000).rfc3339()
}
