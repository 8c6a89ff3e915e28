//! Seeded properties: no row of a table is lost, no cell changes unannounced, and no export begins a formula.

use super::tables::{Imported, import, import_named};
use super::*;
use serde_json::Value;

const TABLES: usize = 500;
const EXPORTS: usize = 200;
const NAMES: [&str; 9] = ["name", "qty", "name", "", "", "key", "2020", "#id", "column_2"];
const CELLS: [&str; 22] = [
    "", "", "Ann", "Bob", "name", "qty", "key", "value", "3", "4", "-5", "3.1", "3.10", "12E3",
    "12000", "007", "1,5", "NA", "=1+1", "# note", "a\n@b", "a;\"b\"",
];

type Cells = Vec<&'static str>;

fn random_table(random: &mut StdRng) -> Vec<Cells> {
    let width = random.random_range(1..5);
    let mut rows = Vec::new();
    if random.random_bool(0.3) {
        let padding = vec![""; random.random_range(0..width)];
        rows.push([vec!["Our sales"], padding].concat());
    }
    if random.random_bool(0.8) {
        rows.push((0..width).map(|_| *NAMES.choose(random).unwrap()).collect());
    }
    // A column has a few neighbouring cells, so that some columns have one type.
    let kinds: Vec<_> = CELLS.windows(random.random_range(2..6)).collect();
    let columns: Vec<_> = (0..=width).map(|_| *kinds.choose(random).unwrap()).collect();
    for _ in 0..random.random_range(1..6) {
        let length =
            if random.random_bool(0.8) { width } else { random.random_range(1..=width + 1) };
        rows.push(columns[..length].iter().map(|it| *it.choose(random).unwrap()).collect());
    }
    rows
}

fn line_of(row: &Cells, separator: &str) -> String {
    let quoted = |cell: &&str| match cell.contains([',', ';', '"', '\n']) {
        true => format!("\"{}\"", cell.replace('"', "\"\"")),
        false => (*cell).to_owned(),
    };
    row.iter().map(quoted).collect::<Vec<_>>().join(separator) + "\n"
}

fn filled(row: &Cells) -> usize {
    row.iter().filter(|cell| !cell.is_empty()).count()
}

/// The members of an object in their order, with repeated names.
fn members(json: &str) -> Vec<(String, Value)> {
    let object: serde_json::Map<String, Value> = serde_json::from_str(json).unwrap();
    let position = |name: &str| {
        let found: Vec<_> = json.match_indices(&format!("{}:", Value::from(name))).collect();
        assert_eq!(found.len(), 1, "{name} in {json}");
        found[0].0
    };
    let mut members = Vec::from_iter(object);
    members.sort_by_key(|(name, _)| position(name));
    members
}

/// Checks that the counts account for all rows that are no records. Returns those that must be records.
fn check_counts<'a>(rows: &'a [Cells], flags: &str, imported: &Imported) -> Vec<&'a Cells> {
    let Imported { counts, .. } = imported;
    let (mut titles, mut lines) = (0, 0);
    while lines < counts.title_lines {
        lines += line_of(&rows[titles], ",").lines().count() as u64;
        titles += 1;
    }
    assert_eq!(lines, counts.title_lines);
    let (titles, table) = rows.split_at(titles);
    let (header, body) = table.split_at(counts.header_rows as usize);
    assert!(header.is_empty() || !flags.contains("--header no"));
    for title in titles.iter().filter(|row| filled(row) > 0) {
        assert!(!flags.contains("--header no") && !flags.contains("--skip-lines 0"));
        let has_all_cells = table.iter().all(|row| row.len() <= title.len());
        if has_all_cells && filled(title) > 1 && !title[0].starts_with('#') {
            assert!(!flags.contains("--header yes"), "{title:?} can be the header");
        }
    }
    let records: Vec<_> = body.iter().filter(|row| filled(row) > 0).collect();
    assert_eq!(counts.empty_rows as usize, body.len() - records.len());
    records
}

fn check_cells(rows: &[&Cells], Imported { values, messages, counts }: &Imported) {
    assert_eq!(rows.len(), values.len());
    let is_named = |name: &str| messages.iter().any(|it| it.contains(&format!(" in `{name}` ")));
    let (mut numbers, mut short_rows) = (Vec::new(), 0);
    for (row, json) in rows.iter().zip(values) {
        let members = members(json);
        short_rows += u64::from(row.len() < members.len());
        assert!(row.iter().skip(members.len()).all(|cell| cell.is_empty()));
        for (at, (name, value)) in members.into_iter().enumerate() {
            let cell = row.get(at).copied().unwrap_or_default();
            match value {
                Value::Null => assert!(cell.is_empty() || is_named(&name), "{cell}"),
                Value::Number(number) => {
                    assert_eq!(number.as_f64(), cell.replace(',', ".").parse().ok());
                    numbers.push((name, number.as_f64(), cell));
                }
                text => assert_eq!(text, cell),
            }
        }
    }
    assert_eq!(counts.short_rows, short_rows);
    for (name, number, cell) in &numbers {
        let is_merged = numbers.iter().any(|it| (&it.0, &it.1) == (name, number) && it.2 != *cell);
        assert!(!is_merged, "{cell}");
    }
}

