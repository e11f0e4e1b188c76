//! Task logs in a backup: a directory of log segments in the same layout as on a server.

use std::path::Path;
use std::{fs, io};

use berth_logstore::limits::Limits;
use berth_logstore::segment::SegmentName;
use berth_logstore::store::Store;
use berth_scheduler::logs;

use crate::failure::Failure;
use crate::output::units;
use crate::session::Session;

/// Incrementally copies log segments into `dir`. Never deletes anything from it.
pub(super) async fn save(session: &Session, dir: &Path) -> Result<(), Failure> {
    let write_error = |error: io::Error| Failure::cannot_write(dir, &error);
    let client = session.client()?;
    let mut store = Store::open(dir, Limits::default()).map_err(write_error)?;

    let mut copied = 0;
    for (text, length) in client.log_segments().await? {
        let unknown_format = || {
            Failure::usage(format!("unrecognized log segment `{text}`; use the same release as the servers"))
        };
        let name = SegmentName::parse(&text).ok_or_else(unknown_format)?;

        let mut offset = store.catalog().length_of(name.id);
        while offset < length {
            let bytes = client.read_log_segment(&text, offset).await?;
            store.extend(name.clone(), offset, bytes).map_err(write_error)?;

            let grown = store.catalog().length_of(name.id) - offset;
            // The server deleted the segment in the meantime.
            if grown == 0 {
                break;
            }
            offset += grown;
            copied += u64::from(grown);
        }
    }

    session.output.info(&format!("saved {} of logs to {}", units::bytes(copied), dir.display()));
    Ok(())
}

/// Lists the log segments in a backup directory.
pub(super) fn find(dir: &Path) -> Result<Vec<SegmentName>, Failure> {
    match SegmentName::list(dir) {
        Ok(segments) if !segments.is_empty() => Ok(segments),
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Failure::other(format!("cannot read {}: {error}", dir.display())))
        }
        _ => Err(Failure::usage(format!("no saved logs found in {}", dir.display()))
            .help("specify the directory written by `berth operator snapshot save --logs`, or omit --logs")),
    }
}

/// Copies the segments into a data directory, where the server discovers them at startup.
pub(super) fn restore(dir: &Path, data_dir: &Path) -> Result<(), Failure> {
    let segments = find(dir)?;
    let to = data_dir.join(logs::DIR);
    copy_segments(&segments, dir, &to).map_err(|error| {
        Failure::other(format!("restored the state, but cannot restore the logs: {error}")).help(format!(
            "copy the files in {} to {} before starting the server",
            dir.display(),
            to.display()
        ))
    })
}

fn copy_segments(segments: &[SegmentName], from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for segment in segments {
        fs::copy(segment.path(from), segment.path(to))?;
    }
    Ok(())
}
