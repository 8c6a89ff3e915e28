//! Files as people save them, and seeded properties. `RANGEDB_TEST_SEED` repeats a run.

mod properties;
mod tables;

use super::*;
use clap::{Parser as _, ValueEnum as _};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use std::io::{Cursor, Write as _};

#[derive(clap::Parser)]
struct Flags {
    #[command(flatten)]
    options: ReadOptions,
}

/// `line` is the name of the file, followed by flags.
fn options(line: &str) -> ReadOptions {
    let name = line.split(' ').next().map(Into::into);
    ReadOptions { name, ..Flags::parse_from(line.split(' ')).options }
}

/// The records as `key=value` and `key=value@ttl`, and then the error.
fn found(line: &str, bytes: impl AsRef<[u8]>) -> Vec<String> {
    let show = |record: Result<Record, ReadError>| match record {
        Ok(Record { key, value, ttl }) => {
            let ttl = ttl.map(|ttl| format!("@{}", ttl.as_millis())).unwrap_or_default();
            format!("{}={}{ttl}", String::from_utf8_lossy(&key), String::from_utf8_lossy(&value))
        }
        Err(error) => error.to_string(),
    };
    match read(Cursor::new(bytes.as_ref().to_vec()), &options(line)) {
        Ok(records) => records.map(show).collect(),
        Err(error) => vec![error.to_string()],
    }
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn an_object_beyond_the_limit_is_too_long_and_not_malformed() {
    let text = format!(r#"{{"key":"k","value":"{}"}}"#, "v".repeat(RECORD_BYTES_MAX + (4 << 20)));
    let found = found("a.json", text);
    assert!(found.len() == 1 && found[0].contains("longer than 64 MiB"), "{:.200}", found.concat());
}

#[test]
fn a_file_of_zstd_with_a_long_window_is_not_damaged() {
    // A frame without a size, as zstd writes into a pipe, whose only block has four plain bytes.
    let file = |window_log: u8| {
        let head = [0x28, 0xb5, 0x2f, 0xfd, 0, (window_log - 10) << 3, (4 << 3) | 1, 0, 0];
        [&head[..], b"a\t1\n"].concat()
    };
    assert_eq!(found("a --format tsv", file(31)), ["a=1"]);
    let error = found("a --format tsv", file(32)).concat();
    assert!(error.contains("2 GiB") && !error.contains("damaged"), "{error}");
}

#[test]
fn a_field_of_a_nested_object_is_not_missing() {
    let item = r#"{"Item":{"pk":{"S":"a\u0031"},"n":{"N":7},"gone":null}}"#;
    let whole = format!("a1={item}");
    for (flags, file, expected) in [
        ("Item.pk.S --row-as-json", item, whole.as_str()),
        ("item.PK.s --value-column Item.n", item, r#"a1={"N":7}"#),
        ("Item.pk.S --key-column Item.pk.S --value-column Item.n.N", item, "a1/a1=7"),
        ("a.b --value-column a.c.d", r#"{"a":{"b":"inner","c.d":1},"a.b":"flat"}"#, "flat=1"),
        ("a.b.c --value-column v", r#"{"a.b":{"x":1},"a":{"b":{"c":2}},"v":3}"#, "2=3"),
    ] {
        assert_eq!(found(&format!("a.jsonl --key-column {flags}"), file), [expected], "{flags}");
    }
    for path in ["Item.sk.S", "Item.gone.S", "Item.pk.S.x", "Item."] {
        let error = found(&format!("a.jsonl --key-column {path} --row-as-json"), item).concat();
        assert!(error.contains(&format!("`{path}` is missing")), "{error}");
    }
}

/// Each has the same two records.
const USERS: &[(&str, &str)] = &[
    ("a.tsv", "user/1\tAda\nuser/2\tGrace\n"),
    ("a.tsv", "key\tvalue\nuser/1\tAda\nuser/2\tGrace\n"),
    ("a.tsv", "\"user/1\"\t\"Ada\"\n\"user/2\"\t\"Grace\"\n"),
    ("a.tsv", "Users\n\"key\"\t\"value\"\n\"user/1\"\t\"Ada\"\n\"user/2\"\t\"Grace\"\n"),
    ("A.TSV", "Value\tKey\t\nAda\tuser/1\t\n   \nGrace\tuser/2\t\n\t\t\n"),
    ("a.tsv", "user/1;Ada\nuser/2;Grace\n"),
    ("a.csv", "Users of the shop;\n\nkey;value\nuser/1;Ada\nuser/2;\"Grace\"\n"),
    ("a.csv", "Users, all of them\n\n,KEY ,note,Value\n0,user/1,x,Ada\n,,,\n1,user/2,,Grace\n"),
    ("a.csv", "sep=|\nuser/1|Ada\nuser/2|Grace\n"),
    ("a.csv", "key, value\nuser/1, Ada\nuser/2, \"Grace\"\n"),
    ("a.csv", "key,value_base64\nuser/1,QWRh\nuser/2,R3JhY2U=\n"),
    (
        "a.jsonl",
        "{\"key\":\"user/1\",\"value\":\"Ada\"}\n \n{\"Value\":\"Grace\",\"KEY\":\"user/2\"}\n",
    ),
    (
        "a.json",
        "[\n{\"key\": \"user/1\",\n\"value\": \"Ada\"},{\"key\":\"user/2\",\"value\":\"Grace\"}\n]\n",
    ),
    (
        "etcd.json",
        r#"{"header":{"cluster_id":6001611773266757492,"member_id":13049071153751544597,"revision":3,"raft_term":2},"kvs":[{"key":"dXNlci8x","create_revision":2,"mod_revision":2,"version":1,"value":"QWRh"},{"key":"dXNlci8y","create_revision":3,"mod_revision":3,"version":1,"value":"R3JhY2U="}],"count":2}"#,
    ),
    (
        "consul.json",
        "[\n\t{\n\t\t\"key\": \"user/1\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"QWRh\"\n\t},\n\t{\n\t\t\"key\": \"user/2\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"R3JhY2U=\"\n\t}\n]\n",
    ),
];

#[test]
fn every_form_gives_the_same_records_in_every_encoding_and_compression() {
    for (name, text) in USERS {
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let (start, end) = text.as_bytes().split_at(9);
        let files = [
            text.as_bytes().to_vec(),
            text.trim_end_matches('\n').into(),
            text.replace('\n', "\r").into(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            [gzip(start), gzip(end)].concat(),
            zstd::encode_all(marked.as_bytes(), 1).unwrap(),
            marked.into(),
        ];
        for (number, file) in files.iter().enumerate() {
            for name in [*name, "-"] {
                let expected = ["user/1=Ada", "user/2=Grace"];
                assert_eq!(found(name, file), expected, "{name}, file {number} of {text:?}");
            }
        }
    }
}

#[test]
fn cells_and_fields_keep_their_text() {
    let cases: &[(&str, &[u8], &[&str])] = &[
        ("a --format tsv", b"key\tvalue\n\"a\"\t\"\\t\"\n  \n \t ", &["key=value", "\"a\"=\"\t\"", " = "]),
        ("a.tsv", b"key\tAda\na\t\"1\"\nb\t\nc\t1,2;3\\n", &["key=Ada", "a=\"1\"", "b=", "c=1,2;3\n"]),
        ("a.tsv", b"key\tvalue\na\tC:\\temp\nb\tC:\\Users", &["a=C:\\temp", "b=C:\\Users"]),
        ("a.tsv --escapes no", b"a\tC:\\temp", &["a=C:\\temp"]),
        ("a.tsv --quoting yes", b"a\t\"1\n2\"\n", &["a=1\n2"]),
        ("a.tsv --skip-lines 1", b"Users\t\n\na\t1\n", &["a=1"]),
        ("a.csv", b"key,value", &[]),
        ("a.csv", b"", &[]),
        ("a.csv", b"a,'=1\nb,\"x,\"\"y\"\"\r\n\"\nc, 5\" \\t", &["a='=1", "b=x,\"y\"\r\n", "c= 5\" \\t"]),
        ("a.csv", b"a,\"1;2\"\n", &["a=1;2"]),
        ("a.csv --separator ;", b"a;1,5\n", &["a=1,5"]),
        ("a.csv --header no", b"key,value\n", &["key=value"]),
        ("a.csv --header yes", b"id,name\n1,Ada", &["1=Ada"]),
        ("a.csv --encoding utf-16le", b"a\0,\0b\0", &["a=b"]),
        ("a.csv", b"a,\xef\xbf\xbd", &["a=\u{fffd}"]),
        ("a.csv", b"\xff\xfea\0,\0\xfd\xff", &["a=\u{fffd}"]),
        ("a.csv --encoding cp1252", b"a,Zo\xeb \x80", &["a=Zoë €"]),
        ("a.csv", b"key,value,expires_in_ms\na,1,500.0\nb,2,", &["a=1@500", "b=2"]),
        ("a.csv --key-column ID --value-column name", b"Title\nname,x,id\nAda,,007", &["007=Ada"]),
        ("a.csv --key-column 3 --value-column 1", b"Ada,x,7", &["7=Ada"]),
        ("a.csv --key-column id --row-as-json", b"n;id\n\"\"\"\";07", &[r#"07={"n":"\"","id":"07"}"#]),
        ("a --key-column id --row-as-json", br#"[{"n": [1.10, " "], "id": 7}]"#, &[r#"7={"n":[1.10," "],"id":7}"#]),
        ("a --value-column value", br#"{"key":"k","flags":1,"value":{"a": "}"}}"#, &[r#"k={"a":"}"}"#]),
        ("a.json", br#"{"key":"a","value":"","ttl_ms":5}{"key_base64":"Yg==","value":"","expires_in_ms":6,"version":"7"}"#, &["a=@5", "b=@6"]),
        ("a.json --drop-leases --allow-incomplete", br#"{"header":{"revision":1}} {"count":1,"kvs":[{"key":"ZQ==","lease":5}]}"#, &["e="]),
        ("Packages", b"Package: a\r\nversion: 1\r\n", &["/packages/a/1=Package: a\nversion: 1\n"]),
    ];
    for (line, file, expected) in cases {
        assert_eq!(found(line, file), *expected, "{line}: {}", file.escape_ascii());
    }
}

#[test]
fn an_ambiguous_file_is_refused_before_its_first_record() {
    let cut_off = gzip(b"a\t1\nb\t2\n");
    let cases: &[(&str, &[u8], &str)] = &[
        ("a.csv", b"a;1,5\nb;2,5\n", "--separator"),
        ("a.csv", b"id,name,mail\n1,Ada,a\n", "--key-column"),
        ("a.csv --key-column idd", b"id,name\n1,Ada\n", "no column `idd`"),
        ("a.csv", b"key,value,Value\na,1,2\n", "two columns"),
        ("a.csv", b"Exported,today\nkey,value\na,1\n", "--skip-lines 1"),
        ("a.csv", b"a,1\nb,Zo\xeb\n", "line 2: the text is not UTF-8"),
        ("a.csv", b"# Exported,today\na,1\n", "--skip-lines 1"),
        ("a.csv", b"Our users, all\n\na,1\n", "--skip-lines 2"),
        ("a.csv", b"Users,\nuser/1,Ada\n", "--skip-lines 1"),
        ("a.tsv", b"Users\na\t1\n", "--skip-lines"),
        ("a.tsv", b"Users\t\n\t\na\t1\n", "--skip-lines 2"),
        ("a.tsv", b"Our users\t\na\t1\n", "--skip-lines 1"),
        ("a.tsv", b"key\tvalue\na\t1\nb\tC:\\temp\n", "--escapes"),
        ("a.tsv", b"a\tC:\\temp\nb\tC:\\Users\n", "--escapes"),
        ("a.tsv", b"key\tvalue\n\"a\"\t\"1\"\n", "--quoting"),
        ("a.tsv", b"a\t1\nb\t\"2\n3\"\n", "--quoting"),
        ("a.tsv", &cut_off[..cut_off.len() - 4], "gzip data is damaged or cut off"),
        (
            "a.tsv",
            b"\xff\xfea\0\t\x001\0\n\0\0\xd8",
            "line 2: read as UTF-16LE, the text is malformed",
        ),
        ("a.tsv", b"\xff\xfea\0\t\x001", "--encoding"),
        ("a.tsv --encoding shift_jis", b"a\t1\nb\t\x81\n", "line 2: read as Shift_JIS"),
        ("a.tsv", b"a\0\t\x001\0", "--encoding"),
        ("a.csv", b"a,1\nb,\0\n", "line 2: read as UTF-8, the text has a NUL"),
        ("a.csv", b"PK\x03\x04", "workbook"),
        ("a.csv", b"```csv\nkey,value\na,1\n```\n", "code fence"),
        ("a.json", b"// users\n[]", "comment"),
        ("a.json --header no", b"[]", "only to CSV and TSV"),
    ];
    for (line, file, cause) in cases {
        let found = found(line, file);
        assert!(found.len() == 1 && found[0].contains(cause), "{}: {found:?}", file.escape_ascii());
    }
}

#[test]
fn a_bad_line_ends_the_records_with_its_number() {
    let long_key = format!("{}\tv", "k".repeat(9000));
    let tsv = ["broken", "\tv", "_/x\tv", "k\t1\t2", "k\t\\q", &long_key];
    let csv = ["broken", "k,1,2", "k,\"open", "k,\"a\"b", "key,value"];
    let json = [
        "{",
        "[1]",
        "{}",
        r#"{"key":"k"}"#,
        r#"{"key":"k","key_base64":"aw==","value":"v"}"#,
        r#"{"key":"k","key":"l","value":"v"}"#,
        r#"{"key":"k","value_base64":"!"}"#,
        r#"{"key":"k","value":1}"#,
        r#"{"key":"k","vlaue":"v"}"#,
        r#"{"key":"k","value":"v","ttl_ms":0}"#,
        r#"{"key":"k","value":"v","ttl_ms":1800000000000}"#,
        r#"{"key":"k","value":"v","ttl_ms":1,"expires_in_ms":2}"#,
    ];
    let check = |line: &str, start: &str, bad: &str| {
        for end in ["\n", "\r\n", "\r"] {
            let found = found(line, format!("{start}{bad}\n").replace('\n', end));
            assert!(found.len() == 2 && found[1].starts_with("line 3: "), "{bad}: {found:?}");
        }
    };
    for bad in tsv {
        check("a.tsv", "a\t1\n\n", bad);
        check("a --format tsv", "a\t1\n\n", bad);
    }
    csv.iter().for_each(|bad| check("a.csv", "key,value\na,1\n", bad));
    json.iter().for_each(|bad| check("a.json", "{\"key\":\"a\",\"value\":\"1\"}\n\n", bad));
    for bad in ["]", "{\"key\":"] {
        check("a.json", "[\n{\"key\":\"a\",\"value\":\"1\"},\n", bad);
    }
}

#[test]
fn a_first_row_may_be_longer_than_the_sample() {
    let value = "é".repeat(SAMPLE_BYTES / 2);
    let records = found("-", format!("\"ab\"\t\"{value}\"\n\"c\"\t\"1\"\n"));
    assert!(records == [format!("ab={value}"), "c=1".to_owned()]);
}

/// Repeats a text for ever.
struct Endless(&'static [u8], usize);

impl Read for Endless {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        let read = (&self.0[self.1..]).read(target)?;
        self.1 = (self.1 + read) % self.0.len();
        Ok(read)
    }
}

#[test]
fn arrays_are_read_without_their_end() {
    for start in [&b"["[..], b"{\"header\":{},\"kvs\":["] {
        let input = start.chain(Endless(b"{\"key\":\"aw==\",\"value\":\"\"},", 0));
        let records = read(input, &options("a.json")).unwrap();
        assert_eq!(records.take(1000).map(Result::unwrap).count(), 1000);
    }
}

#[test]
fn literal_tsv_keeps_lone_carriage_returns_or_names_them() {
    assert_eq!(found("a --format tsv", "a\tx\ry\rz\rw\nb\t2\n"), ["a=x\ry\rz\rw", "b=2"]);
    let refused = found("a --format tsv", "a\tx\ry");
    assert!(refused[1].contains("carriage returns end its lines"), "{refused:?}");
}

#[test]
fn excerpts_are_short_and_printable() {
    let shown = excerpt("e\u{301}\x1b\u{9b}\u{202e}\u{feff}".as_bytes());
    assert_eq!(shown, "e\u{301}\\x1b\\xc2\\x9b\\xe2\\x80\\xae\\xef\\xbb\\xbf");
    assert_eq!(
        excerpt(format!("a{}", "é".repeat(99)).as_bytes()),
        format!("a{}...", "é".repeat(23))
    );
}

fn generator() -> StdRng {
    let given = std::env::var("RANGEDB_TEST_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = given.unwrap_or_else(rand::random);
    println!("RANGEDB_TEST_SEED={seed}");
    StdRng::seed_from_u64(seed)
}

/// Bytes that mean something in one of the formats.
fn awkward_bytes(random: &mut StdRng) -> Vec<u8> {
    let pieces: Vec<_> = "key value Key A sep= a 1 é = + - @ ' \" \" , ; \t \n \r \\ \\t # { } [ ] : ``` \0 \x1b \u{9b} \u{202e} \u{feff}"
        .split(' ')
        .map(str::as_bytes)
        .chain([&b" "[..], b" ", b"\xff"])
        .collect();
    let count = random.random_range(0..4);
    (0..count).flat_map(|_| pieces.choose(random).unwrap().iter().copied()).collect()
}

fn write(format: Format, records: &[Record]) -> Result<Writer<Vec<u8>>, WriteError> {
    let mut writer = Writer::new(Vec::new(), format)?;
    records.iter().try_for_each(|record| writer.write(record))?;
    Ok(writer)
}

fn read_all(line: &str, file: &[u8]) -> Result<Vec<Record>, ReadError> {
    read(Cursor::new(file.to_vec()), &options(line))?.collect()
}

#[test]
fn what_is_written_is_read_back_or_refused() {
    let mut random = generator();
    for _ in 0..200 {
        let has_ttl = random.random_bool(0.2);
        let mut records: Vec<_> = (0..random.random_range(0..4))
            .map(|_| Record {
                key: awkward_bytes(&mut random).into(),
                value: awkward_bytes(&mut random).into(),
                ttl: has_ttl.then(|| Duration::from_millis(random.random_range(1..1 << 38))),
            })
            .collect();
        records.retain(|record| !record.key.is_empty());
        let is_text = records.iter().all(|record| std::str::from_utf8(&record.key).is_ok());
        let lasts = records.iter().all(|record| record.ttl.is_none());
        for (format, name, fits) in [
            (Format::Json, "-", true),
            (Format::JsonArray, "-", true),
            (Format::Csv, "-", true),
            (Format::Tsv, "a.tsv", lasts),
            (Format::Etcd, "-", lasts),
            (Format::Consul, "a --format consul", lasts && is_text),
        ] {
            assert_eq!(write(format, &records).is_ok(), fits, "{format:?}: {records:?}");
            let Ok(writer) = write(format, &records) else { continue };
            let file = writer.finish().unwrap();
            let named = format!("a --format {}", format.to_possible_value().unwrap().get_name());
            for line in [name, &named] {
                let found = read_all(line, &file).map_err(|error| error.to_string());
                assert_eq!(found.as_ref(), Ok(&records), "{line}: {}", file.escape_ascii());
            }
            let part = write(format, &records).unwrap().abandon().unwrap();
            assert!(read_all(name, &part).is_err(), "{}", part.escape_ascii());
            if format == Format::Csv {
                for row in csv::Reader::from_reader(&file[..]).records().map(Result::unwrap) {
                    let mut texts = row.iter().filter(|it| !formula::is_number(it));
                    assert!(!texts.any(|it| it.starts_with(['=', '+', '-', '@', '\t', '\r'])));
                }
            }
        }
    }
}

#[test]
fn only_paragraphs_are_written_as_a_package_index() {
    let index = b"Package: a\nVersion: 1\n\nPackage: b\nVersion: 2\nX: y\n .\n\n";
    let mut records = read_all("-", index).unwrap();
    assert_eq!(write(Format::Deb822, &records).unwrap().finish().unwrap(), index);
    records[0].key = "other".into();
    assert!(write(Format::Deb822, &records).is_err());
}

#[test]
fn damaged_files_never_panic_and_messages_are_short_and_printable() {
    let mut random = generator();
    let lines = [
        "-",
        "a.csv",
        "a.tsv",
        "a.json",
        "a.deb822",
        "a --format tsv",
        "a --format etcd",
        "a --encoding utf-16le",
        "a --key-column 2 --header no",
        "a --key-column key --row-as-json",
        "a --skip-lines 1 --trim yes --quoting no --encoding binary",
    ]
    .map(options);
    for _ in 0..1500 {
        let mut file = USERS.choose(&mut random).unwrap().1.as_bytes().to_vec();
        for _ in 0..random.random_range(1..6) {
            let start = random.random_range(0..=file.len());
            let end = file.len().min(start + *[0, 1, 5, 999].choose(&mut random).unwrap());
            let mut bytes =
                awkward_bytes(&mut random).repeat(*[1, 1, 1, 400].choose(&mut random).unwrap());
            bytes.extend(random.random_bool(0.1).then(|| random.random::<u8>()));
            file.splice(start..end, bytes);
        }
        let messages = match read(Cursor::new(file.clone()), lines.choose(&mut random).unwrap()) {
            Ok(mut records) => {
                let error = records.find_map(Result::err).map(|error| error.to_string());
                error.into_iter().chain([records.form()]).collect()
            }
            Err(error) => vec![error.to_string()],
        };
        for message in messages {
            let is_raw = message.contains(|it: char| it.is_control() || it == '\u{202e}');
            assert!(message.len() < 2048 && !is_raw, "{message:?}: {}", file.escape_ascii());
        }
    }
}
