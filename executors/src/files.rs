//! The files that are in a task's working directory when it begins.

use berth_shim::record::{self, FileSpec};
use berth_types::assignment::{FileSource, LaunchFile};

/// The files in the form in which shims take them.
pub(crate) fn orders(files: &[LaunchFile]) -> Vec<FileSpec> {
    let order = |file: &LaunchFile| FileSpec {
        path: file.path.clone(),
        executable: file.executable,
        source: match file.source.clone() {
            FileSource::Text(text) => record::FileSource::Text(text),
            FileSource::Download { url, sha256, unpack } => {
                record::FileSource::Download { url, sha256, unpack }
            }
        },
    };
    files.iter().map(order).collect()
}
