//! The limits and paths that a client needs to upload files with the `Blobs` service.

/// The maximum size of a blob, in bytes.
pub const BLOB_BYTES_MAX: u64 = 1 << 30;
/// The maximum size of the ranges that one request reads or writes, in bytes.
pub const BATCH_BYTES_MAX: u32 = 1 << 20;
/// The maximum number of ranges in one request.
pub const BATCH_RANGES_MAX: usize = 64;
/// The maximum total size of an upload's files, in bytes.
pub const UPLOAD_BYTES_MAX: u64 = BLOB_BYTES_MAX;
/// The maximum number of files and directories in an upload.
pub const ENTRIES_MAX: usize = 10_000;
/// The path at which tasks find the upload.
pub const UPLOAD_DIR: &str = "/berth/files";
/// The directory of an upload in which a client records the versions of Python packages.
pub const PINS_DIR: &str = ".berth-pins";
