//! Turns fuzzer input into a stream of choices for targets that generate structured data. Yields zeros once the input
//! is exhausted.

/// A cursor over the unread bytes of a fuzzer input.
pub(crate) struct FuzzInput<'a>(&'a [u8]);

impl<'a> FuzzInput<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the remaining bytes.
    pub(crate) fn rest(self) -> &'a [u8] {
        self.0
    }

    pub(crate) fn next_u8(&mut self) -> u8 {
        match self.0.split_first() {
            Some((&byte, rest)) => {
                self.0 = rest;
                byte
            }
            None => 0,
        }
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        u64::from_le_bytes(std::array::from_fn(|_| self.next_u8()))
    }

    /// Returns true with probability `numerator / 256`.
    pub(crate) fn with_probability(&mut self, numerator: u8) -> bool {
        self.next_u8().wrapping_sub(1) < numerator
    }

    /// Picks an element of `choices`, which must not be empty.
    pub(crate) fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[usize::from(self.next_u8()) % choices.len()]
    }

    /// Returns a number in `0..end`.
    pub(crate) fn next_below(&mut self, end: u8) -> u8 {
        self.next_u8() % end
    }
}
