//! Encodes and decodes XDR (RFC 4506).
//!
//! `nfs3_types` encodes NFSv3 calls and decodes fixed-size structures. For variable-length data,
//! it allocates whatever length the peer claims before it checks that the bytes exist.
//! [`Reader`] decodes such data instead. It checks each length against a limit and against the
//! frame, and returns slices of the frame rather than copies.

use bytes::{Buf, Bytes};
use efc_common::{Error, Kind, Result};
use nfs3_types::xdr_codec::{self, Pack, Unpack};

/// A cursor over one reply.
#[derive(Debug, Clone)]
pub(super) struct Reader(pub(super) Bytes);

/// Returns the error for a malformed reply.
pub(super) fn garbled(what: &str) -> Error {
    Error::new(Kind::Corrupt, format!("the NFS server sent a malformed reply: {what}"))
}

impl Reader {
    /// Skips `n` bytes.
    pub(super) fn skip(&mut self, n: usize) -> Result<()> {
        if self.0.len() < n {
            return Err(garbled("it is truncated"));
        }
        self.0.advance(n);
        Ok(())
    }

    /// Reads an unsigned 32-bit integer.
    pub(super) fn u32(&mut self) -> Result<u32> {
        self.0.try_get_u32().map_err(|_| garbled("it is truncated"))
    }

    /// Reads an unsigned 64-bit integer.
    pub(super) fn u64(&mut self) -> Result<u64> {
        self.0.try_get_u64().map_err(|_| garbled("it is truncated"))
    }

    /// Reads opaque data of a fixed length, which must be a multiple of four.
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let array = *self.0.first_chunk().ok_or_else(|| garbled("it is truncated"))?;
        self.skip(N).map(|()| array)
    }

    /// Reads a boolean, or the presence flag of an optional value.
    pub(super) fn bool(&mut self) -> Result<bool> {
        match self.u32()? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(garbled(&format!("{other} is not a boolean"))),
        }
    }

    /// Reads variable-length opaque data of at most `max` bytes, without copying it.
    pub(super) fn opaque(&mut self, max: usize) -> Result<Bytes> {
        let len = self.u32()? as usize;
        if len > max {
            return Err(garbled(&format!("{len} bytes where at most {max} are allowed")));
        }
        if self.0.len() < len.next_multiple_of(4) {
            return Err(garbled("opaque data is longer than the reply"));
        }
        let data = self.0.split_to(len);
        self.skip(len.next_multiple_of(4) - len)?;
        Ok(data)
    }

    /// Reads an `nfs3_types` structure, which must not contain variable-length data.
    pub(super) fn fixed<T: Unpack>(&mut self) -> Result<T> {
        let mut bytes: &[u8] = &self.0;
        let (value, n) = T::unpack(&mut bytes).map_err(|e| garbled(&e.to_string()))?;
        self.skip(n)?;
        Ok(value)
    }

    /// Like [`Self::fixed`], but for an optional structure.
    pub(super) fn optional<T: Unpack>(&mut self) -> Result<Option<T>> {
        if self.bool()? { self.fixed().map(Some) } else { Ok(None) }
    }
}

/// The encoded arguments of a call.
#[derive(Debug, Default)]
pub(super) struct Encoder(pub(super) Vec<u8>);

impl Encoder {
    /// Appends bytes as they are.
    pub(super) fn raw(&mut self, bytes: &[u8]) -> &mut Encoder {
        self.0.extend_from_slice(bytes);
        self
    }

    /// Appends unsigned 32-bit integers.
    pub(super) fn words(&mut self, words: &[u32]) -> &mut Encoder {
        words.iter().fold(self, |w, word| w.raw(&word.to_be_bytes()))
    }

    /// Appends an unsigned 64-bit integer.
    pub(super) fn u64(&mut self, number: u64) -> &mut Encoder {
        self.raw(&number.to_be_bytes())
    }

    /// Appends variable-length opaque data.
    pub(super) fn opaque(&mut self, data: &[u8]) -> &mut Encoder {
        self.words(&[data.len() as u32]).raw(data).raw(&[0; 3][..data.len().next_multiple_of(4) - data.len()])
    }
}

impl Pack for Encoder {
    fn packed_size(&self) -> usize {
        self.0.len()
    }

    fn pack(&self, out: &mut impl std::io::Write) -> xdr_codec::Result<usize> {
        out.write_all(&self.0).map_err(xdr_codec::Error::Io)?;
        Ok(self.0.len())
    }
}

/// Returns a reply that consists of these words.
#[cfg(test)]
pub(super) fn words(list: &[u32]) -> Reader {
    Reader(list.iter().flat_map(|word| word.to_be_bytes()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_length_beyond_the_frame_or_the_bound_is_refused() {
        let huge = [0xff, 0xff, 0xff, 0xff, 1, 2, 3, 4];
        assert!(Reader(Bytes::copy_from_slice(&huge)).opaque(64).is_err_and(|e| e.is(Kind::Corrupt)));
        assert!(Reader(Bytes::copy_from_slice(&huge)).opaque(usize::MAX).is_err_and(|e| e.is(Kind::Corrupt)));
        let short = [0, 0, 0, 3, b'a', b'b', b'c'];
        assert!(Reader(Bytes::copy_from_slice(&short)).opaque(64).is_err(), "padding is missing");
    }

    #[test]
    fn opaque_data_is_a_slice_and_padding_is_skipped() {
        let frame = Bytes::copy_from_slice(&[0, 0, 0, 3, b'a', b'b', b'c', 0, 0, 0, 0, 7]);
        let mut r = Reader(frame.clone());
        let data = r.opaque(64).expect("opaque");
        assert_eq!((&data[..], r.u32().expect("u32")), (&b"abc"[..], 7));
        assert_eq!(data.as_ptr(), frame[4..].as_ptr());
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut r = Reader(Bytes::from(bytes));
            let before = r.0.len();
            let _ = r.optional::<nfs3_types::nfs3::fattr3>();
            let _ = r.opaque(100);
            prop_assert!(r.0.len() <= before);
        }
    }
}
