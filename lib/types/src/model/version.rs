//! Where a job's spec came from, and its earlier versions.

use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::job_spec::JobSpec;
use crate::time::Timestamp;

/// The file from which a job was last applied. Clients use it to find the jobs to prune; servers only store it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobSource {
    /// A name that is the same for all checkouts of the repository.
    pub repository: String,
    /// The file's path within the repository.
    pub path: String,
    /// True if the file names the job's tenant, and false if the client chose it.
    pub sets_tenant: bool,
}

canonical!(JobSource { 1: repository, 2: path, 3: sets_tenant });

/// Who submitted a version of a job, and why.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Author {
    pub user: String,
    /// Free text, such as a commit ID.
    pub note: String,
}

canonical!(Author { 1: user, 2: note });

/// One version of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobVersion {
    /// The spec, without its tenant and job names. It is not interned, so it holds no request classes.
    pub spec: Arc<JobSpec>,
    pub applied: Timestamp,
    /// `None` if the servers generated the spec.
    pub author: Option<Arc<Author>>,
}

canonical!(JobVersion { 1: spec, 2: applied, 3: author });
