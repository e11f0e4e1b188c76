//! Azure Blob Storage and compatible stores (`docs/design/transfers.md#object-stores`).
//!
//! `Azure` is both a `Source` and a `Sink` for file transfers. Each blob that it writes records its *origin*
//! in its metadata: a hash of the source file's version and properties. A listing includes that metadata and
//! all other properties except tags, so finding out whether a copy is current takes no request per blob.
//!
//! Writes are conditional on the ETag that was listed. If another writer was faster, the result is
//! `WriteOutcome::Changed`, and the transfer compares the file again.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::objects::properties::{BLAKE3, PropertyRules};
use super::objects::{Catalog, Destination, ObjectClient, Page, Protocol as _, Request, Scope, quoted};
use crate::access::Credential;
use crate::error::{Error, Kind, MAX_CORRUPTION_ATTEMPTS};
use crate::http::Response;
use crate::spec::Connection;
use crate::spec::options::Options;
use crate::store::checksum::{self, Checksum};
use crate::store::entry::UNFINISHED;
use crate::store::files::walk;
use crate::store::properties::TIERS;
use crate::store::{
    BlobType, Capabilities, Comparison, Entries, Entry, EntryKind, Loss, PART_SIZE, Parts, Properties, Prune,
    Reference, Sink, Source, WriteOutcome,
};
use account::Account;
use blocks::BlockUpload;
use in_place::SpooledUpload;

mod blocks;
mod in_place;
mod list;
mod read_url;
mod server_side;
pub(in crate::store) mod account;

const SCHEME: &str = "az";
/// Maximum length in bytes of a ranged read for which the service returns an MD5 checksum.
const MAX_MD5_RANGE: usize = 4 << 20;
/// Maximum length of a blob name, in UTF-16 code units.
const MAX_NAME_LENGTH: usize = 1024;
/// Why an archived blob is not replaced.
const ARCHIVED: &str = "it is archived; rehydrate it to an online tier, or delete it";

static RULES: PropertyRules = PropertyRules {
    metadata_prefix: "x-ms-meta-",
    own_prefix: "berth_",
    content_prefix: "x-ms-blob-",
    tags_header: "x-ms-tags",
    tier_header: "x-ms-access-tier",
    max_metadata_size: 8 << 10,
    metadata_name,
    is_header_char: |c| c == ' ' || c.is_ascii_graphic(),
    is_tag_char: |c| c.is_ascii_alphanumeric() || " +-./:=_".contains(c),
    tier: |name| TIERS.iter().find(|tier| tier.has_name(name)).map(|tier| tier.azure),
    format_mtime: |time| format!("{time:.9}"),
    has_blob_types: true,
};

/// Turns a metadata name into an identifier. It is in lowercase, like every header name that is sent.
fn metadata_name(name: &str) -> String {
    let start = if name.starts_with(|c: char| !c.is_ascii_digit()) { "" } else { "_" };
    start.to_owned() + &name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_")
}

/// An Azure Blob Storage location: either a prefix within a container or a single blob.
#[derive(Debug)]
pub struct Azure {
    api: ObjectClient<Account>,
    container: String,
    scope: Scope,
    destination: Destination,
    account_name: String,
    /// Another program's unfinished upload to a blob may be discarded.
    take_over: bool,
    /// The transfer is divided among several tasks, which may each upload parts of the same blob.
    is_sharded: bool,
}

impl Azure {
    /// Opens the blob or prefix at `path`, which starts with the container name.
    pub fn new(name: &str, connection: &Connection, path: &str, options: &Options) -> Result<Azure, Error> {
        let (container, path) = path.split_once('/').unwrap_or((path, ""));
        if container.is_empty() {
            return Err(Error::invalid(format!(
                "missing container in az://{name}; use az://{name}/CONTAINER/PATH"
            )));
        }
        if !is_valid_container_name(container) {
            let rule = "3 to 63 lowercase letters, digits and dashes";
            return Err(Error::invalid(format!("invalid container name `{container}`; use {rule}")));
        }

        let account = Account::new(connection, account::Service::Blobs)?;
        let api = ObjectClient::new(&format!("az://{name}/{container}"), account, options);
        Ok(Azure {
            api: api.with_root(format!("az://{name}")),
            container: container.to_owned(),
            scope: Scope::parse(path),
            destination: Destination::new(&RULES),
            account_name: connection.get("account").unwrap_or_default().to_owned(),
            take_over: options.take_over,
            is_sharded: options.shard.is_some(),
        })
    }

