//! Signs that a row of text names the columns of the text below it.

use super::rows::{Cell, Row};
use super::sheet::MARKS;
use std::collections::HashSet;

/// Words that name columns more often than they are values.
const COMMON: &str = "id key value name names firstname lastname surname username nickname title label description \
    text comment comments note notes remarks type kind category class group tag tags status state code city town \
    country region address street zip postcode place location email mail phone url link path file date time year \
    month day user customer author owner person people product item part sku brand model company department team \
    role job host language word term translation question answer subject message color colour size price amount \
    qty quantity count number age gender sex genre version source target col column field vorname nachname ort \
    stadt land nom prénom ville pays nombre ciudad";
/// A column shows its usual values or their usual length from so many rows on.
const SAME_LENGTH_ROWS_MIN: usize = 4;
const ROWS_PER_CATEGORY_MIN: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq)]
enum LetterCase {
    Lower,
    Capital,
    Upper,
}

fn texts(row: &Row) -> impl Iterator<Item = &str> {
    row.filled().map(|cell| str::from_utf8(&cell.text).unwrap_or_default().trim())
}

/// True for `Name` and `column2`.
pub fn is_common(text: &str) -> bool {
    let stem = text.trim_start_matches(['#', ' ']);
    let stem = stem.trim_end_matches(|it: char| it.is_ascii_digit() || it == '_').to_lowercase();
    text == MARKS || COMMON.split(' ').any(|word| word == stem)
}

/// True if a cell is a common name, or most cells have one among their words, unlike `Kansas City,MO`.
pub fn has_common(row: &Row) -> bool {
    let has_word = |text: &&str| text.split(|it: char| !it.is_alphanumeric()).any(is_common);
    texts(row).any(is_common) || 2 * texts(row).filter(has_word).count() > texts(row).count()
}

pub fn has_only_common(row: &Row) -> bool {
    texts(row).all(is_common)
}

/// True if a row stands out from those below it in the way of a header.
pub fn stands_out(row: &Row, below: &[Row]) -> bool {
    let mut cases = texts(row).map(letter_case);
    let first = cases.next().flatten();
    let shared_case = first.filter(|_| cases.all(|it| it == first));
    let differs = |(column, cell): (usize, &Cell)| {
        let name = str::from_utf8(&cell.text).unwrap_or_default().trim();
        let cells =
            below.iter().filter_map(|row| str::from_utf8(&row.cells.get(column)?.text).ok());
        let values: Vec<_> = cells.map(str::trim).filter(|it| !it.is_empty()).collect();
        !name.is_empty() && differs_from_column(name, shared_case, &values)
    };
    let are_letters = texts(row).all(|it| it.len() == 1);
    // `Ann,owner` is a record.
    let has = |case| texts(row).any(|it| letter_case(it) == Some(case));
    let is_named = has_common(row) && !(has(LetterCase::Lower) && has(LetterCase::Capital));
    below.is_empty() || are_letters || is_named || row.cells.iter().enumerate().any(differs)
}

/// `case` is that of all names, if they have the same.
fn differs_from_column(name: &str, case: Option<LetterCase>, values: &[&str]) -> bool {
    let Some(first) = values.first() else { return false };
    let length = |text: &str| text.chars().count();
    let has_other_case = |text: &&str| letter_case(text).is_some_and(|it| Some(it) != case);
    let distinct: HashSet<_> = values.iter().collect();
    (case.is_some() && values.iter().all(has_other_case))
        || (name.contains('_') && !values.iter().any(|it| it.contains('_')))
        || (values.len() >= SAME_LENGTH_ROWS_MIN
            && length(name) != length(first)
            && values.iter().all(|it| length(it) == length(first)))
        || (distinct.len() * ROWS_PER_CATEGORY_MIN <= values.len() && !values.contains(&name))
}

fn letter_case(text: &str) -> Option<LetterCase> {
    match text.chars().next()? {
        first if first.is_lowercase() => Some(LetterCase::Lower),
        first if !first.is_uppercase() => None,
        _ if text.chars().any(char::is_lowercase) => Some(LetterCase::Capital),
        _ => Some(LetterCase::Upper),
    }
}
