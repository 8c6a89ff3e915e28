//! The readers of `import`, and the writers of `export`. The first byte of the input selects the options, the rest is the
//! file.

use super::{ERROR_BYTES_MAX, Subject, stretched};
use rangedb_cli_formats::{Format, ReadOptions, Record, WriteError, Writer, infer_types, read};
use std::io::{self, Cursor, Read};

pub const SUBJECT: Subject = Subject {
    check,
    seeds,
    words: &[
        b"key",
        b"value",
        b"ttl_ms",
        b"_base64",
        b"\"\"",
        b"\r\n",
        b"\\x00",
        b"\\u0000",
        b"sep=;\n",
        b"'=",
        b"\xef\xbb\xbf",
        b"\xff\xfe",
        b"\xfe\xff",
        b"\x1f\x8b\x08",
        b"\"kvs\":",
        b"\"flags\":",
        b"Package: ",
    ],
};

const FORMATS: [Format; 7] = [
    Format::Json,
    Format::JsonArray,
    Format::Tsv,
    Format::Csv,
    Format::Etcd,
    Format::Consul,
    Format::Deb822,
];
/// A compressed file of a few bytes may have millions.
const RECORDS_MAX: usize = 100;

fn seeds() -> Vec<Vec<u8>> {
    let record = |key: &'static str, value: &'static str| Record {
        key: key.into(),
        value: value.into(),
        ttl: None,
    };
    let records = [record("user/1", "Ada"), record("user/2", "=1,\"2\"\n\té")];
    let mut files: Vec<_> = FORMATS.iter().filter_map(|it| exported(&records, *it)).collect();
    let table = "Users\r\n\r\nValue;Key\r\n\"Ada\";user/1\r\nGrace;user/2\r\n";
    files.push(table.into());
    files.push(format!("\u{feff}{table}").encode_utf16().flat_map(u16::to_le_bytes).collect());
    files.push(zstd::bulk::compress(table.as_bytes(), 1).expect("any bytes can be compressed"));
    files.push("Package: a\nVersion: 1\nDescription: b\n c\n\nPackage: d\nVersion: 2\n".into());
    let typed = b"\x20a;b;c;d\n1.234,5;-.5e3;true;007\nNA;+2;;x\n".to_vec();
    files.iter().map(|file| [&[0], &file[..]].concat()).chain([typed]).collect()
}

fn check(input: &[u8]) {
    let Some((choice, file)) = input.split_first() else { return };
    let options = ReadOptions {
        format: usize::from(choice & 7).checked_sub(1).map(|at| FORMATS[at]),
        key_columns: Vec::from_iter((choice & 0x18 == 0x18).then(|| "1".to_owned())),
        row_as_json: choice & 0x38 == 0x38,
        header: (choice & 0xc0 == 0xc0).then_some(false),
        ..ReadOptions::default()
    };
    // Inference reads to the end, which is far in some compressed files.
    if choice & 0x38 == 0x20 && std::str::from_utf8(file).is_ok() {
        check_inferred_types(file);
    }
    let (records, is_whole) = imported(Cursor::new(file.to_vec()), &options);
    let in_parts = imported(InParts(Cursor::new(file.to_vec()), 1 + file.len() % 7), &options);
    // Before an error, a decompressor may have delivered more or less.
    assert!(in_parts.0.iter().zip(&records).all(|(a, b)| a == b) && in_parts.1 == is_whole);
    assert!(!is_whole || in_parts.0.len() == records.len());
    imported(Cursor::new(stretched(file, file.iter().fold(0, |sum, byte| sum ^ byte))), &options);

    for format in FORMATS.into_iter().filter(|_| !records.is_empty()) {
        let Some(file) = exported(&records, format) else { continue };
        let options = ReadOptions { format: Some(format), ..ReadOptions::default() };
        let again = imported(Cursor::new(file), &options);
        assert_eq!(again, (records.clone(), true), "exported as {format:?}");
    }
}

/// Every cell fits the type that is inferred for its column, and becomes valid JSON.
fn check_inferred_types(file: &[u8]) {
    let mut options = ReadOptions { infer_types: true, ..ReadOptions::default() };
    let Ok(inferred) = infer_types(Cursor::new(file.to_vec()), &options) else { return };
    options.inferred = inferred;
    let (records, is_whole) = imported(Cursor::new(file.to_vec()), &options);
    let is_json = |it: &Record| serde_json::from_slice::<serde_json::Value>(&it.value).is_ok();
    assert!(is_whole && records.iter().all(is_json), "{records:?}");
}

/// The first records, and whether no error came before their end.
fn imported(file: impl Read + Send + 'static, options: &ReadOptions) -> (Vec<Record>, bool) {
    let mut records = Vec::new();
    let result = read(file, options).and_then(|all| {
        all.take(RECORDS_MAX).try_for_each(|record| record.map(|record| records.push(record)))
    });
    if let Err(error) = &result {
        let text = error.to_string();
        let is_raw = |character: char| character.is_control() && character != '\n';
        assert!(text.len() < ERROR_BYTES_MAX && !text.contains(is_raw), "{text:?}");
    }
    (records, result.is_ok())
}

/// `None` if the format cannot express a record.
fn exported(records: &[Record], format: Format) -> Option<Vec<u8>> {
    let mut writer = Writer::new(Vec::new(), format).expect("memory can be written");
    match records.iter().try_for_each(|record| writer.write(record)) {
        Ok(()) => Some(writer.finish().expect("memory can be written")),
        Err(WriteError::Unfit { .. }) => None,
        Err(error) => panic!("{error}"),
    }
}

/// A pipe that delivers a few bytes at a time.
struct InParts(Cursor<Vec<u8>>, usize);

impl Read for InParts {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = buffer.len().min(self.1);
        self.0.read(&mut buffer[..count])
    }
}
