//! The text of a key file or a key command.

use super::Subject;
use rangedb_encryption::MasterKeys;
use rangedb_grpc::text_file;

pub const SUBJECT: Subject =
    Subject { check, seeds, words: &[b"\r\n", b"#", b"\xef\xbb\xbf", b"\xff\xfe", b"\x1a", b"0x"] };

fn seeds() -> Vec<Vec<u8>> {
    let (new, old) = ("0123456789abcdef".repeat(4), "FEDCBA9876543210".repeat(4));
    let saved = format!("\u{feff}# new\r\n {new} \r\n\r\n{old} # old");
    let wide = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
    vec![format!("{new}\n").into_bytes(), saved.into_bytes(), wide]
}

/// The keys are exactly the digits outside of comments, and a refusal is too short to quote one.
fn check(input: &[u8]) {
    let Ok(text) = text_file::decode(input) else { return };
    match MasterKeys::parse(&text) {
        Ok(keys) => {
            let lines = text.lines().filter_map(|line| line.split('#').next());
            let digits = lines.map(|line| line.replace(|it: char| !it.is_ascii_hexdigit(), ""));
            let clean = MasterKeys::parse(&digits.collect::<Vec<_>>().join("\n").to_lowercase());
            assert_eq!(clean.map(|it| it.fingerprints()), Ok(keys.fingerprints()));
        }
        Err(error) => assert!(error.to_string().split(' ').all(|word| word.len() < 16), "{error}"),
    }
}
