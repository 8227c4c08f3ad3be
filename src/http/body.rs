//! Reads HTTP request bodies, enforcing the same limits as for gRPC messages.

use std::{io::Read as _, sync::Arc};

use axum::body::Body;
use bytes::Bytes;
use flate2::read::GzDecoder;
use futures_util::StreamExt as _;
use http::{HeaderValue, StatusCode, header, request::Parts};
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

pub(super) async fn read_body(api: &Api, head: &Parts, body: Body) -> Result<Bytes> {
    let Ok(result) = tokio::time::timeout(READ_TIMEOUT, receive(body)).await else {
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
                Ok(connection.charge_bytes(decompress(&bytes)?))
            })
            .await?
        }
        Some(_) => Err(Status::unimplemented("Content-Encoding: must be gzip or identity").into()),
    }
}

async fn receive(body: Body) -> Result<Vec<u8>> {
    let (mut chunks, mut bytes) = (body.into_data_stream(), Vec::new());
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| Error::invalid("body", format!("cannot be read: {error}")))?;
        check_size(bytes.len() + chunk.len())?;
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

fn decompress(compressed: &[u8]) -> Result<Bytes> {
    let mut bytes = Vec::new();
    let result = GzDecoder::new(compressed)
        .take(MESSAGE_MAX_BYTES as u64 + 1)
        .read_to_end(&mut bytes);
    check_size(result.map_err(|error| Error::invalid("body", format!("invalid gzip data: {error}")))?)?;
    Ok(bytes.into())
}

fn check_size(bytes: usize) -> Result<()> {
    if bytes > MESSAGE_MAX_BYTES {
        let error = Error::invalid("body", format!("must be at most {MESSAGE_MAX_BYTES} bytes"));
        return Err(error.with_status(StatusCode::PAYLOAD_TOO_LARGE));
    }
    Ok(())
}
