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
    import_named("a.csv", flags, text)
}

pub(super) fn import_named(name: &str, flags: &str, text: &str) -> Result<Imported, ReadError> {
    let mut options = options(format!("{name} --key-row-number {flags}").trim_end());
    options.inferred = infer_types(Cursor::new(text.to_owned()), &options)?;
    let report = options.inferred.iter().flat_map(|it| it.report.clone());
    let messages = report.filter(|it| !it.starts_with("types: ")).collect();
    let mut records = read(Cursor::new(text.to_owned()), &options)?;
    let values = records.by_ref().map(|it| Ok(String::from_utf8(it?.value.to_vec()).unwrap()));
    let values = values.collect::<Result<_, ReadError>>()?;
    Ok(Imported { values, messages, counts: records.counts().clone() })
}

/// Each case has the text with `|` for a line end, flags, the number of records, and the first one without its quotes.
fn check(cases: &[(&str, &str, usize, &str)]) {
    let mut wrong = Vec::new();
    for &(text, flags, count, first) in cases {
        let found = import(flags, &format!("{text}|").replace('|', "\n"));
        let is_right = found.as_ref().is_ok_and(|Imported { values, .. }| {
            values.len() == count
                && values.first().map_or_else(String::new, |it| it.replace('"', "")) == first
        });
        wrong.extend((!is_right).then(|| format!("{text} {flags}: {found:?}")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Each case has the text, flags, and a part of the error.
fn check_refused(cases: &[(&str, &str, &str)]) {
    let mut wrong = Vec::new();
    for &(text, flags, cause) in cases {
        let found = import(flags, &format!("{text}|").replace('|', "\n"));
        let is_right = found.as_ref().is_err_and(|error| error.to_string().contains(cause));
        wrong.extend((!is_right).then(|| format!("{text} {flags}: {found:?}")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_header_that_ends_with_empty_names_is_no_title() {
    let (text, first) =
        ("name,qty,|Ann,3,paid|Bob,4,late|Cy,5,paid", "{name:Ann,qty:3,column_3:paid}");
    check(&[
        (text, "", 3, first),
        (text, "--header yes", 3, first),
        (text, "--skip-lines 0", 3, first),
        ("name,|Ann,3|Bob,4", "", 2, "{name:Ann,column_2:3}"),
        ("name,town,|Ann,Ulm,a|Bob,Bonn,b", "", 2, "{name:Ann,town:Ulm,column_3:a}"),
        ("#,name,|1,Ann,a|2,Bob,b", "", 2, "{#:1,name:Ann,column_3:a}"),
        ("name,qty,|Ann,,|Bob,4,a|Cy,5,b", "", 3, "{name:Ann,qty:null}"),
        ("name,qty,|Ann,3,|Bob,4,", "", 2, "{name:Ann,qty:3}"),
    ]);
    check_refused(&[("name,qty,|Ann,3,|Doe, J,4,", "", "line 3: the row has 4 cells")]);
}

#[test]
fn a_row_above_the_header_is_skipped_only_if_it_is_no_record() {
    let (groups, titled) =
        ("size,size|width,height|1,2|3,4", "Sales,,|name,qty,state|Ann,3,a|Bob,4,b");
    check(&[
        (titled, "", 2, "{name:Ann,qty:3,state:a}"),
        (titled, "--header yes", 2, "{name:Ann,qty:3,state:a}"),
        ("# a, b|name,qty|Ann,3|Bob,4", "--skip-lines 1", 2, "{name:Ann,qty:3}"),
        ("Sales,,|name,town,state|Ann,Ulm,a", "", 1, "{name:Ann,town:Ulm,state:a}"),
        ("Sales,May,|name,town,state|Ann,Ulm,a", "", 1, "{name:Ann,town:Ulm,state:a}"),
        ("Report,May,|land,2020,2021|DE,1,2|FR,3,4", "", 2, "{land:DE,2020:1,2021:2}"),
        (groups, "", 2, "{width:1,height:2}"),
        (groups, "--skip-lines 1", 2, "{width:1,height:2}"),
        ("word|apple|key|pear", "", 3, "{word:apple}"),
        ("name,qty|Ann,3||key,4", "", 2, "{name:Ann,qty:3}"),
    ]);
    check_refused(&[
        (groups, "--header yes", "--skip-lines 1 if it is a title"),
        ("\"a\"b,c|name,qty|Ann,3", "", "line 1: an invalid row"),
        ("\"a\"b,c|name,qty|Ann,3", "--skip-lines 0", "line 1: "),
    ]);
    let refused = found("a.csv --header yes", "a,b\n1,2\nkey,value\n3,4");
    assert!(refused[0].contains("--skip-lines 0"), "{refused:?}");
    let sorted = found("a.csv --key-column id", "1,Ann\nid,name\n2,Bob");
    assert!(sorted[0].starts_with("line 1: `1`, `Ann` may be a title"), "{sorted:?}");
}

#[test]
fn a_first_row_is_the_header_only_if_something_shows_it() {
    check(&[
        ("Name,Town|Ann,Ulm|Bob,Bonn", "", 2, "{Name:Ann,Town:Ulm}"),
        ("species,habitat|Lynx,Forest", "", 1, "{species:Lynx,habitat:Forest}"),
        ("Isle,Flag|Java,ID|Crete,GR|Cuba,CU|Sicily,IT", "", 4, "{Isle:Java,Flag:ID}"),
        ("land,2020,2021|DE,1,2|FR,3,4", "", 2, "{land:DE,2020:1,2021:2}"),
        ("country,2020|DE,1|FR,3", "", 2, "{country:DE,2020:1}"),
    ]);
    check_refused(&[
        ("Ann,3|Bob,4|Cy,5", "", "--header no"),
        ("Ann,Ulm|Bob,Bonn", "", "--header no"),
        ("Ann,owner|Bob,guest", "", "--header no"),
        ("Kansas City,MO|Denver,CO", "", "--header no"),
        ("root,31|user1,45|user2,50", "", "--header no"),
        ("Ann,2000,1950|Bob,1200,900|Cy,800,700", "", "--header no"),
        ("Ann,1990,2020|Bob,1985,2019", "", "--header no"),
    ]);
}

#[test]
fn irregular_tables_are_imported_and_counted() {
    check(&[
        ("a,b,a,a_2,,column_5|1,2,3,4,5,6", "", 1, "{a:1,b:2,a_3:3,a_2:4,column_5_2:5,column_5:6}"),
        ("a,b,a|1,2,3", "--type a_2=text", 1, "{a:1,b:2,a_2:3}"),
        ("a,b,c|1|2,3,4", "", 2, "{a:1,b:null,c:null}"),
        ("1,2|3,4,5", "--header no", 2, "{column_1:1,column_2:2,column_3:null}"),
        ("1|2", "--header no", 2, "{column_1:1}"),
        (",,|,,", "", 0, ""),
    ]);
    let text = "x\nsep=,\na,b\n1\n,\n\n2,3\nTotal,3\n";
    assert_eq!(
        import("--skip-lines 1", text).unwrap().counts.to_string(),
        "; 1 short row filled with null; not imported: 1 line of --skip-lines, 1 title line, 1 header (`a`, `b`), \
         2 empty rows, 1 row of units, totals or comments"
    );
    let mut literal = read(&b"a\t1\n\n \nb\t2\n"[..], &options("a --format tsv")).unwrap();
    assert_eq!((literal.by_ref().count(), literal.counts().empty_rows), (2, 2));
}

#[test]
fn totals_units_and_comments_are_no_records() {
    let (first, company) = ("{n:a,x:1.5}", "n,x|a,1.5|b,2|Total,9");
    check(&[
        ("n,x|a,1.5|b,2|Subtotal,3.5|c,1|Subtotal,1|Grand Total:,4.5", "", 3, first),
        ("n,x|a,1.5|b,2.25|Total sales,3.8", "", 2, first),
        ("n;x|a;1,5|b;2|Summe;3,5", "", 2, first),
        ("n,x|a,1.5|b,2|Total Recall,9", "", 3, first),
        ("n,x|,[kg]|a,1.5|b,2", "", 2, first),
        ("n,x|a,1.5|b,2|,3.5", "--extra-rows skip", 2, first),
        ("n,x|a,1.5|b,2|,3.5", "--extra-rows keep", 3, first),
        ("n,x|a,1.5|b,2|,9|Average,2", "", 4, first),
        ("n,x|a,1.5|b,2|Total,3.5|Average,1.75|Max,2", "--extra-rows skip", 2, first),
        (company, "--extra-rows keep", 3, first),
        (company, "--extra-rows skip", 2, first),
        ("n,x|a,1.5|# checked, twice|b,2||Source: shop", "--extra-rows skip", 2, first),
    ]);
    check_refused(&[
        (company, "", "line 4: the row looks like totals"),
        ("n,x|a,1.5|b,2|,3.5", "", "line 4: the row looks like totals without a label"),
        ("n,x|a,1.5|b,2|Total,3.5|Average,1.75", "", "line 5: the row looks like a part of"),
        ("n,x|a,1.5|b,2|(2 rows)", "", "--extra-rows"),
        ("n,x|a,1.5|b,2|# checked, twice", "", "--extra-rows"),
        ("n,x|a,1.5|b,2||Source: shop", "", "--extra-rows"),
    ]);
}

#[test]
fn a_column_with_two_readings_is_refused() {
    check(&[
        ("n,x|a,331.885|b,950", "", 2, "{n:a,x:331.885}"),
        ("n;x;y|a;331.885;2,5", "", 1, "{n:a,x:331885,y:2.5}"),
        ("n,x,y|a,\"331,885\",2.5", "", 1, "{n:a,x:331885,y:2.5}"),
        ("n,x|a,($1200.50)|b,$30.00", "", 2, "{n:a,x:-1200.50}"),
        ("n,x|a,5 kg|b,12 kg", "", 2, "{n:a,x:5}"),
        ("n,x|a,5 kg|b,12 g", "", 2, "{n:a,x:5 kg}"),
        ("n,x|a,1990s|b,2000s", "", 2, "{n:a,x:1990s}"),
        ("n,x|a,CAD-12|b,CAD-13", "", 2, "{n:a,x:CAD-12}"),
        ("n,x|a,12-|b,7", "", 2, "{n:a,x:-12}"),
        ("n,x|a,１２|b,#DIV/0!", "", 2, "{n:a,x:12}"),
        ("n,x|a,2 145 906|b,612 345 678", "", 2, "{n:a,x:2145906}"),
        ("n,x|a,Route 66|b,Exit 7", "", 2, "{n:a,x:Route 66}"),
        ("n;x|a;3,1|b;3,10", "", 2, "{n:a,x:3,1}"),
    ]);
    check_refused(&[
        ("n\tx|a\t331.885|b\t950", "", "'x=decimal-comma'"),
        ("n,x|a,12E3|b,77", "", "`12E3` in `x` may be a code"),
        ("n,x|a,2-|b,1", "", "`2-` in `x` may be text"),
        ("n,x|a,612 345 678", "", "may be a telephone number"),
        ("n,x|a,9|b,250|c,about 5", "", "line 4: `about 5` in `x` is no number"),
        ("n,x|a,5 kg|b,12 g", "--type x=number", "differs from other cells in its unit"),
    ]);
}

#[test]
fn equal_numbers_are_refused_beyond_those_that_are_remembered() {
    let rows = (0..2001).map(|row| format!("{row},").repeat(50) + "0\n");
    let last_rows = ["3.1", "3.10"].map(|it| format!("{}{it}\n", "0,".repeat(50)));
    let error = import("--header no", &String::from_iter(rows.chain(last_rows))).unwrap_err();
    assert!(error.to_string().contains("`3.10` in `column_51`"), "{error}");
}
