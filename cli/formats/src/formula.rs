//! Finds the places in a text at which a spreadsheet may begin a formula.
//!
//! A spreadsheet splits a file at the separator of its language, which need not be that of the file. Quotes around a
//! cell then protect neither the separators nor the line ends inside it.

/// The first characters with which spreadsheets take a cell for a formula, also in their full-width forms.
pub const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// A part of a text without the white space and the quotes at its start, which a spreadsheet may remove.
pub fn content(part: &str) -> &str {
    part.trim_start_matches(|it: char| it.is_whitespace() || it == '"')
}

pub fn begins_formula(part: &str) -> bool {
    content(part).starts_with(FORMULA_STARTS)
}

/// True for a negative number, also at the end of a list as in `[1,-2]`.
pub fn is_negative_number(part: &str) -> bool {
    let is_number = |rest: &str| {
        rest.starts_with(|it: char| it.is_ascii_digit())
            && rest.chars().all(|it| it.is_ascii_digit() || ".,;]}".contains(it))
    };
    content(part).strip_prefix('-').is_some_and(is_number)
}

/// True for a whole cell like `-5` or `+49301234`, which a spreadsheet reads as a number.
pub fn is_number(text: &str) -> bool {
    text.ends_with(|it: char| it.is_ascii_digit()) && text.parse::<f64>().is_ok()
}
