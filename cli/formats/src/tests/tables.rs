//! Tables whose rows are stored as JSON: which row is the header, and what the messages say.

use super::*;

/// What an import with row numbers as keys makes of a file.
#[derive(Debug)]
pub(super) struct Imported {
    pub values: Vec<String>,
    /// Without the line that lists the types.
    pub messages: Vec<String>,
    pub counts: RowCounts,
}

pub(super) fn import(flags: &str, text: &str) -> Result<Imported, ReadError> {
    let mut options = options(format!("a.csv --key-row-number {flags}").trim_end());
    let mut messages = Vec::new();
    if options.infer_types {
        let inferred = infer_types(Cursor::new(text.to_owned()), &options)?;
        messages.extend(inferred.report.into_iter().filter(|it| !it.starts_with("types: ")));
        options.inferred = inferred.types;
    }
    let mut records = read(Cursor::new(text.to_owned()), &options)?;
    let values = records.by_ref().map(|it| Ok(String::from_utf8(it?.value.to_vec()).unwrap()));
    let values = values.collect::<Result<_, ReadError>>()?;
    messages.extend(records.doubts().iter().cloned().chain(records.notes()));
    Ok(Imported { values, messages, counts: records.counts().clone() })
}

/// Each case has the text with `|` for a line end, flags, the number of records, the first one without its quotes,
/// and a part of the messages, which is empty if there must be none.
fn check(cases: &[(&str, &str, usize, &str, &str)]) {
    let mut wrong = Vec::new();
    for &(text, flags, count, first, message) in cases {
        let found = import(&format!("--infer-types {flags}"), &text.replace('|', "\n"));
        let is_right = found.as_ref().is_ok_and(|Imported { values, messages, .. }| {
            values.len() == count
                && values.first().map_or_else(String::new, |it| it.replace('"', "")) == first
                && messages.is_empty() == message.is_empty()
                && messages.join("\n").contains(message)
        });
        wrong.extend((!is_right).then(|| format!("{text} {flags}: {found:?}")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_header_that_ends_with_empty_names_is_no_title() {
    let (text, first) =
        ("name,qty,|Ann,3,paid|Bob,4,late|Cy,5,paid", "{name:Ann,qty:3,column_3:paid}");
    check(&[
        (text, "", 3, first, "stored as `column_3`"),
        (text, "--header yes", 3, first, "stored as `column_3`"),
        (text, "--skip-lines 0", 3, first, "stored as `column_3`"),
        ("name,|Ann,3|Bob,4", "", 2, "{name:Ann,column_2:3}", "--skip-lines 1 if it is a title"),
        (
            "name,town,|Ann,Ulm,a|Bob,Bonn,b",
            "",
            2,
            "{name:Ann,town:Ulm,column_3:a}",
            "--skip-lines 1",
        ),
        ("#,name,|1,Ann,a|2,Bob,b", "", 2, "{#:1,name:Ann,column_3:a}", "`column_3`"),
        ("name,qty,|Ann,,|Bob,4,a|Cy,5,b", "", 3, "{name:Ann,qty:null}", "line 3 and 1 more"),
        ("name,qty,|Ann,3,|Bob,4,", "", 2, "{name:Ann,qty:3}", ""),
    ]);
}

#[test]
fn a_skipped_row_that_may_be_the_header_is_named_or_kept() {
    let groups = "size,size|width,height|1,2|3,4";
    check(&[
        ("Sales,,|name,qty,state|Ann,3,a|Bob,4,b", "", 2, "{name:Ann,qty:3,state:a}", ""),
        (
            "Sales,,|name,qty,state|Ann,3,a|Bob,4,b",
            "--header yes",
            2,
            "{name:Ann,qty:3,state:a}",
            "",
        ),
        ("# a, b|name,qty|Ann,3|Bob,4", "--skip-lines 1", 2, "{name:Ann,qty:3}", ""),
        (
            "Sales,,|name,town,state|Ann,Ulm,a",
            "",
            1,
            "{name:Ann,town:Ulm,state:a}",
            "--skip-lines 0",
        ),
        (groups, "", 2, "{width:1,height:2}", "line 1: `size`, `size` is skipped as a title"),
        (
            groups,
            "--header yes",
            3,
            "{size:width,size_2:height}",
            "--skip-lines 1 if it is a title",
        ),
        (groups, "--skip-lines 1", 2, "{width:1,height:2}", ""),
        ("word|apple|key|pear", "", 3, "{word:apple}", ""),
        ("name,qty|Ann,3||key,4", "", 2, "{name:Ann,qty:3}", ""),
        ("\"a\"b,c|name,qty|Ann,3", "", 1, "{name:Ann,qty:3}", "line 1: an invalid row is skipped"),
    ]);
    assert!(import("--skip-lines 0", "\"a\"b,c\nname,qty\nAnn,3").is_err());
    let refused = found("a.csv --header yes", "a,b\n1,2\nkey,value\n3,4");
    assert!(refused[0].contains("--skip-lines 0"), "{refused:?}");
    let sorted = read(&b"1,Ann\nid,name\n2,Bob"[..], &options("a.csv --key-column id")).unwrap();
    assert!(sorted.doubts()[0].starts_with("line 1: `1`, `Ann` is skipped"));
}

#[test]
fn a_header_gets_a_warning_only_if_it_looks_like_data() {
    check(&[
        ("name,town|Ann,Ulm|Bob,Bonn", "", 2, "{name:Ann,town:Ulm}", ""),
        ("land,2020,2021|DE,1,2|FR,3,4", "", 2, "{land:DE,2020:1,2021:2}", ""),
        ("Ann,3|Bob,4|Cy,5", "", 2, "{Ann:Bob,3:4}", "--header no"),
        (
            "Ann,2000,1950|Bob,1200,900|Cy,800,700",
            "",
            2,
            "{Ann:Bob,2000:1200,1950:900}",
            "--header no",
        ),
        (
            "Report,May,|land,2020,2021|DE,1,2|FR,3,4",
            "",
            2,
            "{land:DE,2020:1,2021:2}",
            "--skip-lines",
        ),
        ("Ann,1990,2020|Bob,1985,2019", "", 1, "{Ann:Bob,1990:1985,2020:2019}", "--header no"),
    ]);
}

#[test]
fn irregular_tables_are_imported_and_counted() {
    check(&[
        (
            "a,b,a,a_2,,column_5|1,2,3,4,5,6",
            "",
            1,
            "{a:1,b:2,a_3:3,a_2:4,column_5_2:5,column_5:6}",
            "`a_3`",
        ),
        ("a,b,a|1,2,3", "--type a_2=text", 1, "{a:1,b:2,a_2:3}", "`a_2`"),
        ("a,b,c|1|2,3,4", "", 2, "{a:1,b:null,c:null}", "line 2: the row ends before `b`"),
        ("1,2|3,4,5", "--header no", 2, "{column_1:1,column_2:2,column_3:null}", "`column_3`"),
        ("1|2", "--header no", 2, "{column_1:1}", ""),
        (",,|,,", "", 0, "", ""),
    ]);
    let counts = import("--skip-lines 1", "x\nsep=,\na,b\n1\n,\n\n2,3\n").unwrap().counts;
    assert_eq!(
        counts.to_string(),
        "; 1 short row filled with null; not imported: 1 line of --skip-lines, 1 title line, 1 header (`a`, `b`), \
         2 empty rows"
    );
    let mut literal = read(&b"a\t1\n\n \nb\t2\n"[..], &options("a --format tsv")).unwrap();
    assert_eq!((literal.by_ref().count(), literal.counts().empty_rows), (2, 2));
}

#[test]
fn a_cell_that_may_lose_its_meaning_is_named_with_its_column() {
    check(&[
        ("n\tx|a\t331.885|b\t950", "", 2, "{n:a,x:331.885}", "--type 'x=decimal-comma'"),
        ("n,x|a,331.885|b,9.5", "", 2, "{n:a,x:331.885}", ""),
        ("n,x|a,$1200.50|b,$30.00", "", 2, "{n:a,x:$1200.50}", "`$1200.50` in `x` is no number"),
        ("n,x|a,5 kg|b,12 kg", "", 2, "{n:a,x:5 kg}", "in `x` is no number"),
        ("n,x|a,Route 66|b,Exit 7", "", 2, "{n:a,x:Route 66}", ""),
        ("n,x|a,12E3|b,77", "", 2, "{n:a,x:12E3}", "`12E3` in `x` is read as a number"),
        ("n,x|a,3.1|b,3.10", "", 2, "{n:a,x:3.1}", "`3.10` in `x` equals an earlier number"),
        ("n;x|a;3,1|b;3,10", "", 2, "{n:a,x:3.1}", "--type 'x=text'"),
        ("n,x|a,3.1|b,3.10", "--type x=text", 2, "{n:a,x:3.1}", ""),
        ("n,x|a,12.50|b,0|c,12.50|d,1e-3", "", 4, "{n:a,x:12.50}", ""),
    ]);
}

#[test]
fn equal_numbers_are_suspected_beyond_those_that_are_remembered() {
    let rows = (0..2001).map(|row| format!("{row},").repeat(50) + "0\n");
    let last_rows = ["3.1", "3.10"].map(|it| format!("{}{it}\n", "0,".repeat(50)));
    let found = import("--infer-types --header no", &String::from_iter(rows.chain(last_rows)));
    let messages = found.unwrap().messages;
    assert!(
        matches!(&messages[..], [only] if only.contains("`3.10` in `column_51`")),
        "{messages:?}"
    );
}