    /// Checks connectivity and credentials. The credentials need no particular permission.
    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        let account = Account::new(connection, account::Service::Blobs)?;
        let api = ObjectClient::new(&format!("az://{name}"), account, options);
        let response = api.send(&Request::get("").query("comp", "list").query("maxresults", 1))?;
        let code = error_code(&response);

        // The service checks permissions only after it has accepted the credentials.
        if response.is_success()
            || matches!(code, "AuthorizationPermissionMismatch" | "AuthorizationResourceTypeMismatch")
        {
            return Ok(());
        }

        let credential = api.account.access().credential()?;
        match &*credential {
            Credential::Anonymous if !code.is_empty() => Ok(()),
            // A service SAS (a token with the field `sr`) is signed for one container or blob, which it does
            // not name. It cannot be tested here, so any answer from Azure passes, unless the token has
            // expired.
            Credential::Sas(_) if !code.is_empty() && credential.sas_field("sr").is_some() => {
                let Some(cause) = api.account.access().explain_expiry() else { return Ok(()) };
                Err(Error::new(Kind::AccessDenied, format!("cannot use az://{name}: {cause}")))
            }
            _ => Err(api.status_error("list containers in", &response)),
        }
    }

    /// Returns the request path of an entry's blob.
    fn blob(&self, entry: &Entry) -> String {
        // Data Lake Storage and Hadoop mark a directory with an empty blob whose name has no trailing slash.
        // The listing has added that slash.
        let is_folder = entry.is_dir() && list::has_folder_metadata(entry);
        let path = match entry.path.strip_suffix('/') {
            Some(folder) if is_folder => folder,
            _ => entry.path.as_str(),
        };
        format!("{}/{}", self.container, self.scope.name(path))
    }

    /// Like [`Azure::blob`], but rejects a name that the service would change, refuse or fail to list.
    fn writable_blob(&self, entry: &Entry) -> Result<String, Error> {
        let path = self.blob(entry);
        let is_outside_xml =
            |c: char| c < ' ' && !"\t\n\r".contains(c) || matches!(c, '\u{fffe}' | '\u{ffff}');
        let problem = if path.contains(is_outside_xml) {
            "contain a control character"
        } else if path.contains('\\') {
            "contain a backslash"
        } else if self.scope.name(&entry.path).encode_utf16().count() > MAX_NAME_LENGTH {
            "be longer than 1024 characters"
        } else {
            return Ok(path);
        };

        let name = self.api.object_name(&path);
        Err(Error::new(
            Kind::Rejected,
            format!("cannot write {name}: a blob name cannot {problem}; rename it"),
        ))
    }

    /// Interprets the response to a conditional write. Losing a race with another writer is not an error.
    fn write_outcome(&self, path: &str, response: &Response) -> Result<WriteOutcome, Error> {
        let is_race = matches!(
            error_code(response),
            "BlobAlreadyExists" | "ConditionNotMet" | "AppendPositionConditionNotMet" | "BlobNotFound" | ""
        );
        match response.status {
            200..300 => Ok(WriteOutcome::Done { version: response.header("etag").map(quoted) }),
            404 | 409 | 412 if is_race => Ok(WriteOutcome::Changed),
            _ => Err(self.api.object_error("write", path, response)),
        }
    }

    /// Sends a write. Retries if the data was corrupted in transit. If the container does not exist, creates
    /// it and retries.
    fn upload(&self, request: &Request<'_>) -> Result<Response, Error> {
        for _ in 0..MAX_CORRUPTION_ATTEMPTS {
            let response = self.api.send(request)?;
            match error_code(&response) {
                "Md5Mismatch" => {}
                // Azurite, the Azure Storage emulator, reports an MD5 mismatch this way.
                "InvalidOperation" if String::from_utf8_lossy(&response.body).contains("MD5") => {}
                "ContainerNotFound" => self.create_container()?,
                _ => return Ok(response),
            }
        }
        Err(Error::corrupted_upload(&self.api.service.name))
    }

    /// Sends a request that creates a blob with the properties of `source`, in place of `existing`.
    fn create_blob(
        &self,
        request: &Request<'_>,
        source: &Entry,
        existing: Option<&Entry>,
    ) -> Result<Response, Error> {
        let request = request.clone().headers(self.destination.precondition(existing));
        self.destination
            .write::<Account>(source, |stored| self.upload(&request.clone().headers(RULES.headers(stored))))
    }

    /// Creates the container if it does not exist.
    fn create_container(&self) -> Result<(), Error> {
        let response = self.api.send(&Request::put(&self.container).query("restype", "container"))?;
        if response.is_success() || error_code(&response) == "ContainerAlreadyExists" {
            Ok(())
        } else {
            Err(self.api.status_error("create container", &response))
        }
    }

    /// Checks that the service can replace `existing` with `source`, and returns the blob that the write must
    /// expect. Only an unfinished blob is deleted to make room, because it is no copy of anything (`docs/design/transfers.md`).
    fn make_room<'a>(&self, source: &Entry, existing: Option<&'a Entry>) -> Result<Option<&'a Entry>, Error> {
        let Some(old) = existing else { return Ok(None) };
        let path = self.blob(source);
        let has_other_type = old.properties.blob_type != source.properties.blob_type;

        if list::is_pending_copy(old) || (has_other_type && old.is_unfinished()) {
            self.delete(&path, &old.version)?;
            return Ok(None);
        }
        if has_other_type {
            return Err(self.irreplaceable(&path, "it has another blob type than its source; delete it"));
        }

        // An archived blob accepts Put Blob, but no blocks.
        if old.properties.is_archived() && source.size > PART_SIZE {
            return Err(self.irreplaceable(&path, ARCHIVED));
        }
        Ok(existing)
    }

    /// Returns the error for a blob that would have to be deleted before its replacement exists. `cause` includes
    /// the remedy.
    fn irreplaceable(&self, path: &str, cause: &str) -> Error {
        let name = self.api.object_name(path);
        Error::new(Kind::Rejected, format!("cannot replace {name} without destroying it first: {cause}"))
    }

    /// Deletes a blob, unless it has changed.
    fn delete(&self, path: &str, version: &str) -> Result<(), Error> {
        let mut request = Request::delete(path);
        if !version.is_empty() {
            request = request.header("if-match", version);
        }

        let response = self.api.send(&request)?;
        match (response.status, error_code(&response)) {
            (200..300 | 404, _) | (_, "ConditionNotMet" | "DirectoryNotEmpty" | "DirectoryIsNotEmpty") => {
                Ok(())
            }
            _ => Err(self.api.object_error("delete", path, &response)),
        }
    }

    fn put_block_blob(
        &self,
        source: &Entry,
        bytes: &[u8],
        existing: Option<&Entry>,
    ) -> Result<WriteOutcome, Error> {
        let path = self.writable_blob(source)?;
        let existing = self.make_room(source, existing)?;

        let request = Request::put(&path)
            .header("x-ms-blob-type", "BlockBlob")
            .headers([RULES.own_header(BLAKE3, blake3::hash(bytes))])
            .checked_body(bytes);
        let mut response = self.create_blob(&request, source, existing)?;

        // Azurite overwrites no archived blob, and Azure may refuse one that is being rehydrated.
        if matches!(error_code(&response), "BlobArchived" | "BlobBeingRehydrated") {
            return Err(self.irreplaceable(&path, ARCHIVED));
        }

        // In Azurite, uncommitted blocks make a blob exist for this request, although it is not listed.
        if error_code(&response) == "BlobAlreadyExists" && self.api.send(&Request::head(&path))?.status == 404
        {
            self.must_take_over(&path, &self.blocks(&path)?, None)?;
            self.discard_blocks(&path)?;
            response = self.create_blob(&request, source, existing)?;
        }

        self.write_outcome(&path, &response)
    }
}