#[test]
fn every_row_of_a_table_is_stored_counted_or_refused() {
    let (mut random, mut refused) = (generator(), 0);
    for _ in 0..TABLES {
        let rows = random_table(&mut random);
        let separator = *[",", ";", "\t"].choose(&mut random).unwrap();
        let header = ["", "", " --header yes", " --header no", " --skip-lines 0"];
        let header = *header.choose(&mut random).unwrap();
        let types = *["", " --type *=text"].choose(&mut random).unwrap();
        let flags = format!(
            "--extra-rows keep --separator {}{header}{types}",
            separator.replace('\t', "tab")
        );
        let text: String = rows.iter().map(|row| line_of(row, separator)).collect();
        let result = import(&flags, &text);
        println!("{flags:?} {text:?}: {result:?}");
        match result {
            Ok(imported) => check_cells(&check_counts(&rows, &flags, &imported), &imported),
            Err(error) => {
                let why = error.to_string();
                assert!(why.starts_with("line ") && why.contains(" --"), "{why}");
                let is_about_a_cell = why.contains("--type") || why.contains("--quoting");
                assert!(header != " --header no" || is_about_a_cell);
                refused += 1;
            }
        }
    }
    assert!(refused < TABLES / 2, "{refused} tables were refused");
}

/// The cells of a file at each separator, for readers that respect quotes and for those that do not.
fn cells_at_any_separator(file: &[u8]) -> Vec<String> {
    let mut cells = Vec::new();
    for (separator, quoting) in b",;\t".iter().flat_map(|it| [(*it, true), (*it, false)]) {
        let mut builder = csv::ReaderBuilder::new();
        builder.has_headers(false).flexible(true).delimiter(separator).quoting(quoting);
        for row in builder.from_reader(file).records() {
            cells.extend(row.unwrap().iter().map(str::to_owned));
        }
    }
    cells
}

/// A negative number at the end of a list, as in `[1,-2]`, is none.
fn is_formula(cell: &str) -> bool {
    let cell = cell.trim_start();
    let first_part =
        cell.split([',', ';', '\t', '\n']).next().unwrap_or_default().trim_end_matches(['"', ' ']);
    let is_number = first_part.parse::<f64>().is_ok() && cell.starts_with('-');
    cell.starts_with(['=', '+', '-', '@', '＝']) && !is_number
}

#[test]
fn no_export_begins_a_formula_at_any_separator_and_each_imports_back() {
    let pieces =
        ["=1", "+", "-", "-2", "@", "＝", "a", " ", "\"", "'", ",", ";", "\t", "\n", "\r", "\\"];
    let mut random = generator();
    for _ in 0..EXPORTS {
        let mut text = |least: usize| {
            let count = random.random_range(least..5);
            Bytes::from(String::from_iter((0..count).map(|_| *pieces.choose(&mut random).unwrap())))
        };
        let records = [(); 2].map(|()| Record { key: text(1), value: text(0), ttl: None });
        for (format, name) in [(Format::Csv, "a.csv"), (Format::Tsv, "a.tsv")] {
            let file = write(format, &records).unwrap().finish().unwrap();
            let formula = cells_at_any_separator(&file).into_iter().find(|it| is_formula(it));
            assert!(formula.is_none(), "{formula:?} in {}", file.escape_ascii());
            let again = read_all(name, &file).map_err(|error| error.to_string());
            assert_eq!(again, Ok(records.to_vec()), "{}", file.escape_ascii());
        }
    }
}

#[test]
fn the_texts_of_a_result_begin_no_formula_and_import_back() {
    let pieces = ["=1", "+", "-2", "@", "a", "'", ",", ";", "\t", "\n", "\r", "\\", "\x1b"];
    let mut random = generator();
    for _ in 0..EXPORTS {
        let count = random.random_range(0..5);
        let text =
            String::from_iter((0..count).map(|_| *pieces.choose(&mut random).unwrap())) + "z";
        for format in [SheetFormat::Csv, SheetFormat::Tsv] {
            let header = format.header(&["id".to_owned(), "=x".to_owned()], true);
            let SheetRow { line, marks } =
                format.row(&["1".to_owned(), Value::from(&*text).to_string()]);
            let cell = line[2..].trim_start_matches('"');
            assert!(!cell.starts_with(['=', '+', '-', '@']) && !cell.contains(";="), "{line:?}");
            let file = format!("{header}\n{line}{}{marks}\n", format.separator());
            let imported =
                import_named(if format == SheetFormat::Csv { "a.csv" } else { "a.tsv" }, "", &file);
            let row: Value = serde_json::from_str(&imported.unwrap().values[0]).unwrap();
            assert_eq!(row, serde_json::json!({"id": 1, "=x": text}), "{file:?}");
        }
    }
}
