//! Estimates the memory that the decoder of a request stream holds.

/// The maximum size of a request stream's idle decoder buffer that doesn't count towards the connection's memory usage.
/// The buffer is as large as the largest message received so far.
const UNCHARGED_BUFFER_MAX_BYTES: usize = 16 << 10;

/// Tracks the message boundaries of a gRPC stream, to estimate the memory that its decoder buffers.
#[derive(Default)]
pub(super) struct MessageBuffer {
    /// The gRPC message prefix: the compression flag and the message length.
    header: [u8; 5],
    /// The number of bytes received so far for the current message, including its header.
    received: usize,
    largest: usize,
}

impl MessageBuffer {
    /// Records the arrival of `data`. Returns the number of buffered bytes to charge the connection for.
    pub(super) fn receive(&mut self, mut data: &[u8]) -> usize {
        while let Some(byte) = data.first() {
            if let Some(slot) = self.header.get_mut(self.received) {
                *slot = *byte;
            }
            let [_, length @ ..] = self.header;
            let total = self.header.len() + u32::from_be_bytes(length) as usize;
            let count = if self.received < self.header.len() {
                1
            } else {
                data.len().min(total - self.received)
            };
            (self.received, data) = (self.received + count, &data[count..]);
            if self.received == total {
                *self = Self {
                    largest: self.largest.max(total),
                    ..Self::default()
                };
            }
        }
        // The decoder keeps its buffer for as long as the stream is open.
        let retained = Some(self.largest).filter(|bytes| *bytes > UNCHARGED_BUFFER_MAX_BYTES);
        self.received.max(retained.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(length: u32) -> Vec<u8> {
        [&[0], &length.to_be_bytes()[..], &vec![7; length as usize]].concat()
    }

    #[test]
    fn stream_is_charged_for_unfinished_and_large_messages() {
        let stream = [message(0), message(300), message(9_000)].concat();
        for chunk_bytes in [1, 4, 7, stream.len()] {
            let (mut buffer, (last, start)) = (MessageBuffer::default(), stream.split_last().unwrap());
            let charges = Vec::from_iter(start.chunks(chunk_bytes).map(|chunk| buffer.receive(chunk)));
            assert_eq!(charges.last(), Some(&9_004));
            assert_eq!(buffer.receive(&[*last]), 0);
            assert_eq!(buffer.receive(&message(1 << 20)), (1 << 20) + 5);
            assert_eq!(buffer.receive(&message(1)), (1 << 20) + 5);
        }
    }
}