fn is_valid_container_name(name: &str) -> bool {
    let fits = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    matches!(name, "$root" | "$web" | "$logs") || ((3..=63).contains(&name.len()) && name.chars().all(fits))
}

/// Returns the service's error code.
fn error_code(response: &Response) -> &str {
    response.header("x-ms-error-code").unwrap_or_default()
}

/// Returns the header that sets the `Content-MD5` of a whole blob.
fn md5_header(md5: &[u8; 16]) -> (&'static str, String) {
    ("x-ms-blob-content-md5", BASE64.encode(md5))
}

impl Catalog for Azure {
    fn page(&self, prefix: &str, marker: &str) -> Result<Page, Error> {
        let request = Request::get(&self.container)
            .query("restype", "container")
            .query("comp", "list")
            .query("include", "copy,metadata")
            .optional_query("prefix", prefix)
            .optional_query("marker", marker);
        self.api.page(&request, list::page)
    }

    fn find(&self, name: &str) -> Result<Option<Entry>, Error> {
        let Some(response) = self.api.head(&format!("{}/{name}", self.container))? else { return Ok(None) };
        list::described(name, &response)
            .map(Some)
            .ok_or_else(|| self.api.invalid_response("examine a blob in"))
    }
}

impl Source for Azure {
    fn list(&self, _: Prune) -> Entries<'_> {
        let entries = walk::mark_partial_files(self.scope.source_entries(&self.api.service.name, self));
        Box::new(entries.map(|entry| {
            let mut entry = entry?;
            if entry.is_file() && entry.is_unfinished() {
                let cause = "a copy to it is still pending, or was never finished";
                let remedy = "wait for that copy or repeat it, or exclude the blob";
                entry.kind = EntryKind::Unreadable {
                    reason: format!("cannot read {}: {cause}; {remedy}", entry.path),
                };
            }
            Ok(entry)
        }))
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let path = self.blob(entry);
        for (offset, range) in (offset..).step_by(MAX_MD5_RANGE).zip(buffer.chunks_mut(MAX_MD5_RANGE)) {
            let get = |at, into: &mut [u8]| self.api.read(&path, entry, offset + at, into);
            let expected = |response: &Response| Ok(Checksum::from_header(response));
            let Some(()) = checksum::read(&entry.path, range, get, expected)? else { return Ok(None) };
        }
        Ok(Some(()))
    }

    fn properties(&self, entry: &Entry) -> Result<Option<Properties>, Error> {
        let properties = entry.properties.clone();
        if !properties.is_partial {
            return Ok(Some(properties));
        }
        self.api.with_tags(&Request::get(&self.blob(entry)).query("comp", "tags"), properties)
    }

    fn reference(&self, entry: &Entry) -> Result<Option<Reference>, Error> {
        // The destination would receive the signature or the token, and its owner can see it in the logs.
        if crate::spec::inherited::is_any_loaded() {
            return Ok(None);
        }

        self.reference_to(entry).map(Some)
    }
}

