// SPDX-License-Identifier: Apache-2.0

//! Decoding primitives for untrusted input. They never panic, and allocate in proportion to the
//! input.

use bytes::{Buf, Bytes, TryGetError};

/// The bytes do not follow the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Malformed;

impl From<TryGetError> for Malformed {
    fn from(_: TryGetError) -> Self {
        Self
    }
}

pub(crate) type Read<T> = Result<T, Malformed>;

/// A cursor over a frame. The slices that it returns share the frame's memory.
#[derive(Debug)]
pub(crate) struct Reader {
    rest: Bytes,
}

impl Reader {
    pub(crate) fn new(bytes: Bytes) -> Self {
        Self { rest: bytes }
    }

    pub(crate) fn bytes(&mut self, len: usize) -> Read<Bytes> {
        if len > self.rest.len() {
            return Err(Malformed);
        }
        Ok(self.rest.split_to(len))
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Read<[u8; N]> {
        let mut out = [0; N];
        self.rest.try_copy_to_slice(&mut out)?;
        Ok(out)
    }

    pub(crate) fn u8(&mut self) -> Read<u8> {
        Ok(self.rest.try_get_u8()?)
    }

    pub(crate) fn u16(&mut self) -> Read<u16> {
        Ok(self.rest.try_get_u16()?)
    }

    pub(crate) fn u64(&mut self) -> Read<u64> {
        Ok(self.rest.try_get_u64()?)
    }

    pub(crate) fn u128(&mut self) -> Read<u128> {
        Ok(self.rest.try_get_u128()?)
    }

    pub(crate) fn bool(&mut self) -> Read<bool> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed),
        }
    }

    /// Seven bits per byte, least significant first. Only the shortest form is valid.
    pub(crate) fn varint(&mut self) -> Read<u64> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return Err(Malformed);
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                let shortest = byte != 0 || shift == 0;
                return if shortest { Ok(value) } else { Err(Malformed) };
            }
        }
        Err(Malformed)
    }

    /// A length prefix.
    pub(crate) fn len(&mut self, at_most: usize) -> Read<usize> {
        let len = usize::try_from(self.varint()?).map_err(|_| Malformed)?;
        if len > at_most {
            Err(Malformed)
        } else {
            Ok(len)
        }
    }

    /// Length-prefixed bytes.
    pub(crate) fn blob(&mut self, at_most: usize) -> Read<Bytes> {
        let len = self.len(at_most)?;
        self.bytes(len)
    }

    /// Length-prefixed UTF-8.
    pub(crate) fn text(&mut self, at_most: usize) -> Read<String> {
        let bytes = self.blob(at_most)?;
        std::str::from_utf8(&bytes)
            .map(str::to_owned)
            .map_err(|_| Malformed)
    }

    /// A count followed by that many items. Each item has at least one byte, so a count above the
    /// remaining bytes is refused. The initial allocation is no larger than the remaining bytes.
    pub(crate) fn list<T>(
        &mut self,
        at_most: usize,
        item: impl Fn(&mut Self) -> Read<T>,
    ) -> Read<Vec<T>> {
        let count = self.len(at_most.min(self.rest.len()))?;
        let mut items = Vec::with_capacity(count.min(self.rest.len() / size_of::<T>().max(1)));
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Takes the remaining bytes.
    pub(crate) fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.rest)
    }

    /// The number of remaining bytes.
    pub(crate) fn left(&self) -> usize {
        self.rest.len()
    }

    /// Fails if any bytes remain.
    pub(crate) fn end(&self) -> Read<()> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(Malformed)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::writer::Writer;
    use super::*;

    fn reader(bytes: &[u8]) -> Reader {
        Reader::new(Bytes::copy_from_slice(bytes))
    }

    #[test]
    fn a_number_has_one_encoding() {
        assert_eq!(reader(&[0x80, 0x00]).varint(), Err(Malformed));
        assert_eq!(reader(&[0x00]).varint(), Ok(0));
        assert_eq!(reader(&[0xff; 10]).varint(), Err(Malformed));
    }

    #[test]
    fn a_count_beyond_the_input_is_refused_before_allocating() {
        let mut claim = Writer::default();
        claim.varint(1 << 40);
        assert_eq!(
            reader(&claim.finish()).list(usize::MAX, Reader::u8),
            Err(Malformed)
        );
    }

    proptest! {
        #[test]
        fn every_number_round_trips(n: u64) {
            let mut out = Writer::default();
            out.varint(n);
            let mut read = Reader::new(out.finish());
            prop_assert_eq!(read.varint(), Ok(n));
            prop_assert_eq!(read.end(), Ok(()));
        }
    }
}
