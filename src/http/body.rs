//! Reads HTTP request bodies, enforcing the same limits as for gRPC messages.

use std::{io::Read as _, sync::Arc};

use axum::body::Body;
use bytes::Bytes;
use flate2::read::GzDecoder;
use futures_util::StreamExt as _;
use http::{HeaderMap, HeaderValue, StatusCode, header, request::Parts};
use tonic::Status;

use super::{
    error::{Error, Result},
    grpc,
};
use crate::{
    model::limits::MESSAGE_MAX_BYTES,
    service::{Api, READ_TIMEOUT},
};

/// The highest compression ratio that gzip can achieve.
const GZIP_RATIO_MAX: usize = 1_032;

/// The maximum size of a request body that may be read before the caller is authenticated. Except in a login, a
/// compressed body is never read before authentication, regardless of its size.
pub(super) const UNAUTHENTICATED_BODY_MAX_BYTES: usize = 1 << 10;

/// Authenticates the caller before memory and time are spent on a large body.
pub(super) async fn authenticate_before_large_body(api: &Api, head: &Parts, is_empty: bool) -> Result<()> {
    if is_empty || declares_small_body(&head.headers) {
        return Ok(());
    }
    let result = grpc::call_encoded(api, "Auth/GetCaller", Bytes::new()).await;
    result.err().filter(Error::is_denial).map_or(Ok(()), Err)
}

/// Returns true if the headers declare a body of at most [`UNAUTHENTICATED_BODY_MAX_BYTES`], with no `Content-Encoding`
/// or `Transfer-Encoding`. Hyper enforces the declared `Content-Length`.
fn declares_small_body(headers: &HeaderMap) -> bool {
    let is_encoded = headers.contains_key(header::CONTENT_ENCODING) || headers.contains_key(header::TRANSFER_ENCODING);
    let length = headers.get(header::CONTENT_LENGTH);
    let bytes = length.and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
    !is_encoded && bytes.is_some_and(|bytes| bytes <= UNAUTHENTICATED_BODY_MAX_BYTES)
}

pub(super) async fn read_body(api: &Api, head: &Parts, body: Body) -> Result<Bytes> {
    read_body_up_to(MESSAGE_MAX_BYTES, api, head, body).await
}

pub(super) async fn read_body_up_to(max_bytes: usize, api: &Api, head: &Parts, body: Body) -> Result<Bytes> {
    let Ok(result) = tokio::time::timeout(READ_TIMEOUT, receive(body, max_bytes)).await else {
        let description = format!("not fully received within {} s", READ_TIMEOUT.as_secs());
        return Err(Error::invalid("body", description).with_status(StatusCode::REQUEST_TIMEOUT));
    };
    let bytes = Bytes::from(result?);
    match head.headers.get(header::CONTENT_ENCODING).map(HeaderValue::as_bytes) {
        None | Some(b"identity") => Ok(bytes),
        // Some Connect clients compress all requests by default.
        Some(b"gzip") => {
            let connection = Arc::clone(api.connection());
            grpc::convert(bytes.len() * GZIP_RATIO_MAX, move || {
                Ok(connection.charge_bytes(decompress(&bytes, max_bytes)?))
            })
            .await?
        }
        Some(_) => Err(Status::unimplemented("Content-Encoding: must be gzip or identity").into()),
    }
}

async fn receive(body: Body, max_bytes: usize) -> Result<Vec<u8>> {
    let (mut chunks, mut bytes) = (body.into_data_stream(), Vec::new());
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| Error::invalid("body", format!("cannot be read: {error}")))?;
        check_size(bytes.len() + chunk.len(), max_bytes)?;
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

fn decompress(compressed: &[u8], max_bytes: usize) -> Result<Bytes> {
    let mut bytes = Vec::new();
    let result = GzDecoder::new(compressed)
        .take(max_bytes as u64 + 1)
        .read_to_end(&mut bytes);
    let size = result.map_err(|error| Error::invalid("body", format!("invalid gzip data: {error}")))?;
    check_size(size, max_bytes)?;
    Ok(bytes.into())
}

fn check_size(bytes: usize, max_bytes: usize) -> Result<()> {
    if bytes > max_bytes {
        let error = Error::invalid("body", format!("must be at most {max_bytes} bytes"));
        return Err(error.with_status(StatusCode::PAYLOAD_TOO_LARGE));
    }
    Ok(())
}