impl Sink for Azure {
    fn list(&self, _: Prune) -> Entries<'_> {
        // Treat a missing container as empty, because the first write creates it.
        let entries = self.destination.entries(crate::store::empty_if_missing(self.scope.entries(self)));
        walk::without_partial_files(walk::mark_partial_files(entries))
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { shared_upload: true, server_side_copy: true, ..Capabilities::default() }
    }

    fn compare(&self, existing: &Entry, source: &Entry) -> Comparison {
        self.destination.compare(&existing.copied_from, source)
    }

    fn losses(&self, source: &Entry) -> Vec<Loss> {
        self.destination.losses(source)
    }

    fn put(&self, source: &Entry, bytes: &[u8], existing: Option<&Entry>) -> Result<WriteOutcome, Error> {
        if source.properties.blob_type == BlobType::Block {
            return self.put_block_blob(source, bytes, existing);
        }

        self.write_in_place(source, existing, |offset, buffer| {
            let start = usize::try_from(offset).expect("the offset is within `bytes`");
            buffer.copy_from_slice(&bytes[start..start + buffer.len()]);
            Ok(())
        })
    }

    fn begin(
        &self,
        source: &Entry,
        part: u64,
        existing: Option<&Entry>,
    ) -> Result<Box<dyn Parts + '_>, Error> {
        let is_block_blob = source.properties.blob_type == BlobType::Block;
        if !is_block_blob && self.is_sharded {
            let name = self.api.object_name(&self.blob(source));
            let message =
                format!("cannot write {name}: several tasks cannot share an append or page blob; use one");
            return Err(Error::new(Kind::Rejected, message));
        }

        Ok(if is_block_blob {
            Box::new(BlockUpload::begin(self, source, part, existing)?)
        } else {
            Box::new(SpooledUpload::begin(self, source, part, existing)?)
        })
    }

    fn copy_from(
        &self,
        reference: &Reference,
        source: &Entry,
        existing: Option<&Entry>,
    ) -> Result<Option<WriteOutcome>, Error> {
        self.copy_server_side(reference, source, existing)
    }

    fn has(&self, entry: &Entry) -> Result<bool, Error> {
        Ok(self.api.head(&self.blob(entry))?.is_some())
    }

    fn remove(&self, existing: &Entry) -> Result<(), Error> {
        self.delete(&self.blob(existing), &existing.version)
    }
}
