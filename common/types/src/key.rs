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

/// True for the keys in which the clients keep a lock (`docs/internals/locks.md`): its lease, its token, and the line of
/// its waiters. Queries and counts skip them.
pub fn is_lock_key(key: &[u8]) -> bool {
    let is_number = |text: &[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    let is_place = |text: &[u8]| {
        text.split_at_checked(20).is_some_and(|(version, rest)| {
            is_number(version)
                && (rest.is_empty() || rest.strip_prefix(b"+").is_some_and(is_number))
        })
    };
    let Some(slash) = key.iter().rposition(|byte| *byte == b'/') else { return false };
    let (folder, last) = key.split_at(slash + 1);
    let own_folder: &[u8] = match last {
        b"lease" | b"token" => b"/.lock/",
        b"next" => b"/.lock/lease/",
        _ if is_place(last) => b"/.lock/lease/line/",
        _ => return false,
    };
    folder.strip_suffix(own_folder).is_some_and(|name| !name.is_empty())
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

    #[test]
    fn only_the_keys_of_the_protocol_belong_to_a_lock() {
        let is_of_lock = |rest: &str| {
            is_lock_key(format!("a/.lock/{}", rest.replace('V', &"7".repeat(20))).as_bytes())
        };
        for rest in ["lease", "token", "lease/next", "lease/line/V", "lease/line/V+250"] {
            assert!(is_of_lock(rest), "{rest}");
        }
        for rest in ["", "leases", "next", "V", "lease/line/7", "lease/line/V7", "lease/line/V+"] {
            assert!(!is_of_lock(rest), "{rest}");
        }
        assert!(!is_lock_key(b"/.lock/lease") && !is_lock_key(b"a.lock/token"));
    }
}
