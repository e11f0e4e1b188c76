//! Who is told about a job, and on which occasions.

use std::fmt;

use crate::encoding::canonical::canonical;

/// The most channels that a job or a tenant can name.
pub const CHANNELS_MAX: usize = 10;

/// A channel to people, and the occasions on which it is used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notify {
    /// The channel's name. Each server has a file that says where the channel leads.
    pub channel: String,
    /// If there are none, the channel is used on all occasions but successes.
    pub on: Vec<Occasion>,
}

canonical!(Notify { 1: channel, 2: on });

/// Something that people want to hear about a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Occasion {
    /// A run failed, and the one before had succeeded. Further failures are no news.
    Failed,
    /// A run succeeded after one or more had failed.
    Recovered,
    /// A run has begun and is not over at its deadline.
    Late,
    /// Nothing has run for an instant at its deadline.
    NeverStarted,
    /// A run succeeded. Only those hear it who ask for it.
    Succeeded,
    /// Windows have become stale, and nothing will make them again by itself.
    Stale,
    /// Windows were made again. Only those hear it who ask for it.
    Rebuilt,
    /// A repair of the job has succeeded, has failed or was cancelled.
    RepairEnded,
}

canonical!(enum Occasion { 1: Failed, 2: Recovered, 3: Late, 4: NeverStarted, 5: Succeeded, 6: Stale, 7: Rebuilt, 8: RepairEnded });

impl Occasion {
    pub const ALL: [Occasion; 8] = [
        Occasion::Failed,
        Occasion::Recovered,
        Occasion::Late,
        Occasion::NeverStarted,
        Occasion::Succeeded,
        Occasion::Stale,
        Occasion::Rebuilt,
        Occasion::RepairEnded,
    ];

    /// The word for the occasion in specs and messages.
    pub fn word(self) -> &'static str {
        match self {
            Occasion::Failed => "failed",
            Occasion::Recovered => "recovered",
            Occasion::Late => "late",
            Occasion::NeverStarted => "never_started",
            Occasion::Succeeded => "succeeded",
            Occasion::Stale => "stale",
            Occasion::Rebuilt => "rebuilt",
            Occasion::RepairEnded => "repair_ended",
        }
    }
}

impl Notify {
    /// Makes the rule that uses a channel on all occasions.
    pub fn always(channel: impl Into<String>) -> Notify {
        Notify { channel: channel.into(), on: Vec::new() }
    }

    pub fn includes(&self, occasion: Occasion) -> bool {
        match occasion {
            Occasion::Succeeded | Occasion::Rebuilt => self.on.contains(&occasion),
            // It is a success, too.
            Occasion::Recovered if self.on.contains(&Occasion::Succeeded) => true,
            _ => self.on.is_empty() || self.on.contains(&occasion),
        }
    }
}

/// The rule as people read it: `ops-mail`, or `ops-mail on failed`.
impl fmt::Display for Notify {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.channel)?;
        if self.on.is_empty() {
            return Ok(());
        }
        let words: Vec<&str> = self.on.iter().map(|occasion| occasion.word()).collect();
        write!(f, " on {}", words.join(" and "))
    }
}
