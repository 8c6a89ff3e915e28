//! Keys, which are byte strings in bytewise order.

/// Prefix of keys that are reserved for the system. Applications cannot access them.
pub const SYSTEM_PREFIX: &[u8] = b"_/";

/// The byte between the prefix of an etcd store and a key of its clients. Other records of a store have other bytes.
pub const ETCD_KEY_KIND: u8 = b'k';

/// True if the key is reserved for the system. Inside ranges, only gets return such keys, and no deletion of a span
/// removes them.
#[inline]
pub fn is_system_key(key: &[u8]) -> bool {
    key.starts_with(SYSTEM_PREFIX)
}

/// The smallest key greater than `key`.
pub fn next_key(key: &[u8]) -> Vec<u8> {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next
}

/// The smallest key greater than every key with this prefix; empty (unbounded) if there is none.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_end_where_the_next_begins() {
        assert_eq!(prefix_end(b"ab"), b"ac");
        assert_eq!(prefix_end(&[b'a', 0xff]), b"b");
        assert_eq!(prefix_end(&[0xff, 0xff]), b"");
        assert_eq!(next_key(b"a"), b"a\0");
    }
}
