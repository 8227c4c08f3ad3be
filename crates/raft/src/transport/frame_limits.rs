//! Closes HTTP/2 connections that flood a node with SETTINGS frames or trailers.
//!
//! For each SETTINGS frame that changes the initial window size, h2 iterates over all streams of the connection. h2
//! doesn't limit these frames, and admission control never sees them. A 15-byte frame from an unauthenticated client
//! can therefore take as long to process as a call. Trailers aren't subject to flow control, and a few compressed bytes
//! can expand to occupy 16 KiB of memory on each stream.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, ReadBuf},
    time::Instant,
};

use super::{
    ReadFilter,
    frame_scanner::{FramePart, FrameScanner, HEADERS_TYPE},
};

/// The maximum number of SETTINGS frames per [`PERIOD`]. gRPC libraries send up to ten per second while they tune their
/// flow-control windows, and a node that has stalled reads several seconds' worth of frames at once.
const SETTINGS_MAX: u32 = 200;
const PERIOD: Duration = Duration::from_secs(10);
/// The maximum number of requests with trailers per connection. gRPC clients never send trailers, and no handler reads
/// them.
const TRAILERS_MAX: u32 = 8;

const SETTINGS_TYPE: u8 = 4;

/// Fails all reads once the client has sent too many SETTINGS frames or trailers. HTTP/1 passes through unchanged.
pub struct FrameLimits {
    frames: FrameScanner,
    period_start: Instant,
    settings_in_period: u32,
    last_stream: u32,
    trailers: u32,
}

impl Default for FrameLimits {
    fn default() -> Self {
        Self {
            frames: FrameScanner::default(),
            period_start: Instant::now(),
            settings_in_period: 0,
            last_stream: 0,
            trailers: 0,
        }
    }
}

impl FrameLimits {
    fn inspect(&mut self, mut data: &[u8]) -> io::Result<()> {
        let mut settings = 0;
        while !data.is_empty() {
            let (length, part) = self.frames.next_part(data);
            data = &data[length..];
            let FramePart::Header { kind, stream, .. } = part else {
                continue;
            };
            match kind {
                SETTINGS_TYPE => settings += 1,
                HEADERS_TYPE if stream > self.last_stream => self.last_stream = stream,
                HEADERS_TYPE => self.trailers = self.trailers.saturating_add(1),
                _ => {}
            }
        }
        if self.trailers > TRAILERS_MAX {
            return Err(io::Error::other("too many requests with trailers"));
        }
        if settings > 0 && self.period_start.elapsed() >= PERIOD {
            (self.period_start, self.settings_in_period) = (Instant::now(), 0);
        }
        self.settings_in_period = self.settings_in_period.saturating_add(settings);
        if self.settings_in_period > SETTINGS_MAX {
            return Err(io::Error::other("too many SETTINGS frames"));
        }
        Ok(())
    }
}

impl ReadFilter for FrameLimits {
    fn poll_read(
        &mut self,
        stream: Pin<&mut impl AsyncRead>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(stream.poll_read(cx, buffer))?;
        let result = self.inspect(&buffer.filled()[start..]);
        // A failed read must not return data.
        Poll::Ready(result.inspect_err(|_| buffer.set_filled(start)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::frame_scanner::PREFACE;

    const EMPTY_SETTINGS: [u8; 9] = [0, 0, 0, SETTINGS_TYPE, 0, 0, 0, 0, 0];

    #[test]
    fn settings_are_counted_across_reads_but_not_in_payloads() {
        let data_frame = [&[0, 0, 9, 0, 0, 0, 0, 0, 1], &EMPTY_SETTINGS[..]].concat();
        let connection = [PREFACE, &EMPTY_SETTINGS, &data_frame, &EMPTY_SETTINGS].concat();
        for read_bytes in 1..=connection.len() {
            let mut limit = FrameLimits::default();
            connection
                .chunks(read_bytes)
                .for_each(|read| limit.inspect(read).unwrap());
            assert_eq!(limit.settings_in_period, 2, "reads of {read_bytes} bytes");
        }
    }

    #[test]
    fn http1_has_no_limit() {
        let request = [b"PUT /v1/keys/a HTTP/1.1\r\n\r\n", &EMPTY_SETTINGS.repeat(1_000)[..]].concat();
        FrameLimits::default().inspect(&request).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn limit_applies_to_each_period() {
        let (mut limit, allowed) = (FrameLimits::default(), EMPTY_SETTINGS.repeat(SETTINGS_MAX as usize));
        limit.inspect(&[PREFACE, &allowed].concat()).unwrap();
        tokio::time::advance(PERIOD).await;
        limit.inspect(&allowed).unwrap();
        limit.inspect(&EMPTY_SETTINGS).unwrap_err();
    }

    #[test]
    fn only_a_few_requests_may_have_trailers() {
        let headers =
            |count| Vec::from_iter((0..count).flat_map(|n: u8| [0, 0, 0, HEADERS_TYPE, 0, 0, 0, 0, 2 * n + 1]));
        let mut limit = FrameLimits::default();
        limit.inspect(&[PREFACE, &headers(100), &headers(8)].concat()).unwrap();
        limit.inspect(&headers(1)).unwrap_err();
    }
}
