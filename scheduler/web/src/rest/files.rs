//! Serves `Tasks/ReadFiles`: a directory listing as JSON or, with `data`, the bytes of one file.

use std::io;

use axum::body::Body;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use berth_client::{AttemptRef, FileItem, FileOptions, Files, RunRef};
use berth_proto::v1;
use futures_util::stream;
use prost::Message;
use serde_json::json;

use crate::auth::Caller;
use crate::error::ApiError;
use crate::response;
use crate::rest::Call;

/// A listing is truncated at this number of entries, or at this size.
const ENTRIES_MAX: usize = 1_000;
const LISTING_BYTES_MAX: usize = 1 << 20;

pub(super) async fn read(caller: Caller, call: &Call) -> Result<Response, ApiError> {
    let v1::ReadFilesRequest { task, path, recursive, data } =
        call.request.transcode_to().expect("the message was built from this type's descriptor");
    let not_a_file = || ApiError::invalid("`data` requires the path of a regular file, without `recursive`");
    if data && recursive {
        return Err(not_a_file());
    }

    let v1::TaskRef { run, tenant, task, index, attempt } = task.unwrap_or_default();
    let attempt = if attempt == 0 { None } else { Some(attempt) };
    let attempt = AttemptRef { run: RunRef::from(run).of_tenant(tenant), task, index, attempt };
    let mut files = caller.client.files(&attempt, &path, FileOptions { recursive, data }).await?;
    if !data {
        return list(files).await;
    }

    // A file's entry precedes its data.
    match files.next().await? {
        Some(FileItem::Entry(entry)) if entry.kind() == v1::FileKind::File => Ok(download(caller, files)),
        _ => Err(not_a_file()),
    }
}

async fn list(mut files: Files) -> Result<Response, ApiError> {
    let mut items = Vec::new();
    let mut bytes = 0;
    let mut truncated = false;
    while let Some(FileItem::Entry(entry)) = files.next().await? {
        bytes += entry.encoded_len();
        if items.len() == ENTRIES_MAX || bytes > LISTING_BYTES_MAX {
            truncated = true;
            break;
        }
        items.push(berth_json::render(&entry));
    }

    Ok(response::json(&json!({ "items": items, "truncated": truncated })))
}

/// Streams a file. An error aborts the response, so that a part of the file cannot pass for all of it.
fn download(caller: Caller, files: Files) -> Response {
    let signed_out = Box::pin(caller.wait_for_sign_out());
    let chunks = stream::try_unfold((files, signed_out), |(mut files, mut signed_out)| async {
        let item = tokio::select! {
            item = files.next() => item.map_err(io::Error::other)?,
            () = &mut signed_out => return Err(io::Error::other("the session has ended")),
        };
        match item {
            Some(FileItem::Data(bytes)) => Ok(Some((bytes, (files, signed_out)))),
            Some(FileItem::Entry(_)) => Err(io::Error::other("the node sent more than one file")),
            None => Ok(None),
        }
    });

    let headers = [(CONTENT_TYPE, response::BINARY), (CONTENT_DISPOSITION, "attachment")];
    (headers, Body::from_stream(chunks)).into_response()
}
