//! `berth-search` keeps an index of a server's logs, and answers the server's questions. The server starts it.
//!
//! ```text
//!   packs ──> indexer ──> snapshot ──> lookup <──> the server, on standard input and output
//! ```
//! The index is a cache: whatever is wrong with it, this program ends, and builds it again at its next start. It never
//! writes a pack and never listens on a port. It is the only crate that knows `tantivy`.

#![forbid(unsafe_code)]

mod schema;
mod snapshot;
mod indexer;
mod lookup;

use std::io::{self, Write};
use std::path::Path;
use std::process::{self, ExitCode};
use std::{env, panic, thread};

use arc_swap::ArcSwapOption;
use berth_logstore::index::{FORMAT, Question};

use indexer::Indexer;
use snapshot::Snapshot;

/// Indexing gives way to the server and to searches.
const NICENESS: i32 = 10;

fn main() -> ExitCode {
    let arguments: Vec<_> = env::args_os().skip(1).collect();
    let packs = match &arguments[..] {
        [format, packs] if format == FORMAT => Path::new(packs),
        _ => {
            say("put this program beside `berth` of the same release; servers start it by themselves");
            return ExitCode::from(64);
        }
    };
    // The end of any thread is the end of the process.
    let end = |result: tantivy::Result<()>| process::exit(result.map_err(say).map_or(1, |()| 0));
    panic::set_hook(Box::new(|why| {
        say(why);
        process::abort()
    }));
    let latest = ArcSwapOption::empty();
    thread::scope(|threads| {
        threads.spawn(|| {
            // Linux sets it for this thread and those that it starts. Indexing also works without it.
            let _ = rustix::process::nice(NICENESS);
            end(Indexer::open(packs).and_then(|indexer| indexer.run(&latest)))
        });
        end(answer(&latest))
    })
}

fn answer(latest: &ArcSwapOption<Snapshot>) -> tantivy::Result<()> {
    for line in io::stdin().lines() {
        let question: Question = serde_json::from_str(&line?)?;
        // The index refuses a `*` that stands for very many words. The server then reads the chunks.
        let answer =
            latest.load_full().and_then(|snapshot| lookup::answer(&snapshot, &question).map_err(say).ok());
        writeln!(
            io::stdout(),
            "{}",
            serde_json::to_string(&answer.unwrap_or_else(|| question.unanswered()))?
        )?;
    }
    Ok(())
}

fn say(what: impl std::fmt::Display) {
    // Without an output there is nobody to tell.
    let _ = writeln!(io::stderr(), "berth-search: {what}");
}
