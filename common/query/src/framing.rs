//! Writes and reads *parts*: a length of four bytes, little-endian, and so many bytes.

/// Appends a part with what `write` appends.
pub fn write_part(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    write(out);
    let length = u32::try_from(out.len() - start - 4).expect("a row is far below 4 GiB");
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

pub fn take_part<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u32::from_le_bytes(take_array(bytes)?) as usize;
    bytes.split_off(..length)
}

pub fn take_array<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}
